"""Every program in examples/ runs without arguments against a real broker."""

import os
import subprocess
import sys

import pytest

from tests.fixtures.paths import ROOT

pytestmark = pytest.mark.cluster

EXPECTED = {
    "async_worker.py": "quoted 100 parcels at 90000 cents\n",
    "envelope.py": "bookings: [('anna', 1250)]\n",
    "background_jobs.py": "{'state': 'failed'}\n{'state': 'cancelled'}\n",
    "group_worker.py": "shipped the piano on attempt 2\ndead letters: 1\n",
    "ingest.py": "stored 20000 records",
    "outbox.py": "bookings: [12, 30]\n",
    "pipeline.py": "rows in the database: 199\nrows after the redrive: 200\n",
    "replay.py": "minutes:\n  offset 3: 20 minutes ago\n  offset 4: 10 minutes ago\n",
    "tables.py": "stored 4 rows\nanna drove 15 km on Monday\nben drove 7 km on Monday\n",
    "test_worker.py": "1 passed",
}
PYTEST = (
    *("-m", "pytest", "-p", "ringlog.testing.plugin", "--basetemp", "pytest"),
    *("-c", os.devnull, "--rootdir", ".", "--confcutdir", ROOT / "examples"),
)
"""Runs pytest without this repository's configuration."""


def run_example(name, broker, folder):
    variables = {"RINGLOG_BOOTSTRAP_SERVERS": broker.address, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, *(PYTEST if name.startswith("test_") else ()), ROOT / "examples" / name],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.mark.parametrize("name", sorted(path.name for path in (ROOT / "examples").glob("*.py")))
def test_example_succeeds_and_prints_its_result(name, broker, tmp_path):
    (folder := tmp_path / "cwd").mkdir()
    done = run_example(name, broker, folder)
    assert done.stdout.strip()
    assert EXPECTED.get(name, "") in done.stdout
    if name == "pipeline.py":
        assert done.stdout.endswith("rows in the Delta table: 200\n")
        assert "slowed down after" in done.stderr
        again = run_example(name, broker, folder)
        assert again.stdout.endswith("rows in the Delta table: 200\n")


def test_the_index_lists_every_example():
    index = (ROOT / "examples/README.md").read_text()
    assert [one for one in ROOT.glob("examples/*.py") if f"({one.name})" not in index] == []
