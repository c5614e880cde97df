"""How long runs draw seeds, divide their time and report a failure."""

import re
import subprocess
import sys

import pytest

from tests.fixtures.processes import environment
from tests.repo.source_tree import ROOT

SAMPLE = """
from tests.fixtures.seeds import seeds

@seeds(1, 2)
def test_sample(seed, tmp_path):
    (tmp_path / "only once").mkdir()
    with open("seeds", "a") as file:
        print(seed, file=file)
    assert seed % 5
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs the sample, and returns the output and the seeds that it got."""
    (tmp_path / "test_it.py").write_text(SAMPLE)

    def run(*arguments, exit_code):
        (tmp_path / "seeds").write_text("")
        command = [sys.executable, "-m", "pytest", "-p", "tests.fixtures.seeds", *arguments]
        variables = environment(PYTHONPATH=str(ROOT), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == exit_code, done.stdout
        return done.stdout, list(map(int, (tmp_path / "seeds").read_text().split()))

    return run


def test_the_gate_gets_only_the_fixed_seeds(run):
    assert run("-m", "not long", exit_code=0)[1] == [1, 2]


def test_seeds_run_until_a_failure_which_the_printed_command_repeats(run):
    output, seeds = run("-m", "fresh_seeds", "--minutes=10", exit_code=1)
    seed, test = re.search(r"repeat with: tools/test --long --seed (\d+) '(.*)'", output).groups()
    assert [one for one in seeds if one % 5 == 0] == [int(seed)] == seeds[-1:]
    output, seeds = run(f"--seed={seed}", test, exit_code=1)
    assert seeds == [int(seed)]
    assert "1 failed" in output


def test_a_test_gets_one_seed_after_the_time_is_over(run, tmp_path):
    (tmp_path / "test_it.py").write_text(SAMPLE.replace("assert seed % 5", ""))
    _, seeds = run("-m", "fresh_seeds", "--minutes=0.00000001", exit_code=0)
    assert len(seeds) == 1


def test_a_test_that_cannot_run_fails_the_run(run, tmp_path):
    skipping = SAMPLE.replace("assert seed % 5", "pytest.skip('needs Java')")
    (tmp_path / "test_it.py").write_text(f"import pytest{skipping}")
    output, _ = run("-m", "fresh_seeds", "--minutes=1", exit_code=1)
    assert "not run: test_it.py::test_sample[fresh]" in output
    assert "needs Java" in output
