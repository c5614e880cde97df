"""Test of `ringlog bench metrics`."""

import json
import subprocess

import pytest

from ringlog.tools.launch.broker_process import PROGRAM


@pytest.mark.cluster
def test_compares_a_scraped_broker_with_a_plain_one(tmp_path):
    options = ["--batches", "20", "--batch-records", "4", "--runs", "1", "--data-dir", tmp_path]
    done = subprocess.run(
        [*PROGRAM, "bench", "metrics", *options, "--json"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["records"] == 80
    assert [side["name"] for side in report["sides"]] == ["with metrics", "without"]
    assert all(side["rates"][1] > 0 for side in report["sides"])
    assert list(tmp_path.iterdir()) == []
