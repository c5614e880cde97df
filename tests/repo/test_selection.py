"""Slow tests and shards, in a small project that uses the same pytest options."""

import os
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT
from tests.runner import slow

TESTS = """
import pytest

def test_quick(): ...

class TestMore:
    @pytest.mark.parametrize("value", ["a.b[0]"])
    def test_slow(self, value): ...
"""
REPORT = """<testsuite>
<testcase classname="tests.test_{0}" name="test_quick" time="0.01"/>
<testcase classname="tests.test_{0}.TestMore" name="test_slow[a.b[0]]" time="9"/>
</testsuite>"""


@pytest.fixture
def collect(tmp_path):
    (tmp_path / "tests").mkdir()
    for name in "ad":
        (tmp_path / f"tests/test_{name}.py").write_text(TESTS)
        (tmp_path / f"{name}.xml").write_text(REPORT.format(name))

    def collect(*options):
        command = [sys.executable, "-m", "pytest", "--co", "-q", "-p", "tests.runner.selection"]
        variables = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(
            [*command, *options], cwd=tmp_path, env=variables, stdout=subprocess.PIPE, check=False
        )
        return [line for line in done.stdout.decode().splitlines() if "::" in line]

    return collect


def test_slow_tests_run_only_near_the_change(collect, tmp_path, capsys):
    slow.main(tmp_path, "--list")
    (tmp_path / "tests/slow.txt").write_text(capsys.readouterr().out)
    (tmp_path / "near.txt").write_text("tests/test_a.py\n")
    assert collect("--slow-only-in=near.txt") == [
        "tests/test_a.py::test_quick",
        "tests/test_a.py::TestMore::test_slow[a.b[0]]",
        "tests/test_d.py::test_quick",
    ]


def test_each_test_is_in_one_shard(collect):
    tests = collect("--shard=1/2") + collect("--shard=2/2")
    assert len(tests) == len(set(tests)) == 4
