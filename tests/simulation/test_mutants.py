"""The test of the test: every deliberate bug is found by the raft world.

The gate tries those that are known to be found soon; the long test tries all of them, and writes
the table that `docs/testing.md` shows to `RINGLOG_MUTANT_TABLE`, if that is set.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import compress

import pytest

from tests.simulation.mutant_trial import ROOT, mutated_source
from tests.simulation.mutants import FEW_SEEDS, MUTANTS, Mutant

MOST_SEEDS = 400
TRIAL_S = 900


def survives(number: int, seeds: int) -> bool:
    """Run one mutant in a subprocess and return True if no seed detects it."""
    command = [sys.executable, "-m", "tests.simulation.mutant_trial", str(number), "0", str(seeds)]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TRIAL_S, check=True
    )
    assert done.stdout, "the trial printed no result"
    return done.stdout.strip() == "survived"


def survivors(numbers: list[int], seeds: int) -> list[str]:
    """Run the mutants, two at a time, and return the names of those that were not detected."""
    with ThreadPoolExecutor(2) as pool:
        survived = list(pool.map(lambda number: survives(number, seeds), numbers))
    return [MUTANTS[number].name for number in compress(numbers, survived)]


def test_the_table_fits_the_sources() -> None:
    assert len(MUTANTS) >= 30
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    for mutant in MUTANTS:
        assert mutated_source(mutant)


def test_a_mutant_whose_text_is_gone_is_an_error() -> None:
    with pytest.raises(ValueError, match="0 places"):
        mutated_source(Mutant("stale", "replication/raft.py", "no such text", ""))


def test_mutants_known_to_be_found_soon_are_found() -> None:
    quick = [number for number, mutant in enumerate(MUTANTS) if mutant.is_quick]
    assert survivors(quick, FEW_SEEDS) == []


@pytest.mark.long
def test_every_mutant_is_found_within_its_seeds() -> None:
    assert survivors(list(range(len(MUTANTS))), MOST_SEEDS) == []
