"""Run one chaos scenario: `python -m tests.cluster.chaos_run NAME --seconds 60 --seed 1`.

The workload and the history checker are those of `ringlog soak`. Every scenario must show that no
acknowledged record is lost, no unexpected record appears, no broker exits on its own, and every
partition accepts records after each round of faults.

The result is printed as one line of JSON. The history and all logs stay in the run's directory.
"""

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from ringlog.client.network.io_thread import monotonic_ms
from ringlog.tools.history.journal import Journal
from ringlog.tools.history.report import check_file
from ringlog.tools.soak.load import Load
from ringlog.tools.soak.soak import Soak
from tests.cluster.chaos_scenarios import SCENARIOS
from tests.cluster.chaos_world import TOPIC, chaos_world

MIN_RECORDS = 1_000
MIN_RECORDS_PER_S = 300


def run(
    name: str, folder: Path, *, seed: int, seconds: float, is_sandbox: bool
) -> dict[str, object]:
    """Repeat a scenario for `seconds` or more. Return its statistics, or raise if a check fails."""
    rng = random.Random(seed)
    scenario = SCENARIOS[name]
    rounds = 0
    with chaos_world(folder, rng, is_sandbox=is_sandbox, count=scenario.brokers) as world:
        load = Load(TOPIC, tuple(world.cluster.addresses), members=2)
        with Journal(folder / "history", TOPIC, monotonic_ms, group=load.group) as journal:
            soak = Soak(journal, load)
            with soak.phase() as world.phase:
                end_s = time.monotonic() + seconds
                # One round can be a single long outage, which leaves too few records to judge.
                least = max(MIN_RECORDS, MIN_RECORDS_PER_S * seconds)
                while time.monotonic() < end_s or world.phase.acknowledged <= least:
                    journal.add("note", f"round {rounds}: {name}")
                    scenario.inject(world)
                    journal.add("note", f"round {rounds}: healing")
                    world.heal()
                    rounds += 1
        died = [broker.failed("died by itself") for broker in world.cluster.died()]
        assert not died, died
    checked = check_file(folder / "history")
    assert not checked.anomalies, (checked.anomalies, checked.examples)
    assert checked.judged == checked.sent > 0, checked
    assert checked.found >= checked.acknowledged, "nothing is deleted in these runs"
    return {
        "scenario": name,
        "seed": seed,
        "rounds": rounds,
        "judged": checked.judged,
        "acknowledged": checked.acknowledged,
        "unknown": checked.unknown,
        "failed": checked.failed,
        "read": checked.read,
        "slowest_ms": round(soak.slowest_s * 1000),
        "recovered_ms": round(world.recovered_s * 1000),
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the scenario named on the command line, and return 0 if all checks pass."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("scenario", choices=SCENARIOS)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, help="a new or empty directory (default: temporary)")
    parser.add_argument(
        "--sandbox", action="store_true", help="set if running in new namespaces (see sandbox.py)"
    )
    options = parser.parse_args(arguments)
    folder = options.folder or Path(tempfile.mkdtemp(prefix="ringlog-chaos-"))
    sys.stderr.write(f"{options.scenario} with seed {options.seed} in {folder}\n")
    result = run(
        options.scenario,
        folder,
        seed=options.seed,
        seconds=options.seconds,
        is_sandbox=options.sandbox,
    )
    sys.stdout.write(json.dumps(result) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
