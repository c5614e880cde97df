"""`ringlog bench load`: how long a record takes while so many others are sent each second.

Owns the method: records fall due at a steady rate, whatever became of those before; one of each
millisecond is timed, from the moment it was due to its acknowledgement, so that a stall counts for
all who waited behind it. The raw side sends what is due as one batch through the raw loop, flushed
before it is acknowledged as well. Both sides take turns at each rate.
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
from ringlog.tools.bench.produce import FLUSH_TIMEOUT_S, TOPIC, check_stored
from ringlog.tools.bench.stats import Spread, percentile, spread
from ringlog.tools.bench.workdir import folder_with_room

_log = logging.getLogger(__name__)

RATES = (100, 1_000, 10_000, 50_000, 100_000, 200_000, 400_000, 800_000)
"""Records per second."""

SHARES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}
TICK_S = 0.001
WARM_UP_S = 0.2


class LoadFigures(msgspec.Struct):
    """One side at one rate; milliseconds."""

    side: str
    rate: int
    """Records per second that were asked for."""
    reached: float
    """Records per second, median."""
    latency: dict[str, Spread]
    """By the name of the percentile, over all runs."""


class Sent(msgspec.Struct):
    """One run of one side."""

    reached: float
    latencies_s: list[float]


def measure(folder: Path | None, *, value_bytes: int, seconds: int, runs: int) -> list[LoadFigures]:
    """Both sides at each of `RATES`, `runs` times in turns for `seconds` each."""
    value = b"x" * value_bytes
    found = []
    data_bytes = round(2 * sum(RATES) * (WARM_UP_S + runs * seconds) * value_bytes)
    with (
        folder_with_room(folder, data_bytes) as place,
        running_broker(place) as address,
        baseline_write.running(place) as socket,
        BatchProducer(address) as producer,
    ):
        with Admin(address) as admin:
            admin.create_topic(TOPIC)
        sides: dict[str, Callable[[int, float], Sent]] = {
            "ringlog": lambda rate, length_s: send_at(producer, value, rate, length_s),
            "raw loop": lambda rate, length_s: raw_at(socket, value, rate, length_s),
        }
        for rate in RATES:
            _log.info("%s records/s, for %s s in each of %d runs", f"{rate:,}", seconds, runs)
            for run in sides.values():
                run(rate, WARM_UP_S)
            turns = [{side: run(rate, seconds) for side, run in sides.items()} for _ in range(runs)]
            found += [figures(side, rate, [turn[side] for turn in turns]) for side in sides]
    return found


def figures(side: str, rate: int, sent: list[Sent]) -> LoadFigures:
    """Percentiles of each run, and how those spread."""
    return LoadFigures(
        side=side,
        rate=rate,
        reached=spread([run.reached for run in sent]).median,
        latency={
            name: spread([percentile(run.latencies_s, share) * 1000 for run in sent])
            for name, share in SHARES.items()
        },
    )


def chart(found: list[LoadFigures]) -> Chart:
    """A line for each side and percentile."""
    lines = []
    for side in dict.fromkeys(row.side for row in found):
        rows = [row for row in found if row.side == side]
        rates = [row.rate for row in rows]
        lines += [
            Line(f"{side} {name}", rates, [row.latency[name].median for row in rows])
            for name in SHARES
        ]
    return Chart("Latency against load, flushed before ack", "records/s", "ms", lines)


def due(rate: int, length_s: float) -> Iterator[tuple[float, int]]:
    """When records fall due, and how many: at least a millisecond apart, evenly."""
    start_s = time.perf_counter()
    step_s = max(TICK_S, 1 / rate)
    sent = 0
    for tick in range(1, round(length_s / step_s) + 1):
        total = round(tick * step_s * rate)
        yield start_s + tick * step_s, total - sent
        sent = total


def send_at(producer: BatchProducer, value: bytes, rate: int, length_s: float) -> Sent:
    """Send at `rate`, wait for all. Raises RinglogError: a delivery failed."""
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
    for due_s, count in due(rate, length_s):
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
        check_stored(first.result(0), last.result(0), records)  # those not timed, too
    return Sent(reached, latencies_s)


def raw_at(socket: baseline_write.Socket, value: bytes, rate: int, length_s: float) -> Sent:
    """The same through the raw loop; answers are taken while the next records fall due."""
    latencies_s: list[float] = []
    waiting: list[float] = []
    now = time.perf_counter

    def take(until_s: float) -> None:
        while waiting and (left_s := until_s - now()) > 0:
            # Asked first: the descriptor tells of each change once.
            if socket.poll(0):
                socket.recv()
                latencies_s.append(now() - waiting.pop(0))
            else:
                select.select([socket.fileno()], [], [], left_s)

    start_s, records = now(), 0
    for due_s, count in due(rate, length_s):
        take(due_s)
        if (early_s := due_s - now()) > 0:
            time.sleep(early_s)
        batch = encode_batch([value] * count, timestamps=time.time_ns() // 1_000_000)
        socket.send(batch, copy=False)
        waiting.append(due_s)
        records += count
    take(now() + FLUSH_TIMEOUT_S)
    assert not waiting, "the raw loop does not answer"
    return Sent(records / (now() - start_s), latencies_s)
