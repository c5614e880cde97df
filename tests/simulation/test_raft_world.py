"""Runs the Raft simulator: safety is checked after every event, and liveness at the end."""

import random
from collections import Counter

import pytest

from ringlog.broker.replicas.partition import Partition
from ringlog.replication.driver import Driver
from ringlog.replication.raft import Raft
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.state.last_run import begin_run
from ringlog.tools.simulator.raft.options import WEIGHTS, Fault, draw
from ringlog.tools.simulator.raft.world import Options, Report, World, run
from ringlog.tools.simulator.violation import Violation
from tests.fixtures.seeds import seeds
from tests.simulation import fresh_seeds

SEEDS = range(20, 130)


def run_or_fail(seed: int, ms: int = 10_000, **options: str | bool) -> Report:
    """Run one seed, or fail the test with the parameters that reproduce the violation."""
    try:
        return run(seed, ms, Options(**options))  # type: ignore[arg-type]  # mixed types
    except Violation as error:
        pytest.fail(f"seed {seed}, {ms} ms, {options}: {error}")


@pytest.mark.timeout(600)
def test_invariants_hold_under_every_kind_of_fault() -> None:
    """Runs seeds until every kind of fault and outcome has occurred."""
    wanted = {kind.value for kind in Fault}
    wanted |= {"election", "cut", "quarantine", "asked", "kill", "power cut", "lose all"}
    wanted |= {"acked", "unknown", "read", "sure", "deleted", "stopped by its disk", "asleep"}
    wanted |= {"journaled", "journal flip"}
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        report = run_or_fail(seed)
        counts.update(report.counts, events=report.events, messages=report.messages)
        if not (missing := {what for what in wanted if not counts[what]}):
            break
    assert not missing
    assert counts["messages"] * 3 >= counts["events"]


def test_invariants_hold_when_followers_run_out_of_space() -> None:
    assert sum(run_or_fail(seed, full_disks=True).counts["no room"] for seed in range(5))


def test_invariants_hold_within_small_budgets():
    for seed in range(4):
        assert run_or_fail(seed, load_limits=True, full_disks=seed > 1).counts["acked"]


@seeds()
def test_invariants_hold_with_load_limits(seed):
    run_or_fail(seed, load_limits=True)


@seeds()
def test_invariants_hold_with_full_disks(seed):
    run_or_fail(seed, full_disks=True)


def run_sole_replicas(seed):
    plan = draw(random.Random(seed), "members")
    plan.groups, plan.records_shutdown = [[name] for name in plan.names[:2]], True
    plan.weights = {Fault.STOP: 8, Fault.CRASH: 2, Fault.CHANGE: 1}
    plan.targeted_fault_chance = 0.1
    return run(seed, options=Options(plan=plan))


def test_invariants_hold_when_sole_replicas_resume_their_terms() -> None:
    assert any(run_sole_replicas(seed).counts["resumed term"] for seed in range(15))


@seeds()
def test_invariants_hold_with_sole_replicas(seed):
    run_sole_replicas(seed)


def test_a_replica_may_crash_while_it_discards_a_damaged_tail() -> None:
    assert run_or_fail(117_789_881, 60_000, journal=False).counts["quarantine"]


def test_a_reset_that_overlaps_another_is_acked_only_when_durable() -> None:
    assert run_or_fail(368_629_548, 60_000, journal=False).counts["reset"]


def test_one_append_can_put_a_learner_far_behind_and_discard_its_log() -> None:
    assert run(47_174_602, 60_000).counts["quarantine"]


def test_a_learner_is_rebuilt_after_its_sole_voter_has_skipped_many_terms(monkeypatch) -> None:
    def after_many_crashes(*arguments, **named):
        start = begin_run(*arguments, **named)
        return start._replace(earlier_crashes=start.earlier_crashes + 500)

    monkeypatch.setattr("ringlog.tools.simulator.raft.node.begin_run", after_many_crashes)
    plan = World(395_297_148, Options()).plan  # it has a sole voter, crashes and new members
    assert not plan.flips, "nothing else may make a replica discard its log"
    reports = (run(seed, 20_000, Options(plan=plan, journal=True)) for seed in range(4, 19))
    assert any(report.counts["quarantine"] for report in reports)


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
def test_count_of_seeds_resumes_until_a_failure_or_a_change(tmp_path) -> None:
    path = tmp_path / "results"
    path.write_text("older-code 1 passed\n")
    assert fresh_seeds.run_fresh_seeds(path, 2, 100) == 2
    assert fresh_seeds.run_fresh_seeds(path, 3, 100) == 1
    path.write_text(path.read_text() + "older-code 7 failed\n")
    assert fresh_seeds.run_fresh_seeds(path, 1, 100) == 2
    assert " 7 passed" in path.read_text()


@seeds()
def test_invariants_hold_for_a_minute_of_faults(seed):
    run_or_fail(seed, fresh_seeds.FAULT_MS)
