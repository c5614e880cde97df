"""`ringlog bench handlers`: compare the ways in which a group's member can process records.

Each run reads the same six partitions in a new group, and adds up the lengths of the values. It is
timed from the assignment until the consumer has stored its acks and closed.
"""

import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

from ringlog.client import Admin, BatchProducer, Consumer, Record, RinglogError
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.records import real, total_value_bytes
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S, TOPIC
from ringlog.tools.bench.workdir import working_directory

PARTITIONS = 6


class _Work:
    """The handlers of one run."""

    def __init__(self, records: int) -> None:
        self.left = records
        self.value_bytes = 0
        self.finished: Future[None] = Future()
        self._lock = threading.Lock()

    def one(self, record: Record[Any]) -> None:
        self.value_bytes += len(record.value)
        self.left -= 1
        if not self.left:
            self.finished.set_result(None)

    def one_of_many(self, record: Record[Any]) -> None:
        with self._lock:
            self.one(record)

    def many(self, records: list[Record[Any]]) -> None:
        self.value_bytes += sum([len(record.value) for record in records])
        self.left -= len(records)
        if not self.left:
            self.finished.set_result(None)


def _poll(consumer: Consumer, work: _Work) -> None:
    while work.left and (records := consumer.poll(FLUSH_TIMEOUT_S)):
        for record in records:
            consumer.ack(record)
        work.many(records)


_WAYS: dict[str, Callable[[Consumer, _Work], None]] = {
    "run": lambda consumer, work: consumer.run(work.one),
    "run, 8 threads": lambda consumer, work: consumer.run(work.one_of_many, 8),
    "run_batches": lambda consumer, work: consumer.run_batches(work.many),
    "poll and ack": _poll,
}


def measure(
    folder: Path | None, *, records: int, logs: Path | None, runs: int
) -> dict[str, Comparison]:
    """Return one comparison, named "handlers"."""
    rows = real(records, logs)
    value_bytes = total_value_bytes(rows)
    with working_directory(folder, 4 * value_bytes) as workdir, running_broker(workdir) as address:
        with Admin(address) as admin, BatchProducer(address) as producer:
            admin.create_topic(TOPIC, partitions=PARTITIONS)
            for value, key, headers in rows:
                producer.send(TOPIC, value, key, headers)
        sides = [Side(name, partial(_rate, name, address, records, value_bytes)) for name in _WAYS]
        title = "log lines with a key and a header, in a group"
        size = value_bytes // records
        return {"handlers": compare(title, sides, runs=runs, records=records, value_bytes=size)}


def _rate(way: str, address: str, records: int, value_bytes: int) -> float:
    work = _Work(records)
    assigned_s: list[float] = []
    with (
        ThreadPoolExecutor(1) as pool,
        Consumer(group_id=uuid.uuid4().hex, bootstrap_servers=address) as consumer,
    ):
        consumer.subscribe([TOPIC], on_assign=lambda _: assigned_s.append(time.perf_counter()))
        running = pool.submit(_WAYS[way], consumer, work)
        wait([running, work.finished], return_when="FIRST_COMPLETED")
    running.result()
    if work.value_bytes != value_bytes:
        raise RinglogError(f"{way} received {work.value_bytes} of {value_bytes} bytes")
    return records / (time.perf_counter() - assigned_s[0])
