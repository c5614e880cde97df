"""`ringlog bench latency`: measure the latency of a single `send().result()`.

The baseline is the sum of two separate measurements: a round trip of the same record through the
minimal log writer without a flush, and an fdatasync of one record in this process. The three
measurements alternate in blocks.
"""

import os
import time
from pathlib import Path

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench import baseline_write
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.stats import Spread, percentile, ratios, spread
from ringlog.tools.bench.workdir import working_directory

TOPIC = "bench"
RESULT_TIMEOUT_S = 30
BLOCK = 100
"""Number of records in one block of measurements."""


class LatencyFigures(msgspec.Struct):
    """Latencies in microseconds, each as the spread over all blocks of `BLOCK` records."""

    records: int
    p50: Spread
    p99: Spread
    round_trip_p50: Spread
    fdatasync_p50: Spread
    ratio: Spread
    """ringlog's p50 divided by (round-trip p50 + fdatasync p50), computed per block."""


def measure(folder: Path | None, *, blocks: int) -> LatencyFigures:
    """Run one warm-up block and `blocks` measured blocks."""
    value = b"x" * 100
    rows: list[tuple[float, float, float, float]] = []
    with (
        working_directory(folder) as place,
        running_broker(place) as address,
        baseline_write.running(place, flush=False) as socket,
    ):
        with Admin(address) as admin:
            admin.create_topic(TOPIC)
        with BatchProducer(address) as producer:
            for block in range(blocks + 1):
                sends = _time_single_sends(producer, value)
                trips = [baseline_write.produce(socket, [value], 1) for _ in range(BLOCK)]
                flushes = _time_flushes(place / "flush", value)
                if block:
                    rows.append(
                        (
                            percentile(sends, 0.5) * 1e6,
                            percentile(sends, 0.99) * 1e6,
                            percentile(trips, 0.5) * 1e6,
                            percentile(flushes, 0.5) * 1e6,
                        )
                    )
    p50, p99, trip, flush = ([row[place] for row in rows] for place in range(4))
    floor = [one + other for one, other in zip(trip, flush, strict=True)]
    return LatencyFigures(
        records=blocks * BLOCK,
        p50=spread(p50),
        p99=spread(p99),
        round_trip_p50=spread(trip),
        fdatasync_p50=spread(flush),
        ratio=spread(ratios(p50, floor)),
    )


def _time_single_sends(producer: BatchProducer, value: bytes) -> list[float]:
    times = []
    for _ in range(BLOCK):
        start = time.perf_counter()
        producer.send(TOPIC, value).result(RESULT_TIMEOUT_S)
        times.append(time.perf_counter() - start)
    return times


def _time_flushes(path: Path, value: bytes) -> list[float]:
    times = []
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    try:
        for _ in range(BLOCK):
            os.write(file, value)
            start = time.perf_counter()
            os.fdatasync(file)
            times.append(time.perf_counter() - start)
    finally:
        os.close(file)
    return times
