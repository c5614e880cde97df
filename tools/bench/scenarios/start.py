"""`ringlog bench start`: measure how fast a broker with a lot of data restarts.

A producer fills all partitions of one broker equally. The broker is then restarted alternately
after a clean stop and after `kill -9`, with one more record written to each partition beforehand.
Start-up time runs from spawning the process until the broker reports that it is ready. The write
that follows a start is timed too, because each partition then begins a new term.

With `cold`, the data is evicted from the page cache before each start, as after a power failure.
There is no baseline program.
"""

import logging
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from ringlog.client import Admin, BatchProducer, Delivery
from ringlog.tools.bench.cluster_processes import broker_of, watched_broker
from ringlog.tools.bench.process_usage import open_files_of, usage_of
from ringlog.tools.bench.scenarios.produce import TOPIC, check_stored
from ringlog.tools.bench.scenarios.replay import evict_from_page_cache
from ringlog.tools.bench.stats import Spread, spread
from ringlog.tools.bench.workdir import working_directory

_log = logging.getLogger(__name__)

STEP_TIMEOUT_MS = 600_000
"""Timeout of each step of the benchmark."""

RECORDS_PER_PARTITION = 1000
"""Number of consecutive records sent to one partition before moving on to the next."""


class StartFigures(msgspec.Struct):
    """The results of the start-up benchmark. Times are in seconds."""

    partitions: int
    data_bytes: int
    """Total size of the segment files after filling."""
    value_bytes: int
    runs: int
    cold: bool
    made_s: float
    """Time taken to create the topic."""
    filled_s: float
    stopped: Spread
    """Time from SIGTERM until the process exited."""
    after_stop: Spread
    after_kill: Spread
    after_stop_cpu: Spread
    """CPU time of the starts after a clean stop. Other load on the machine barely affects it."""
    after_kill_cpu: Spread
    first_write: Spread
    """Time to store one record in every partition, after a clean stop and a start."""
    filled_rss_bytes: int
    """The broker's resident memory after filling."""
    filled_files: int
    """The broker's open file descriptors after filling, including sockets."""
    started_rss_bytes: int
    """The broker's resident memory right after the last restart."""


class _Restart(NamedTuple):
    written_s: float
    """Time of the write before this restart, which is the first one after the previous restart."""
    ended_s: float
    started_s: float
    started_cpu_s: float


class _FilledBroker:
    """The broker process that the benchmark fills and restarts."""

    def __init__(self, folder: Path, partitions: int, *, cold: bool, program: Path | None) -> None:
        settings = {
            "RINGLOG_MAX_PARTITIONS": str(partitions + 16),
            "RINGLOG_STOP_TIMEOUT_MS": str(STEP_TIMEOUT_MS),
        }
        self.broker = broker_of(program, folder, settings)
        self.broker.start(STEP_TIMEOUT_MS / 1000)
        self._partitions = partitions
        self._cold = cold

    def create(self) -> None:
        with Admin(self.broker.address, request_timeout_ms=STEP_TIMEOUT_MS) as admin:
            admin.create_topic(TOPIC, self._partitions)

    def send(self, records: int, value: bytes) -> None:
        """Send `records` records to each partition and wait until they are flushed."""
        ends: dict[int, list[Delivery]] = {}  # first and last delivery, by partition
        with BatchProducer(
            self.broker.address, delivery_timeout_ms=STEP_TIMEOUT_MS, max_block_ms=STEP_TIMEOUT_MS
        ) as producer:
            for begin in range(0, records, RECORDS_PER_PARTITION):
                for partition in range(self._partitions):
                    for _ in range(min(RECORDS_PER_PARTITION, records - begin)):
                        last = producer.send(TOPIC, value, partition=partition)
                        ends.setdefault(partition, [last, last])[1] = last
            producer.flush(STEP_TIMEOUT_MS / 1000)
            for first, last in ends.values():
                check_stored(first.result(0), last.result(0), records)

    def restart(self, end: Callable[[], None]) -> _Restart:
        with watched_broker(self.broker):
            written_s = _seconds(lambda: self.send(1, b"x"))
        ended_s = _seconds(end)
        if self._cold:
            evict_from_page_cache(path for path in self.broker.data.rglob("*") if path.is_file())
        began_s = time.monotonic()
        self.broker.start(STEP_TIMEOUT_MS / 1000)
        started_s = time.monotonic() - began_s
        return _Restart(written_s, ended_s, started_s, usage_of(self.broker.pid).cpu_s)


def measure(
    folder: Path | None,
    *,
    partitions: int,
    megabytes: int,
    value_bytes: int,
    runs: int,
    cold: bool,
    program: Path | None = None,
) -> StartFigures:
    """Fill a broker with `megabytes` (of 1,000,000 bytes) and time its restarts.

    Raises:
        RinglogError: The disk has too little free space. Nothing was written.
    """
    value = os.urandom(value_bytes)
    records = max(1, megabytes * 1_000_000 // (value_bytes * partitions))
    with working_directory(folder, records * partitions * value_bytes) as workdir:
        filled = _FilledBroker(workdir, partitions, cold=cold, program=program)
        broker = filled.broker
        try:
            with watched_broker(broker):
                _log.info("creating %s partitions", f"{partitions:,}")
                made_s = _seconds(filled.create)
                _log.info("sending %s records to each partition", f"{records:,}")
                filled_s = _seconds(lambda: filled.send(records, value))
                filled_rss_bytes = usage_of(broker.pid).rss_bytes
                filled_files = open_files_of(broker.pid)
            data_bytes = sum(path.stat().st_size for path in broker.data.glob("*/*.log"))
            stops, kills = [], []
            for number in range(runs):
                _log.info("restarting the broker, run %d of %d", number + 1, runs)
                stops.append(filled.restart(lambda: broker.stop(STEP_TIMEOUT_MS / 1000)))
                kills.append(filled.restart(broker.kill))
            return StartFigures(
                partitions=partitions,
                data_bytes=data_bytes,
                value_bytes=value_bytes,
                runs=runs,
                cold=cold,
                made_s=made_s,
                filled_s=filled_s,
                stopped=spread([row.ended_s for row in stops]),
                after_stop=spread([row.started_s for row in stops]),
                after_kill=spread([row.started_s for row in kills]),
                after_stop_cpu=spread([row.started_cpu_s for row in stops]),
                after_kill_cpu=spread([row.started_cpu_s for row in kills]),
                first_write=spread([row.written_s for row in kills]),
                filled_rss_bytes=filled_rss_bytes,
                filled_files=filled_files,
                started_rss_bytes=usage_of(broker.pid).rss_bytes,
            )
        finally:
            broker.kill()
            _log.info("removing the data")


def _seconds(call: Callable[[], None]) -> float:
    began_s = time.monotonic()
    call()
    return time.monotonic() - began_s
