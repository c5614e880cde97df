"""The test of the test: every deliberate bug is found by the raft world.

The gate tries those that are known to be found soon; the long test tries all of them, and writes
the table that `docs/testing.md` shows to `RINGLOG_MUTANT_TABLE`, if that is set.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.simulation.mutant_trial import ROOT, mutated_source
from tests.simulation.mutants import FEW_SEEDS, MUTANTS, Mutant

MOST_SEEDS = 400
TRIAL_S = 900


class Trial(NamedTuple):
    mutant: Mutant
    seeds: int
    """How many were needed; 0: it was not caught."""
    rule: str
    text: str


def trial(number: int, count: int) -> Trial:
    """Try one mutant in a process of its own."""
    command = [sys.executable, "-m", "tests.simulation.mutant_trial", str(number), "0", str(count)]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TRIAL_S, check=True
    )
    said = done.stdout.strip()
    if said == "survived":
        return Trial(MUTANTS[number], 0, "", "")
    seed, rule, text = said.split("\n", 1)[0].split(" ", 2)
    return Trial(MUTANTS[number], int(seed) + 1, rule, text)


def trials(numbers: list[int], count: int) -> list[Trial]:
    """Try several, two at a time."""
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda number: trial(number, count), numbers))


def survivors(tried: list[Trial]) -> str:
    return "\n".join(
        f"not caught: {t.mutant.name} ({t.mutant.module})" for t in tried if not t.seeds
    )


def test_the_table_fits_the_sources() -> None:
    assert len(MUTANTS) >= 30
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    for mutant in MUTANTS:
        assert mutated_source(mutant)


def test_a_mutant_whose_text_is_gone_is_an_error() -> None:
    with pytest.raises(ValueError, match="0 places"):
        mutated_source(Mutant("stale", "replication/raft.py", "no such text", ""))


def test_mutants_known_to_be_found_soon_are_found() -> None:
    tried = trials([n for n, mutant in enumerate(MUTANTS) if mutant.is_quick], FEW_SEEDS)
    assert not survivors(tried), survivors(tried)


@pytest.mark.long
def test_every_mutant_is_found_within_its_seeds() -> None:
    tried = trials(list(range(len(MUTANTS))), MOST_SEEDS)
    if path := os.environ.get("RINGLOG_MUTANT_TABLE"):
        rows = [f"| {t.mutant.name} | `{t.mutant.module}` | {t.seeds} | {t.rule} |" for t in tried]
        head = [
            "| what was done instead | module | seeds | invariant that fired |",
            "|---|---|---|---|",
        ]
        Path(path).write_text("\n".join(head + rows) + "\n")
    assert not survivors(tried), survivors(tried)
