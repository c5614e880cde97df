"""`ringlog bench start`: how soon a broker serves again that holds much, after a stop and a kill.

Owns the method: one broker is filled through the wire, every partition alike; then it is ended in
order and started, and killed and started, in turns. A start lasts from the new process to the
moment it announces that it serves; each partition has got a record more before its end. With
`cold` the data is dropped from the page cache before each start, as after a power cut. There is no
raw side: the yardstick is a clock.
"""

import logging
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from ringlog.client import Admin, BatchProducer, Delivery
from ringlog.tools.bench.cluster_processes import needed
from ringlog.tools.bench.process_usage import open_files_of, usage_of
from ringlog.tools.bench.produce import TOPIC, check_stored
from ringlog.tools.bench.replay import forget
from ringlog.tools.bench.stats import Spread, spread
from ringlog.tools.bench.workdir import folder_with_room
from ringlog.tools.launch.broker_process import BrokerProcess

_log = logging.getLogger(__name__)

LONGEST_MS = 600_000
"""Longest time one step may take."""

RUN_OF_RECORDS = 1000
"""Records for one partition before the next has its turn."""


class StartFigures(msgspec.Struct):
    """Seconds, but for sizes."""

    partitions: int
    data_bytes: int
    """Of all segments, when filled."""
    value_bytes: int
    runs: int
    cold: bool
    made_s: float
    """The topic is created."""
    filled_s: float
    stopped: Spread
    """From SIGTERM to the end of the process."""
    after_stop: Spread
    after_kill: Spread
    after_stop_cpu: Spread
    """Processor time of the same starts, which other load on the machine does not lengthen."""
    after_kill_cpu: Spread
    filled_rss_bytes: int
    """Resident memory of the broker that was filled."""
    filled_files: int
    """Its open descriptors, sockets among them."""
    started_rss_bytes: int
    """That of the last one, as soon as it served."""


class _Restart(NamedTuple):
    ended_s: float
    started_s: float
    started_cpu_s: float


class _Filled:
    """One broker with much in it, which ends and starts again."""

    def __init__(self, folder: Path, partitions: int, *, cold: bool) -> None:
        settings = {
            "RINGLOG_MAX_PARTITIONS": str(partitions + 16),
            "RINGLOG_STOP_TIMEOUT_MS": str(LONGEST_MS),
        }
        self.broker = BrokerProcess(folder, settings=settings)
        self.broker.start(LONGEST_MS / 1000)
        self._partitions = partitions
        self._cold = cold

    def create(self) -> None:
        with Admin(self.broker.address, request_timeout_ms=LONGEST_MS) as admin:
            admin.create_topic(TOPIC, self._partitions)

    def send(self, records: int, value: bytes) -> None:
        """Send so many records to each partition, in runs, and wait until they are flushed."""
        ends: dict[int, list[Delivery]] = {}  # the first and the last of each partition
        with BatchProducer(
            self.broker.address, delivery_timeout_ms=LONGEST_MS, max_block_ms=LONGEST_MS
        ) as producer:
            for begin in range(0, records, RUN_OF_RECORDS):
                for partition in range(self._partitions):
                    for _ in range(min(RUN_OF_RECORDS, records - begin)):
                        last = producer.send(TOPIC, value, partition=partition)
                        ends.setdefault(partition, [last, last])[1] = last
            producer.flush(LONGEST_MS / 1000)
            for first, last in ends.values():
                check_stored(first.result(0), last.result(0), records)

    def restart(self, end: Callable[[], None]) -> "_Restart":
        with needed(self.broker):
            self.send(1, b"x")
        ended_s = _seconds(end)
        if self._cold:
            forget(path for path in self.broker.data.rglob("*") if path.is_file())
        began_s = time.monotonic()
        self.broker.start(LONGEST_MS / 1000)
        return _Restart(ended_s, time.monotonic() - began_s, usage_of(self.broker.pid).cpu_s)


def measure(
    folder: Path | None,
    *,
    partitions: int,
    megabytes: int,
    value_bytes: int,
    runs: int,
    cold: bool,
) -> StartFigures:
    """Fill a broker with `megabytes` (of 1,000,000 bytes), then end and start it in turns.

    Raises RinglogError: there is no room for it; nothing was written.
    """
    value = os.urandom(value_bytes)
    records = max(1, megabytes * 1_000_000 // (value_bytes * partitions))
    with folder_with_room(folder, records * partitions * value_bytes) as place:
        filled = _Filled(place, partitions, cold=cold)
        broker = filled.broker
        try:
            with needed(broker):
                _log.info("creating %s partitions", f"{partitions:,}")
                made_s = _seconds(filled.create)
                _log.info("sending %s records to each", f"{records:,}")
                filled_s = _seconds(lambda: filled.send(records, value))
                filled_rss_bytes = usage_of(broker.pid).rss_bytes
                filled_files = open_files_of(broker.pid)
            data_bytes = sum(path.stat().st_size for path in broker.data.glob("*/*.log"))
            stops, kills = [], []
            for number in range(runs):
                _log.info("ending and starting it, run %d of %d", number + 1, runs)
                stops.append(filled.restart(lambda: broker.stop(LONGEST_MS / 1000)))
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
