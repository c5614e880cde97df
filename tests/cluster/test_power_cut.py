"""D4, D5: the power goes at random moments under load, and all that was acknowledged is there."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster import sandbox
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment

MOST_S = 900.0

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(MOST_S + 60),
    pytest.mark.skipif(bool(sandbox.why_not()), reason=sandbox.why_not()),
]


def cut(mode: str, folder: Path, images: int) -> dict[str, int]:
    """Take and judge images in a sandbox; the run itself says what was broken."""
    program = (sys.executable, "-m", "tests.cluster.power_cut_run", mode)
    done = subprocess.run(
        sandbox.inside(*program, "--images", str(images), "--folder", str(folder)),
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=MOST_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    sys.stdout.write(done.stdout)
    found: dict[str, int] = json.loads(done.stdout)
    return found


@pytest.mark.parametrize(("mode", "images"), [("alone", 20), ("cluster", 10)])
def test_d4_each_acknowledged_record_survives(tmp_path: Path, mode: str, images: int) -> None:
    found = cut(mode, tmp_path, images)
    assert found["lost"] == 0 < found["acknowledged"]


@pytest.mark.parametrize(("mode", "images"), [("alone-os", 20), ("cluster-lies", 3)])
def test_d5_what_is_not_flushed_is_lost(tmp_path: Path, mode: str, images: int) -> None:
    assert cut(mode, tmp_path, images)["images_that_lost"] >= 1
