"""Smoke test of `ringlog bench mirror`, including its cleanup."""

import json

import pytest

from ringlog.tools.bench.stats import Spread
from ringlog.tools.cli import main


@pytest.mark.cluster
def test_the_benchmark_reports_both_rates_and_the_memory(tmp_path, capfd):
    sizes = ("--records", "2000", "--partitions", "2", "--runs", "1")
    assert main(["bench", "mirror", *sizes, "--data-dir", str(tmp_path), "--json"]) == 0
    found = json.loads(capfd.readouterr().out)
    mirror, producer, ratio = (Spread(*found[one]) for one in ("mirror", "producer", "ratio"))
    assert ratio.median == pytest.approx(mirror.median / producer.median)
    assert found["peak_rss_bytes"] > 2**20
    assert not list(tmp_path.iterdir())


@pytest.mark.cluster
@pytest.mark.long
@pytest.mark.measures_memory
def test_the_benchmark_measures_a_failover_over_a_delayed_link(tmp_path, capfd):
    words = ("--records", "2000", "--runs", "1", "--round-trip-ms", "50", "--failover-after", "6")
    assert main(["bench", "mirror", *words, "--data-dir", str(tmp_path), "--json"]) == 0
    found = json.loads(capfd.readouterr().out)
    assert found["rpo_s"] > 0.025  # one way
    assert found["rto_s"] > 4  # the lease
    assert not list(tmp_path.iterdir())
