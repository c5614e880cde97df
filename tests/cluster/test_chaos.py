"""Chaos on real processes: each scenario under load, judged by the checker of histories.

Two short ones are in the gate, all for a minute in `tools/test --long cluster`; docs/testing.md
says what came of them. By hand: `python -m tests.cluster.chaos_run NAME`.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster import sandbox
from tests.cluster.chaos_scenarios import SCENARIOS
from tests.fixtures.paths import ROOT
from tests.fixtures.processes import environment

GATE_S = 1.0
"""One round lasts longer."""
MINUTE_S = 60.0
MORE_S = 240.0
"""For start, recovery and reading back, on a machine that does other things too."""


def judged(name: str, folder: Path, seconds: float, seed: int = 1) -> dict[str, int]:
    """Run a scenario in a process of its own, in a sandbox where there is one."""
    words = [sys.executable, "-m", "tests.cluster.chaos_run", name]
    words += ["--seconds", str(seconds), "--seed", str(seed), "--folder", str(folder / name)]
    if not sandbox.why_not():
        words = [*sandbox.inside(*words), "--sandbox"]
    elif SCENARIOS[name].needs_sandbox:
        pytest.skip(sandbox.why_not())
    done = subprocess.run(
        words,
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=seconds + MORE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    sys.stdout.write(done.stdout)
    found: dict[str, int] = json.loads(done.stdout)
    return found


@pytest.mark.timeout(GATE_S + MORE_S)
@pytest.mark.parametrize("name", ["kill-leader", "isolate"])
def test_nothing_is_lost(tmp_path: Path, name: str) -> None:
    assert judged(name, tmp_path, GATE_S)["judged"] > 1_000


@pytest.mark.long
@pytest.mark.timeout(MINUTE_S + MORE_S)
@pytest.mark.parametrize("name", SCENARIOS)
def test_nothing_is_lost_in_a_minute(tmp_path: Path, name: str) -> None:
    assert judged(name, tmp_path, MINUTE_S)["judged"] > 20_000
