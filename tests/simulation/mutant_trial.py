"""Runs a simulator with one mutant at a time, until a seed detects it.

    python -m tests.simulation.mutant_trial [NUMBER...]

Prints one line for each mutant (by default, for all): its name, then the detecting seed and its
violation, or `survived`.
"""

import importlib
import inspect
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from pathlib import Path
from types import CodeType

from ringlog.tools.simulator.raft.world import Options, run
from ringlog.tools.simulator.violation import Violation
from tests.simulation import journal_world
from tests.simulation.mutants import MUTANTS, Mutant

ROOT = Path(__file__).resolve().parents[2]
SIMULATORS = {
    "raft": partial(run, options=Options(journal=False)),
    "raft with journal": partial(run, options=Options(journal=True)),
    "journal": journal_world.run,
}
MAX_SEEDS = 400
MEMORY_BYTES = 1 << 30
"""The memory limit. A mutant that exceeds it counts as detected."""


def mutated_code(mutant: Mutant) -> CodeType:
    """Compile the function that the mutant changes. Raise ValueError if it is out of date."""
    source = (ROOT / mutant.module).read_text()
    if source.count(mutant.old) != 1:
        raise ValueError(f"{mutant.name}: {source.count(mutant.old)} matches in {mutant.module}")
    line = source.count("\n", 0, source.index(mutant.old)) + 1
    code = compile(source.replace(mutant.old, mutant.new), ROOT / mutant.module, "exec")
    while not code.co_flags & inspect.CO_NEWLOCALS:  # a module or a class
        inner = [c for c in code.co_consts if isinstance(c, CodeType) and c.co_firstlineno <= line]
        inner = [c for c in inner if c.co_name != "__annotate__"]  # added by Python 3.14
        code = max(inner, key=attrgetter("co_firstlineno"))
    return code


@contextmanager
def applied(mutant: Mutant) -> Iterator[None]:
    """Replace the code of the mutant's function inside the block."""
    code = mutated_code(mutant)
    module = importlib.import_module(f"ringlog.{mutant.module[:-3].replace('/', '.')}")
    function = attrgetter(code.co_qualname)(module)
    function = getattr(function, "fget", function)
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original


def trial(mutant: Mutant) -> str:
    """Try the mutant's recorded seed and then the others, and describe the first violation."""
    with applied(mutant):
        try:
            for seed in (mutant.seed, *range(MAX_SEEDS)):
                SIMULATORS[mutant.simulator](seed)
        except Violation as error:
            return f"seed {seed}: {str(error)!r}"
    return "survived"


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    for number in map(int, sys.argv[1:]) if sys.argv[1:] else range(len(MUTANTS)):
        sys.stdout.write(f"{MUTANTS[number].name}: {trial(MUTANTS[number])}\n")
