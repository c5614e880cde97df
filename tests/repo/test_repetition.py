"""Repeated tests, the files of failed tests, and variables that name a contributor's cluster."""

import os
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT

TESTS = """
import itertools, os, pytest

RUNS = itertools.count(1)

@pytest.fixture(scope="module")
def topics():
    return []

def test_steady(topics, tmp_path):
    (tmp_path / "broker.log").write_text("steady")
    topics.append("orders")
    assert topics == ["orders"]
    assert not {"RINGLOG_BOOTSTRAP_SERVERS", "RINGLOG_CREDENTIALS"} & set(os.environ)

def test_race(tmp_path):
    run = next(RUNS)
    (tmp_path / "broker.log").write_text(f"run {run}")
    assert run != 2
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "test_a.py").write_text(TESTS)
    variables = os.environ | {
        "PYTHONPATH": str(ROOT),
        "RINGLOG_BOOTSTRAP_SERVERS": "127.0.0.1:1",
        "RINGLOG_CREDENTIALS": "production.key",
    }

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--basetemp=kept"]
        done = subprocess.run(
            [*command, *options], cwd=tmp_path, env=variables, stdout=subprocess.PIPE, check=False
        )
        return done.returncode, done.stdout.decode()

    return run


def test_one_failed_run_fails_the_test_and_keeps_its_files(run, tmp_path):
    code, output = run("--repeat=4")
    assert code == 1
    assert "1 of 4 runs failed: test_a.py::test_race" in output
    assert "0 of 4 runs failed: test_a.py::test_steady" in output
    (log,) = tmp_path.glob("kept/*[0-9]/broker.log")
    assert log.read_text() == "run 2"
    assert f"Logs and data: {log.parent}" in output


def test_only_edited_tests_are_repeated(run, tmp_path):
    (tmp_path / "edited.txt").write_text("test_a.py::test_steady\n")
    code, output = run("--repeat-only=edited.txt")
    assert (code, output.count("runs failed")) == (0, 1)
    assert "0 of 20 runs failed: test_a.py::test_steady" in output
