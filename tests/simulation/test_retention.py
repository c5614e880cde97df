"""The cluster simulator with default retention: correct code passes, and planted bugs are found."""

import pytest

from ringlog.tools.simulator.cluster.runs import run_seed
from tests.fixtures.seeds import seeds
from tests.simulation.mutant_trial import applied, mutated_code
from tests.simulation.mutants import Mutant

STEPS = 40_000
HOLDS = "broker/groups/retention_holds.py"

MUTANTS = {
    Mutant(
        "a silent coordinator counts as one without groups",
        HOLDS,
        "if len(bodies) < GROUP_PARTITIONS:",
        "if False:",
        seed=2,
    ): "RT1",
    Mutant(
        "the fastest coordinator decides",
        HOLDS,
        "row.offset < slowest[row.index].offset",
        "row.offset > slowest[row.index].offset",
    ): "RT1",
    Mutant(
        "a filling disk releases nothing",
        HOLDS,
        "self._release(broker_id, lacking_bytes // shares)",
        "pass",
        seed=1,
    ): "RT2",
    Mutant(
        "the pause after a start keeps held records",
        HOLDS,
        "now_ms, may_pause=may_pause",
        "now_ms, may_pause=True",
        seed=1,
    ): "RT2",
    Mutant(
        "a new leader does not ask about losses",
        HOLDS,
        "if not is_answered and partition.is_ready:",
        "if False:",
        seed=1,
    ): "RT5",
    Mutant(
        "each leader frees several times the shortage",
        HOLDS,
        "lacking_bytes // shares",
        "lacking_bytes * shares",
        seed=3,
    ): "RT6",
    Mutant(
        "a deleted group keeps its hold",
        "broker/groups/state/group.py",
        "TopicMet | TopicForgotten | GroupDeleted",
        "TopicMet | TopicForgotten",
    ): "RT4",
}


def run_or_fail(seed, steps=STEPS):
    result = run_seed(seed, steps, retention=True)
    assert not result.failure, f"{result.failure}\n{result.details}\nreproduce: {result.command}"
    return result


@pytest.mark.parametrize("seed", [1, 2])
def test_invariants_hold(seed):
    assert run_or_fail(seed).counts["deleted under faults"]


@seeds()
def test_invariants_hold_in_longer_runs(seed):
    run_or_fail(seed, 2 * STEPS)


def test_planted_bugs_fit_the_source():
    assert all(map(mutated_code, MUTANTS))


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda one: one.name)
def test_planted_bug_is_found(mutant):
    """If the mutant's seed is outdated, other seeds are tried."""
    with applied(mutant):
        results = (run_seed(seed, STEPS, retention=True) for seed in (mutant.seed, *range(40)))
        found = next(result for result in results if result.failure)
    assert found.failure.startswith(MUTANTS[mutant]), (found.seed, found.failure)
