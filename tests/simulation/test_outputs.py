"""Workers with `output=` under faults: correct code passes, and planted bugs are found."""

import pytest

from ringlog.tools.simulator.violation import Violation
from tests.fixtures.seeds import seeds
from tests.simulation.mutant_trial import applied
from tests.simulation.mutants import Mutant
from tests.simulation.output_world import World

WRITER = "client/outputs/writer.py"
MUTANTS = {
    Mutant(
        "a writer commits although the group has fenced it",
        WRITER,
        "refusal = self._hold(work)",
        "refusal = self._hold(work) and None",
    ): "OUT1",
    Mutant(
        "a refused output fails the oldest record of its transaction",
        "client/outputs/queue.py",
        "elif self._count > 1:",
        "elif False:",
        seed=4,
    ): "OUT2",
    Mutant(
        "each member has an id of its own",
        WRITER,
        "return members.index(own)",
        "return int(own[:4], 16)",
        seed=1,
    ): "OUT3",
}


@seeds(0, 1, 2, 3, 4)
def test_each_output_is_stored_once(seed):
    World(seed).run()


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda one: one.name)
def test_planted_bug_is_found(mutant):
    """If the mutant's seed is outdated, other seeds are tried."""
    found = []
    with applied(mutant):
        for seed in (mutant.seed, *range(20)):
            try:
                World(seed).run()
            except Violation as violation:
                found.append(str(violation))
                break
    assert found
    assert found[0].startswith(MUTANTS[mutant])
