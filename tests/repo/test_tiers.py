"""Each test of the gate is in exactly one of the two tiers."""

import re
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT
from tests.fixtures.tiers import first_tier, is_listed


def collect(*arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider"]
    command += ["-m", "not long and not peers", *arguments]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    return {line for line in output.splitlines() if "::" in line}


@pytest.mark.timeout(300)
def test_the_second_tier_has_what_the_first_leaves_out():
    entries = first_tier()
    # Collecting takes long, and every tenth file is enough to check the option.
    files = sorted({entry.partition("::")[0] for entry in entries})[::10]
    first = collect(*entries)
    assert collect("--without-first-tier", *files) == collect(*files) - first
    unused = [entry for entry in entries if not any(is_listed(test, [entry]) for test in first)]
    assert unused == []


def test_a_longer_name_is_another_test():
    entries = ["tests/features/queue", "tests/test_a.py::test_ack"]
    assert is_listed("tests/features/queue/test_b.py::test_get", entries)
    assert is_listed("tests/test_a.py::test_ack[asyncio]", entries)
    assert not is_listed("tests/test_a.py::test_ack_twice", entries)
    assert not is_listed("tests/queues/test_b.py::test_get", entries)


def test_each_guarantee_has_tests_in_the_first_tier():
    page = (ROOT / "docs/reference/guarantees.md").read_text()
    numbered = re.findall(r"^\d+\. \*\*(.*?)[.,]?\*\*", page, re.MULTILINE)
    _, *sections = re.findall(r"^## (.*)", page, re.MULTILINE)
    listed = (ROOT / "tests/first.txt").read_text()
    assert numbered
    assert [name for name in numbered + sections if f"# {name}\ntests/" not in listed] == []
