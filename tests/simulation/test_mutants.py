"""The Raft simulator detects every deliberate bug in `mutants`."""

import re
import subprocess
import sys

import pytest

from tests.simulation.mutant_trial import ROOT, mutated_code
from tests.simulation.mutants import MUTANTS, Mutant

UNKNOWN_NAME = re.compile(r"NameError|UnboundLocalError|AttributeError: (?!'NoneType')")
"""The simulator reports any exception as a violation, but these mean that a mutant is outdated."""


def test_outdated_mutant_raises() -> None:
    with pytest.raises(ValueError, match="0 matches"):
        mutated_code(Mutant("stale", "replication/raft.py", "no such text", ""))


@pytest.mark.timeout(1_800)  # outdated seeds start a search
def test_every_mutant_is_detected() -> None:
    command = [sys.executable, "-m", "tests.simulation.mutant_trial"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert len(lines) == len({mutant.name for mutant in MUTANTS}) >= 30
    assert [line for line in lines if line.endswith("survived") or UNKNOWN_NAME.search(line)] == []
