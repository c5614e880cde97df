"""Run the chaos scenarios on real processes, and check the recorded history of each.

The gate runs one round of two scenarios. `tools/test --long` runs every scenario with fresh seeds.
To run one by hand, use `python -m tests.cluster.chaos_run NAME`.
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
from tests.fixtures.seeds import seeds

GATE_S = 1.0
"""Short enough that the scenario runs for a single round."""
OVERHEAD_S = 240.0
"""Extra time for start-up, recovery and reading the records back on a busy machine."""


def run_scenario(name: str, folder: Path, seconds: float, seed: int = 1) -> dict[str, int]:
    """Run a scenario in a child process, in a sandbox if possible, and return its statistics."""
    words = [sys.executable, "-m", "tests.cluster.chaos_run", name]
    words += ["--seconds", str(seconds), "--seed", str(seed), "--folder", str(folder / name)]
    if not sandbox.unavailable_reason():
        words = [*sandbox.inside(*words), "--sandbox"]
    elif SCENARIOS[name].needs_sandbox:
        pytest.skip(sandbox.unavailable_reason())
    done = subprocess.run(
        words,
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=seconds + OVERHEAD_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    sys.stdout.write(done.stdout)
    found: dict[str, int] = json.loads(done.stdout)
    return found


@pytest.mark.timeout(GATE_S + OVERHEAD_S)
@pytest.mark.parametrize("name", ["kill-leader", "isolate"])
def test_one_round_of_faults_loses_no_records(tmp_path: Path, name: str) -> None:
    assert run_scenario(name, tmp_path, GATE_S)["judged"] > 1_000


@seeds()
@pytest.mark.parametrize("name", SCENARIOS)
def test_rounds_of_faults_lose_no_records(tmp_path, name, seed):
    # Most runs are short, so that all scenarios get a turn. The seed alone must repeat a run.
    seconds = 60 if seed % 10 == 0 else 10
    assert run_scenario(name, tmp_path, seconds, seed)["judged"] > 300 * seconds
