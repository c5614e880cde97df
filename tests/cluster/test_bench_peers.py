"""Tests of the `ringlog bench` commands that need no other broker: `peers`, `scale` and more."""

import json
import sys
from pathlib import Path

import pytest

from ringlog.tools.bench.peers import brokers
from ringlog.tools.bench.peers.ringlog_driver import RinglogDriver
from ringlog.tools.cli import main

pytestmark = pytest.mark.cluster


@pytest.fixture
def bench(tmp_path, capsys):
    """Run a small benchmark, check that it leaves no files, and return its output."""

    def run(*arguments, succeeds=True, runs=("--runs", "1")):
        (folder := tmp_path / "data").mkdir()
        options = ["--records", "40", *runs, "--data-dir", str(folder)]
        code = main(["bench", *arguments, *options])
        output = capsys.readouterr()
        assert (code == 0) == succeeds, output.err
        assert not list(folder.iterdir())
        return output

    return run


def test_peers_prints_tables_and_saves_a_chart(bench, tmp_path):
    output = bench("peers", "--brokers", "ringlog", "--png", str(tmp_path / "chart.png"))
    for text in (
        "Lone send",
        "Paced send",
        "Paced, asyncio",
        "flushed to disk",
        "MiB at peak",
        "Produce, records/s",
    ):
        assert text in output.out
    assert (tmp_path / "chart.png").read_bytes().startswith(b"\x89PNG")


def test_peers_fails_if_other_bytes_come_back(bench, monkeypatch):
    consume = RinglogDriver.consume
    monkeypatch.setattr(RinglogDriver, "consume", lambda *arguments: consume(*arguments) - 1)
    output = bench("peers", "--brokers", "ringlog", succeeds=False)
    assert "so the result is invalid" in output.err


def test_requests_measures_another_installation_too(bench, tmp_path):
    other, root = tmp_path / "ringlog", Path(__file__).parents[2]
    other.write_text(f'#!/bin/sh\ncd "{root}" && exec "{sys.executable}" -m ringlog "$@"\n')
    other.chmod(0o700)
    report = json.loads(
        bench("requests", "--producers", "8", "--against", str(other), "--json").out
    )
    assert [side["name"] for side in report["sides"]] == ["ringlog", str(other)]
    assert all(side["rates"][1] > 0 for side in report["sides"])


def test_keys_compares_a_broker_with_keys_to_one_without(bench):
    report = json.loads(bench("keys", "--json").out)
    for what in ("produce", "consume"):
        assert [side["name"] for side in report[what]["sides"]] == ["keys", "no keys"]
        assert all(side["rates"][1] > 0 for side in report[what]["sides"])


def test_scale_multiplies_records_and_partitions_by_ten(bench):
    sizes = json.loads(bench("scale", "--partitions", "2", "--json").out)["sizes"]
    assert [(one["records"], one["partitions"]) for one in sizes] == [(40, 2), (400, 2), (40, 20)]
    for one in sizes:
        assert min(*one["produce_us"].values(), *one["consume_us"].values()) > 0
        assert min(one["client_peak_rss_bytes"], one["broker_peak_rss_bytes"]) > 10 << 20


def test_compaction_shrinks_a_partition_at_two_sizes(bench, monkeypatch):
    monkeypatch.setattr("ringlog.tools.bench.scenarios.features.compaction.IDLE_SENDS", 10)
    sizes = json.loads(bench("compaction", "--json", runs=()).out)["sizes"]
    assert [one["records"] for one in sizes] == [40, 400]
    for one in sizes:
        assert one["bytes_after"] < one["bytes_before"]
        assert min(one.values()) > 0


def test_retention_compares_ingest_with_and_without_deletion(bench, monkeypatch):
    monkeypatch.setattr(brokers, "DELETING", brokers.DELETING[:1])
    options = ("--runs", "1", "--records", "50000", "--seconds", "1", "--segment-bytes", "1MiB")
    rows = json.loads(bench("retention", "--json", runs=options).out)["retention"]["rows"]
    without, steady = rows.values()
    assert steady["deleted_share"] > 0
    assert steady["slowest_ms"] >= steady["p99_ms"] > 0
    assert steady["rate_ratio"] == pytest.approx(steady["records_per_s"] / without["records_per_s"])
