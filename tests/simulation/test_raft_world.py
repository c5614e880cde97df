"""Runs the Raft simulator: safety is checked after every event, and liveness at the end."""

import sys
import time
from collections import Counter

import pytest

from ringlog.broker.replicas.partition import Partition
from ringlog.replication.driver import Driver
from ringlog.replication.raft import Raft
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.tools.simulator.raft.options import WEIGHTS, Fault
from ringlog.tools.simulator.raft.world import Options, Report, World, run
from ringlog.tools.simulator.violation import Violation

SEEDS = 250
LONG_SEEDS = range(1_000, 4_000)


def run_or_fail(seed: int, ms: int = 10_000, **options: str | bool) -> Report:
    """Run one seed, or fail the test with the parameters that reproduce the violation."""
    try:
        return run(seed, ms, Options(**options))  # type: ignore[arg-type]  # mixed types
    except Violation as error:
        pytest.fail(f"seed {seed}, {ms} ms, {options}: {error}")


@pytest.mark.timeout(600)  # one test sums the counts of all seeds, which can take minutes
def test_invariants_hold_and_groups_recover(
    capsys: pytest.CaptureFixture[str],
) -> None:
    counts: Counter[str] = Counter()
    events = messages = 0
    began_s = time.process_time()
    for seed in range(SEEDS):
        report = run_or_fail(seed)
        counts.update(report.counts)
        events, messages = events + report.events, messages + report.messages
    took_s = time.process_time() - began_s
    with capsys.disabled():
        sys.stdout.write(
            f"\nRaft simulator: {SEEDS} seeds, {events} events, {events / took_s:.0f} events/s, "
            f"{messages / events:.0%} of them messages\n{dict(sorted(counts.items()))}\n"
        )
    # Make sure that every kind of fault and outcome really occurred.
    kinds = {kind.value for kind in Fault}
    for what in kinds | {"election", "cut", "quarantine", "asked", "kill", "power cut", "lose all"}:
        assert counts[what], f"no {what} in {SEEDS} runs"
    for what in ("acked", "unknown", "read", "sure", "deleted", "stopped by its disk"):
        assert counts[what], f"no {what} in {SEEDS} runs"
    assert messages * 3 >= events


@pytest.mark.parametrize(
    "seeds",
    [range(25), pytest.param(range(25, 1_000), marks=pytest.mark.long)],
    ids=["few", "many"],
)
def test_invariants_hold_when_followers_run_out_of_space(seeds: range) -> None:
    assert sum(run_or_fail(seed, full_disks=True).counts["no room"] for seed in seeds)


@pytest.mark.parametrize("profile", sorted(WEIGHTS))
def test_same_seed_gives_the_same_run(profile: str) -> None:
    first, second = (run_or_fail(7, 5_000, profile=profile) for _ in range(2))
    assert first == second
    assert first.crc != run_or_fail(8, 5_000, profile=profile).crc


def test_simulator_runs_the_production_classes() -> None:
    world = World(0, Options())
    world.run(500)
    for replica in world.replicas_of(0):
        assert type(replica.partition) is Partition
        assert type(replica.driver) is Driver
        assert type(replica.raft) is Raft
        assert type(replica.log) is PartitionLog


@pytest.mark.long
def test_invariants_hold_in_long_runs() -> None:
    for seed in LONG_SEEDS:
        run_or_fail(seed, 60_000)
