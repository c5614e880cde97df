"""The cluster simulator with transactions: correct code passes, and planted bugs are found."""

from collections import Counter

import pytest

from ringlog.tools.simulator.cluster.runs import run_seed
from tests.fixtures.seeds import seeds
from tests.simulation.mutant_trial import applied
from tests.simulation.mutants import Mutant

STEPS = 10_000
COORDINATOR, LEADERS = "broker/transactions/coordinator.py", "broker/transactions/leaders.py"

MUTANTS = {
    Mutant(
        "a delayed marker ends the next transaction",
        LEADERS,
        "if writer is not None and writer.number == request.number:",
        "if True:",
        seed=6,
    ): "TX1",
    Mutant(
        "a finished record can be acked in a transaction",
        "broker/groups/state/holds.py",
        "in ledger.unsettled(start, end)) < end - start:",
        "in ledger.unsettled(start, end)) < 0:",
        seed=6,
    ): "TX1 twice",
    Mutant(
        "a producer continues after its timeout",
        COORDINATOR,
        "replace(self._bumped(self._stored.ids[name]), state=ABORTING)",
        "replace(self._stored.ids[name], state=ABORTING)",
        seed=4,
    ): "TX1",
    Mutant(
        "a new coordinator does not resend markers",
        COORDINATOR,
        "if self._stored.ids[name].state in _ENDING:",
        "if False:",
    ): "TX2",
    Mutant(
        "readers pass an open transaction",
        "storage/log/committed_view.py",
        "first_open = state.first_open",
        "first_open = None",
        seed=6,
    ): "TX1 undecided",
    Mutant(
        "compaction keeps aborted records",
        "storage/compaction/compaction_pass.py",
        '    if outcome == "committed":\n',
        "    if True:\n",
    ): "TX1",
}


def run_or_fail(seed, steps=STEPS):
    result = run_seed(seed, steps, transactions=True)
    assert not result.failure, f"{result.failure}\n{result.details}\nreproduce: {result.command}"
    return result


def test_invariants_hold():
    counts = sum((Counter(run_or_fail(seed).counts) for seed in (1, 2, 6)), Counter())
    assert min(counts[f"inputs {outcome}"] for outcome in ("committed", "aborted")) > 10
    assert counts["interim response"] + counts["quiet response"] > 10


@seeds()
def test_invariants_hold_in_longer_runs(seed):
    run_or_fail(seed, 30_000)


@pytest.mark.long
def test_same_seed_gives_the_same_run():
    assert run_or_fail(2) == run_or_fail(2)


@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(one, id=one.name, marks=() if n < 3 else pytest.mark.long)
        for n, one in enumerate(MUTANTS)
    ],
)
def test_planted_bug_is_found(mutant):
    """If the mutant's seed is outdated, other seeds are tried."""
    with applied(mutant):
        results = (run_seed(seed, STEPS, transactions=True) for seed in (mutant.seed, *range(40)))
        found = next(result for result in results if result.failure)
    assert found.failure.startswith(MUTANTS[mutant]), (found.seed, found.failure)
