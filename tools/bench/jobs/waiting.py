"""`ringlog bench waiting`: how busy `run` keeps handlers that wait, as for an API.

Each call sleeps for a while. At the ideal rate, every handler always sleeps. A run reads a
backlog that it cannot finish, and counts only its second half, when records have piled up behind
the busy keys. The order of each key is checked.
"""

import asyncio
import random
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain, cycle, repeat
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer, Record
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import in_turns
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, invalid
from ringlog.tools.bench.peers.records import Row, real, total_value_bytes
from ringlog.tools.bench.workdir import working_directory

SLEEP_STEPS = 16
"""The sleeps are so many evenly spaced times, from the shortest to the longest."""
HANDLERS = 64
ZIPF_KEYS = 10_000
IMPORTED_RECORDS = 5_000
_SAMPLE_ROWS = 2_000
_CHECK_S = 0.1


def _zipf(count: int) -> Iterable[int]:
    """The busiest key has a tenth. Many records have to wait, so the backlog is longer."""
    rng = random.Random(0)  # noqa: S311 not for cryptography
    weights = [1 / rank for rank in range(1, ZIPF_KEYS + 1)]
    return rng.choices(range(ZIPF_KEYS), weights, k=2 * count)


def _imported(count: int) -> Iterable[int]:
    return chain(repeat(-1, IMPORTED_RECORDS), range(count))


class _Case(NamedTuple):
    name: str
    handlers: int
    keys: Callable[[int], Iterable[int]]
    """Returns the keys of a backlog that lasts for this many calls."""
    partitions: int = PARTITIONS

    def calls(self, seconds: float, sleeps_s: list[float]) -> int:
        """Return a quarter more calls than both halves of an ideal run make."""
        return round(1.25 * self.handlers * (2 * seconds / mean(sleeps_s) + 1))


class _Work:
    """The calls of one run."""

    def __init__(self, handlers: int, seconds: float, sleeps_s: list[float]) -> None:
        self._sleeps_s = sleeps_s
        self.handlers = handlers
        self._seconds = seconds
        self._created_s = time.monotonic()
        self._calls: list[tuple[float, bytes, int]] = []

    def begin(self, record: Record[Any]) -> float:
        """Note a call, and return how long it must sleep."""
        self._calls.append((time.monotonic(), record.key, record.offset))
        return self._sleep_s(record.offset)

    def _sleep_s(self, offset: int) -> float:
        return self._sleeps_s[offset % len(self._sleeps_s)]

    @property
    def is_over(self) -> bool:
        if not self._calls:
            return time.monotonic() >= self._created_s + TIMEOUT_S
        return time.monotonic() >= self._calls[0][0] + 2 * self._seconds

    def share_of_ideal(self) -> float:
        if not self._calls:
            raise invalid("no handler was called")
        from_s = self._calls[0][0] + self._seconds
        last_offsets: dict[bytes, int] = {}
        slept_s = 0.0
        for began_s, key, offset in self._calls:
            if last_offsets.get(key, -1) >= offset:
                raise invalid("the records of a key were handled out of order")
            last_offsets[key] = offset
            ended_s = min(began_s + self._sleep_s(offset), from_s + self._seconds)
            slept_s += max(0.0, ended_s - max(began_s, from_s))  # its part in the second half
        return slept_s / (self.handlers * self._seconds)


def _with_threads(address: str, topic: str, work: _Work, mode: str = "ordered") -> None:
    settings: dict[str, Any] = {"group_id": uuid.uuid4().hex, "group_mode": mode}
    with (
        ThreadPoolExecutor(1) as pool,
        Consumer(topic, bootstrap_servers=address, **settings) as consumer,
    ):
        running = pool.submit(consumer.run, lambda one: time.sleep(work.begin(one)), work.handlers)
        while not (work.is_over or running.done()):
            time.sleep(_CHECK_S)
    running.result()


async def _with_tasks(address: str, topic: str, work: _Work) -> None:
    async def handle(record: Record[Any]) -> None:
        await asyncio.sleep(work.begin(record))

    group_id = uuid.uuid4().hex
    async with AsyncConsumer(topic, bootstrap_servers=address, group_id=group_id) as consumer:
        running = asyncio.create_task(consumer.run(handle, work.handlers))
        while not (work.is_over or running.done()):
            await asyncio.wait([running], timeout=_CHECK_S)
    await running


_WAYS: dict[str, Callable[[str, str, _Work], None]] = {
    "threads": _with_threads,
    "asyncio": lambda address, topic, work: asyncio.run(_with_tasks(address, topic, work)),
    "shared": partial(_with_threads, mode="shared"),
}
_COLUMNS = {"threads": "Threads", "asyncio": "asyncio", "shared": "Threads, shared mode"}


def measure(
    folder: Path | None,
    *,
    logs: Path | None,
    handlers: int,
    seconds: float,
    runs: int,
    wait_ms: tuple[int, int] = (5, 20),
) -> Grid:
    """Return the share of the ideal rate in each case, with up to `handlers` handlers."""
    step_ms = (max(wait_ms) - min(wait_ms)) / (SLEEP_STEPS - 1)
    sleeps_s = [(min(wait_ms) + number * step_ms) / 1000 for number in range(SLEEP_STEPS)]
    few = min(HANDLERS, handlers)
    counts = sorted({few, min(4 * HANDLERS, handlers), handlers})
    cases = [
        _Case("skewed keys", few, _zipf),
        _Case("one busy key", few, _imported),
        _Case("one busy key, one partition", few, _imported, partitions=1),
        *(_Case("distinct keys", count, range) for count in counts),
    ]
    rows = real(_SAMPLE_ROWS, logs)
    records = sum(2 * case.calls(seconds, sleeps_s) + IMPORTED_RECORDS for case in cases)
    needed_bytes = records * total_value_bytes(rows) // len(rows)
    found = {}
    with working_directory(folder, needed_bytes) as workdir, running_broker(workdir) as address:
        for case in cases:
            name = f"{case.handlers:,} handlers, {case.name}"
            topic = _fill(address, case, rows, case.calls(seconds, sleeps_s))
            shares = defaultdict(list)
            for _, way in in_turns(name, list(_WAYS), runs, warm_up=False):
                work = _Work(case.handlers, seconds, sleeps_s)
                _WAYS[way](address, topic, work)
                shares[way].append(work.share_of_ideal())
            found[name] = {way: round(median(shares[way]), 2) for way in _WAYS}
    return Grid("Share of the ideal rate", _COLUMNS, found)


def _fill(address: str, case: _Case, rows: list[Row], calls: int) -> str:
    topic = f"waiting-{uuid.uuid4().hex}"
    with Admin(address) as admin, BatchProducer(address) as producer:
        admin.create_topic(topic, partitions=case.partitions)
        for key, (value, _, headers) in zip(case.keys(calls), cycle(rows)):
            producer.send(topic, value, b"%d" % key, headers)
    return topic
