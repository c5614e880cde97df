"""`ringlog bench load`: measure produce latency at a range of steady send rates.

Records are scheduled at a fixed rate, regardless of earlier acknowledgements. One record per
millisecond is timed from its scheduled send time to its acknowledgement, so a stall also counts
against the records that it delays (no coordinated omission).

The baseline sends the records of each millisecond as one batch to the minimal log writer, which
also flushes before it acknowledges. The two programs alternate at each rate.
"""

import logging
import select
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import msgspec

from ringlog.client import Admin, BatchProducer, Delivery
from ringlog.client.errors import RinglogError
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench import baseline_write
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.plot import Chart, Line
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S, TOPIC, check_stored
from ringlog.tools.bench.stats import Spread, percentile, spread
from ringlog.tools.bench.workdir import working_directory

_log = logging.getLogger(__name__)

RATES = (100, 1_000, 10_000, 50_000, 100_000, 200_000, 400_000, 800_000)
"""Send rates to measure, in records per second."""

PERCENTILES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}
TICK_S = 0.001
WARM_UP_S = 0.2


class LoadFigures(msgspec.Struct):
    """The results of one program at one send rate."""

    side: str
    rate: int
    """Target rate in records per second."""
    reached: float
    """Median achieved rate in records per second."""
    latency: dict[str, Spread]
    """Latency in milliseconds over all runs, by percentile name."""


class RunSamples(msgspec.Struct):
    """The achieved rate and the latency samples of a single run."""

    reached: float
    latencies_s: list[float]


def measure(folder: Path | None, *, value_bytes: int, seconds: int, runs: int) -> list[LoadFigures]:
    """Measure ringlog and the baseline at each of `RATES`, in `runs` runs of `seconds` each."""
    value = b"x" * value_bytes
    found = []
    data_bytes = round(2 * sum(RATES) * (WARM_UP_S + runs * seconds) * value_bytes)
    with (
        working_directory(folder, data_bytes) as workdir,
        running_broker(workdir) as address,
        baseline_write.running(workdir) as socket,
        BatchProducer(address) as producer,
    ):
        with Admin(address) as admin:
            admin.create_topic(TOPIC)
        sides: dict[str, Callable[[int, float], RunSamples]] = {
            "ringlog": lambda rate, length_s: send_at(producer, value, rate, length_s),
            "raw loop": lambda rate, length_s: raw_at(socket, value, rate, length_s),
        }
        for rate in RATES:
            _log.info("%s records/s for %s s, %d runs", f"{rate:,}", seconds, runs)
            for run in sides.values():
                run(rate, WARM_UP_S)
            rounds = [
                {side: run(rate, seconds) for side, run in sides.items()} for _ in range(runs)
            ]
            found += [figures(side, rate, [samples[side] for samples in rounds]) for side in sides]
    return found


def figures(side: str, rate: int, sent: list[RunSamples]) -> LoadFigures:
    """Compute the latency percentiles of each run and their spread across runs."""
    return LoadFigures(
        side=side,
        rate=rate,
        reached=spread([run.reached for run in sent]).median,
        latency={
            name: spread([percentile(run.latencies_s, share) * 1000 for run in sent])
            for name, share in PERCENTILES.items()
        },
    )


def chart(found: list[LoadFigures]) -> Chart:
    """Return a chart of latency by send rate, with one line per program and percentile."""
    lines = []
    for side in dict.fromkeys(row.side for row in found):
        rows = [row for row in found if row.side == side]
        rates = [row.rate for row in rows]
        lines += [
            Line(f"{side} {name}", rates, [row.latency[name].median for row in rows])
            for name in PERCENTILES
        ]
    return Chart("Latency against load, flushed before ack", "records/s", "ms", lines)


def schedule(rate: int, length_s: float) -> Iterator[tuple[float, int]]:
    """Yield (scheduled time, record count) at even intervals of at least one millisecond."""
    start_s = time.perf_counter()
    step_s = max(TICK_S, 1 / rate)
    sent = 0
    for tick in range(1, round(length_s / step_s) + 1):
        total = round(tick * step_s * rate)
        yield start_s + tick * step_s, total - sent
        sent = total


def send_at(producer: BatchProducer, value: bytes, rate: int, length_s: float) -> RunSamples:
    """Send at `rate` for `length_s` seconds and wait for all acknowledgements.

    Raises:
        RinglogError: A delivery failed.
    """
    first: Delivery | None = None
    last: Delivery | None = None
    errors: list[RinglogError] = []
    latencies_s: list[float] = []
    send, now = producer.send, time.perf_counter

    def done(due_s: float, delivery: Delivery) -> None:
        latencies_s.append(now() - due_s)
        if (error := delivery.exception()) is not None:
            errors.append(error)

    start_s, records = now(), 0
    for due_s, count in schedule(rate, length_s):
        if (early_s := due_s - now()) > 0:
            time.sleep(early_s)
        last = send(TOPIC, value)
        last.add_done_callback(partial(done, due_s))
        first = first or last
        for _ in range(count - 1):
            last = send(TOPIC, value)
        records += count
    producer.flush(FLUSH_TIMEOUT_S)
    reached = records / (now() - start_s)
    if errors:
        raise errors[0]
    if first is not None and last is not None:
        check_stored(first.result(0), last.result(0), records)  # includes untimed records
    return RunSamples(reached, latencies_s)


def raw_at(socket: baseline_write.Socket, value: bytes, rate: int, length_s: float) -> RunSamples:
    """Like `send_at`, but for the baseline. Receives acks while waiting for the next send."""
    latencies_s: list[float] = []
    waiting: list[float] = []
    now = time.perf_counter

    def take(until_s: float) -> None:
        while waiting and (left_s := until_s - now()) > 0:
            # Poll before select, because a ZeroMQ file descriptor is edge-triggered.
            if socket.poll(0):
                socket.recv()
                latencies_s.append(now() - waiting.pop(0))
            else:
                select.select([socket.fileno()], [], [], left_s)

    start_s, records = now(), 0
    for due_s, count in schedule(rate, length_s):
        take(due_s)
        if (early_s := due_s - now()) > 0:
            time.sleep(early_s)
        batch = encode_batch([value] * count, timestamps=time.time_ns() // 1_000_000)
        socket.send(batch, copy=False)
        waiting.append(due_s)
        records += count
    take(now() + FLUSH_TIMEOUT_S)
    assert not waiting, "timed out waiting for acknowledgements from the raw loop"
    return RunSamples(records / (now() - start_s), latencies_s)
