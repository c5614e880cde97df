"""Time single records: back to back, with pauses, from asyncio, and until a consumer has them."""

import asyncio
import multiprocessing
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from itertools import islice, repeat
from multiprocessing.connection import Connection

from ringlog.tools.bench.baseline_process import serving
from ringlog.tools.bench.peers.brokers import Running
from ringlog.tools.bench.peers.driver import TIMEOUT_S, AsyncDriver, AsyncSend, Driver, invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.peers.ringlog_driver import RinglogDriver
from ringlog.tools.bench.stats import percentile

KINDS = {
    "lone_send_ms": "Lone send",
    "paced_send_ms": "Paced send",
    "paced_result_ms": "Paced send().result()",
    "paced_asyncio_ms": "Paced, asyncio",
    "send_to_consumer_ms": "Send to consumer",
}
"""The heading of each field of `BrokerFigures` that is measured here."""

LONE_SENDS = 200
"""Lone sends per run. Half as many records are timed to a consumer, and a fifth are paced."""
CONSUMER_PAUSE_S = 0.003
PACED_PAUSES_S = (0.005, 0.06)
"""The shortest and the longest pause before a paced send."""
PERCENTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99}

_UNREAD = "bench-unread"
_READ = "bench-read"


class Latencies:
    """The clients that time one broker, and their samples."""

    def __init__(self, stack: ExitStack, name: str, server: Running, driver: Driver) -> None:
        """Run a consumer in another process, and an event loop, until `stack` closes."""
        self._name = name
        self._driver = driver
        self._pauses_s = _pauses_s()
        self._seconds: dict[str, list[float]] = defaultdict(list)
        driver.create_topic(_UNREAD)
        driver.create_topic(_READ)
        self._arrivals, theirs = map(stack.enter_context, multiprocessing.Pipe(duplex=False))
        stack.enter_context(serving(_listen, (server, theirs), name=f"the consumer of {name}"))
        self._loop = stack.enter_context(asyncio.Runner())
        self._send_async: AsyncSend | None = None
        if isinstance(driver, AsyncDriver):
            closers = AsyncExitStack()
            stack.callback(lambda: self._loop.run(closers.aclose()))
            self._send_async = self._loop.run(closers.enter_async_context(driver.async_sender()))

    def exercise(self, rows: Sequence[Row]) -> int:
        """Pass records to the consumer one by one without a pause, and return their number."""
        return len(self._time_arrivals(rows, 0))

    def run(self, rows: Sequence[Row], *, is_measured: bool) -> None:
        """Time one round of each kind that the driver supports."""
        driver = self._driver
        paced = rows[::5]
        pauses_s = list(islice(self._pauses_s, len(paced)))
        found = {
            "lone_send_ms": _time_sends(driver.send_one, rows, repeat(0)),
            "paced_send_ms": _time_sends(driver.send_one, paced, pauses_s),
            "send_to_consumer_ms": self._time_arrivals(rows[::2], CONSUMER_PAUSE_S),
        }
        if isinstance(driver, RinglogDriver):
            found["paced_result_ms"] = _time_sends(driver.send_then_wait, paced, pauses_s)
        if self._send_async is not None:
            timing = _time_async(self._send_async, paced, pauses_s)
            found["paced_asyncio_ms"] = self._loop.run(timing)
        if is_measured:
            for kind, seconds in found.items():
                self._seconds[kind] += seconds

    def percentiles_ms(self) -> dict[str, dict[str, float]]:
        """Return the percentiles of all measured rounds, by kind."""
        return {
            kind: {name: 1000 * percentile(seconds, share) for name, share in PERCENTILES.items()}
            for kind, seconds in self._seconds.items()
        }

    def _time_arrivals(self, rows: Sequence[Row], pause_s: float) -> list[float]:
        seconds = []
        for row in rows:
            began_s = time.monotonic()  # this clock is the same in all processes
            self._driver.send_one(_READ, row)
            time.sleep(pause_s)
            if not self._arrivals.poll(TIMEOUT_S):
                raise invalid(f"{self._name} did not deliver a record")
            seconds.append(self._arrivals.recv() - began_s)
        return seconds


def _pauses_s() -> Iterator[float]:
    rng = random.Random(0)  # noqa: S311 not for cryptography
    while True:
        yield rng.uniform(*PACED_PAUSES_S)


def _time_sends(
    send: Callable[[str, Row], None], rows: Sequence[Row], pauses_s: Iterable[float]
) -> list[float]:
    seconds = []
    for row, pause_s in zip(rows, pauses_s, strict=False):
        if pause_s:
            time.sleep(pause_s)
        began_s = time.monotonic()
        send(_UNREAD, row)
        seconds.append(time.monotonic() - began_s)
    return seconds


async def _time_async(
    send: AsyncSend, rows: Sequence[Row], pauses_s: Iterable[float]
) -> list[float]:
    await send(_UNREAD, rows[0])  # the loop stood still since the last round, so work is overdue
    seconds = []
    for row, pause_s in zip(rows, pauses_s, strict=False):
        await asyncio.sleep(pause_s)
        began_s = time.monotonic()
        await send(_UNREAD, row)
        seconds.append(time.monotonic() - began_s)
    return seconds


def _listen(server: Running, arrivals: Connection) -> None:
    server.connect(server.address).listen(_READ, lambda: arrivals.send(time.monotonic()))
