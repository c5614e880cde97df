"""Smoke tests of the single-broker benchmarks, including their cleanup."""

from collections.abc import Callable
from pathlib import Path

import pytest

from ringlog.tools.bench import plot
from ringlog.tools.bench.comparison import Comparison
from ringlog.tools.bench.jobs import handlers, idle_consumers, pools, waiting, workers
from ringlog.tools.bench.peers import brokers, entrant, records, steady
from ringlog.tools.bench.scenarios import (
    consume,
    ingest,
    latency,
    load,
    produce,
    reads,
    record_shapes,
    replay,
    sends,
)

SIZES = {"records": 4096, "value_bytes": 100, "runs": 1}


def names_of(found: Comparison) -> list[str]:
    assert found.records == SIZES["records"]
    ours = found.sides[0].rates.median
    for side in found.sides:
        assert side.ratio.median == ours / side.rates.median > 0
    return [side.name for side in found.sides]


@pytest.mark.parametrize(
    ("measure", "names"),
    [
        (produce.measure, "BatchProducer, AsyncBatchProducer, raw loop"),
        (
            consume.measure,
            "group, group with key and header, shared group, Consumer, AsyncConsumer, raw loop",
        ),
        (consume.measure_dead_letters, "group, all rejected, half rejected"),
        (replay.measure, "Consumer.replay, read and decode"),
    ],
)
def test_throughput_benchmark_measures_every_variant(
    tmp_path: Path, measure: Callable[..., Comparison], names: str
) -> None:
    assert names_of(measure(tmp_path, **SIZES, batch_records=1024)) == names.split(", ")
    assert not list(tmp_path.iterdir())


def test_batch_size_is_reduced_for_large_values(tmp_path: Path) -> None:
    found = produce.measure(tmp_path, records=90, value_bytes=100_000, batch_records=1024, runs=1)
    assert found.records == 90
    assert "batches of 10," in found.what


@pytest.mark.long
def test_every_way_to_replay_is_measured(tmp_path: Path) -> None:
    found = reads.measure(tmp_path, records=SIZES["records"], runs=SIZES["runs"])
    assert names_of(found["raw"]) == ["replay", "replay_arrow"]
    assert names_of(found["parsed"])[:2] == ['replay, "json"', "replay, json.loads"]
    assert names_of(found["exports"]) == ["export, parquet", "export, delta"]


def test_every_record_shape_is_produced_and_consumed(tmp_path: Path) -> None:
    found = record_shapes.measure(tmp_path, **SIZES)
    assert names_of(found["produce"]) == names_of(found["consume"]) == list(record_shapes.KINDS)
    assert not list(tmp_path.iterdir())


def test_handlers_benchmark_has_every_way_of_processing(tmp_path):
    found = handlers.measure(tmp_path, records=500, logs=None, runs=1)
    names = [side.name for side in found["handlers"].sides]
    assert names == ["run", "run, 8 threads", "run_batches", "poll and ack"]


def test_workers_benchmark_runs_every_function_to_the_end(tmp_path):
    rows = workers.measure(tmp_path, records=10, runs=1).rows
    assert list(rows) == list(workers.WORKERS)
    assert all(row["start_ms"] > 0 for row in rows.values())


def test_pools_benchmark_measures_both_pools_with_and_without_lz4(tmp_path, monkeypatch):
    monkeypatch.setattr(pools, "POOLS", (1, 3))
    rows = pools.measure(tmp_path, records=10).rows
    assert len(rows) == 4
    assert all(row["downloaded_bytes"] > 1_000 and row["broker_cpu_us"] for row in rows.values())


def test_idle_consumers_benchmark_measures_both_modes(tmp_path):
    rows = idle_consumers.measure(tmp_path, consumers=3, seconds=0.6).rows
    assert list(rows) == ["1, ordered", "3, ordered", "1, shared", "3, shared"]
    assert all(row["broker_percent"] > 0 and row["consumer_percent"] > 0 for row in rows.values())


def test_waiting_benchmark_measures_each_case_in_each_way(tmp_path):
    rows = waiting.measure(tmp_path, logs=None, handlers=4, seconds=0.1, runs=1).rows
    assert [list(row) for row in rows.values()] == [["threads", "asyncio", "shared"]] * 4
    assert 0 < max(share for row in rows.values() for share in row.values()) <= 1


def test_steady_benchmark_measures_three_rates(tmp_path):
    ours = [brokers.BROKERS["ringlog"]]
    with entrant.entered(tmp_path, ours, records.real(50, None), runs=1, warm_up=0) as (_, started):
        rows = steady.measure(started, rate=500, seconds=1, runs=1).rows
    assert list(rows) == ["5/s: ringlog", "50/s: ringlog", "500/s: ringlog"]
    for row in rows.values():
        assert 0 < row["p50_ms"] <= row["p99_ms"]
        assert row["member_cpu_us"] > 0


def test_sends_benchmark_has_every_way_of_sending(tmp_path: Path) -> None:
    found = sends.measure(tmp_path, records=500, logs=None, runs=1)
    ways = ["send", "send, asyncio", "send_many"]
    assert [side.name for side in found["bytes"].sides] == ways
    assert [side.name for side in found["json"].sides] == [*ways, "send_table"]


def test_ingest_benchmark_compares_with_baseline(tmp_path: Path) -> None:
    found = ingest.measure(
        tmp_path, batches=20, batch_bytes=65_536, value_bytes=100, runs=1, flush=False
    )
    assert found.records == 20 * (65_536 // 108)
    assert [side.name for side in found.sides] == ["broker", "raw loop"]


def test_latency_benchmark_times_single_records(tmp_path: Path) -> None:
    found = latency.measure(tmp_path, blocks=1)
    assert found.records == 100
    floor = found.round_trip_p50.median + found.fdatasync_p50.median
    assert found.ratio.median == pytest.approx(found.p50.median / floor)
    assert not list(tmp_path.iterdir())


def test_load_benchmark_measures_and_plots_latency(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(load, "RATES", (100, 2_000))
    found = load.measure(tmp_path, value_bytes=100, seconds=1, runs=1)
    assert [(row.side, row.rate) for row in found] == [
        *(("ringlog", 100), ("raw loop", 100), ("ringlog", 2_000), ("raw loop", 2_000))
    ]
    for row in found:
        assert row.reached <= row.rate * 1.1
        assert 0 < row.latency["p50"].median <= row.latency["p99.9"].median
    plot.write_png(load.chart(found), tmp_path / "load.png")
    assert (tmp_path / "load.png").read_bytes().startswith(b"\x89PNG\r\n")
