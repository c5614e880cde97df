"""The Raft simulator detects every deliberate bug in `mutants`.

The default suite runs the mutants that are detected quickly. The long test runs all of them.
"""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import compress

import pytest

from tests.simulation.mutant_trial import ROOT, mutated_source
from tests.simulation.mutants import FEW_SEEDS, MUTANTS, Mutant

MAX_SEEDS = 400
TRIAL_S = 900
UNKNOWN_NAME = re.compile(r"NameError|UnboundLocalError|AttributeError: (?!'NoneType')")
"""The simulator reports any exception as a violation, but these mean that a mutant is outdated."""


def survives(number: int, seeds: int) -> bool:
    """Run one mutant in a subprocess and return True if no seed detects it."""
    command = [sys.executable, "-m", "tests.simulation.mutant_trial", str(number), "0", str(seeds)]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TRIAL_S, check=True
    )
    assert done.stdout, "the trial printed no result"
    assert not UNKNOWN_NAME.search(done.stdout), f"{MUTANTS[number].name}: {done.stdout}"
    return done.stdout.strip() == "survived"


def survivors(numbers: list[int], seeds: int) -> list[str]:
    """Run the mutants, two at a time, and return the names of those that were not detected."""
    with ThreadPoolExecutor(2) as pool:
        survived = list(pool.map(lambda number: survives(number, seeds), numbers))
    return [MUTANTS[number].name for number in compress(numbers, survived)]


def test_every_mutant_matches_the_source() -> None:
    assert len(MUTANTS) >= 30
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    for mutant in MUTANTS:
        assert mutated_source(mutant)


def test_outdated_mutant_raises() -> None:
    with pytest.raises(ValueError, match="0 matches"):
        mutated_source(Mutant("stale", "replication/raft.py", "no such text", ""))


def test_quick_mutants_are_detected() -> None:
    quick = [number for number, mutant in enumerate(MUTANTS) if mutant.is_quick]
    assert survivors(quick, FEW_SEEDS) == []


@pytest.mark.long
def test_all_mutants_are_detected() -> None:
    assert survivors(list(range(len(MUTANTS))), MAX_SEEDS) == []
