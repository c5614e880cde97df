"""After a fork from C, which runs none of Python's hooks, clients behave as after `os.fork`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fixtures.clients import make_topic

PROGRAM = Path(__file__).with_name("forking_program.py")


@pytest.mark.parametrize(
    ("scenario", "pure_python", "kernel"),
    [
        ("producer", "0", "wipes"),
        ("producer", "1", "wipes"),
        ("producer", "0", "refuses"),
        ("producer", "1", "refuses"),
        ("other_clients", "0", "wipes"),
        ("asyncio_clients", "0", "wipes"),
    ],
)
def test_first_call_in_a_child_notices_the_fork(broker, scenario, pure_python, kernel):
    make_topic(broker.address, "t")
    variables = {"RINGLOG_BOOTSTRAP_SERVERS": broker.address, "RINGLOG_PURE_PYTHON": pure_python}
    done = subprocess.run(
        [sys.executable, PROGRAM, scenario, kernel],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
