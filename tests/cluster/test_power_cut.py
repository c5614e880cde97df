"""Acknowledged records survive simulated power cuts at random moments under load."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster import sandbox
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment
from tests.fixtures.seeds import seeds

TIMEOUT_S = 900.0

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(TIMEOUT_S + 60),
    pytest.mark.skipif(bool(sandbox.unavailable_reason()), reason=sandbox.unavailable_reason()),
]


def cut(mode: str, folder: Path, images: int, seed: int = 1) -> dict[str, int]:
    """Run `power_cut_run` in a sandbox, assert that its checks pass, and return its statistics."""
    program = (sys.executable, "-m", "tests.cluster.power_cut_run", mode, "--seed", str(seed))
    done = subprocess.run(
        sandbox.inside(*program, "--images", str(images), "--folder", str(folder)),
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    sys.stdout.write(done.stdout)
    found: dict[str, int] = json.loads(done.stdout)
    return found


@seeds()
@pytest.mark.parametrize(("mode", "images"), [("alone", 20), ("cluster", 10)])
def test_acknowledged_records_survive_power_cut(tmp_path, mode, images, seed):
    found = cut(mode, tmp_path, images, seed)
    assert found["lost"] == 0 < found["acknowledged"]


@pytest.mark.parametrize(("mode", "images"), [("alone-os", 20), ("cluster-lies", 3)])
def test_unflushed_records_are_lost_in_power_cut(tmp_path: Path, mode: str, images: int) -> None:
    assert cut(mode, tmp_path, images)["images_that_lost"] >= 1
