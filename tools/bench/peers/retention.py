"""The steady state: bulk ingest while retention deletes as much, and a second topic's sends.

The ingest alternates between a topic that keeps everything and one that is at its size limit.
Another process times single sends to a second topic meanwhile. The brokers run one after another,
so that none is slowed by another's deletions.
"""

import logging
import multiprocessing
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from ringlog.tools.bench.baseline_process import serving
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.brokers import RETENTION_CHECK_MS, Broker, Running
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.entrant import Entrant, entered
from ringlog.tools.bench.peers.records import Row, bare, total_value_bytes
from ringlog.tools.bench.stats import percentile, ratios

SEND_BYTES = 20_000
"""Too large for the journal, so these sends share the flush thread with the ingest."""
SEND_PAUSE_S = 0.005

_KEEPING = "bench-keeping"
_DELETING = "bench-deleting"
_SECOND = "bench-second"
_COLUMNS = {
    "records_per_s": "Ingest, records/s",
    "megabytes_per_s": "MB/s of values",
    "rate_ratio": "Ingest / without",
    "deleted_share": "Deleted / written",
    "p99_ms": "Second topic: p99, ms",
    "p99_ratio": "p99 / without",
    "slowest_ms": "Slowest send, ms",
}

_log = logging.getLogger(__name__)


class _Run(NamedTuple):
    records: int
    records_per_s: float
    sends_s: list[float]


def measure(
    folder: Path | None,
    brokers: Sequence[Broker],
    rows: list[Row],
    *,
    seconds: int,
    segment_bytes: int,
    runs: int,
    warm_up: int,
) -> Grid:
    """Return two rows for each broker. A run repeats `rows` until `seconds` have passed."""
    found: dict[str, dict[str, float]] = {}
    for broker in brokers:
        with entered(folder, [broker], rows, runs=runs, warm_up=warm_up) as (_, (entrant,)):
            _fill(entrant, segment_bytes)
            found |= _compare(entrant, seconds, runs)
    return Grid(f"Bulk ingest into {PARTITIONS} partitions, {runs} x {seconds} s", _COLUMNS, found)


def _fill(entrant: Entrant, segment_bytes: int) -> None:
    """Create the topics, and write until retention has begun."""
    driver: Any = entrant.driver  # ringlog's or Kafka's
    size = str(segment_bytes)
    driver.create_topic(_SECOND)
    driver.create_topic(_KEEPING, config={"segment.bytes": size})
    driver.create_topic(_DELETING, config={"segment.bytes": size, "retention.bytes": size})
    driver.produce(_KEEPING, entrant.rows, Meter())
    _log.info("filling %s until it deletes", entrant.broker.name)
    while not driver.count_deleted(_DELETING):
        driver.produce(_DELETING, entrant.rows, Meter())


def _compare(entrant: Entrant, seconds: int, runs: int) -> dict[str, dict[str, float]]:
    driver: Any = entrant.driver
    name = entrant.broker.name
    done: dict[str, list[_Run]] = {_KEEPING: [], _DELETING: []}
    with ExitStack() as stack:
        sender, theirs = map(stack.enter_context, multiprocessing.Pipe())
        stack.enter_context(serving(_send, (entrant.server, theirs), name=f"the sender to {name}"))
        _receive(sender)
        _settle()
        deleted_before = driver.count_deleted(_DELETING)
        for _ in range(runs):
            for topic, results in done.items():
                results.append(_run(entrant, topic, sender, seconds))
                _settle()
    deleted = driver.count_deleted(_DELETING) - deleted_before
    without = _figures(done[_KEEPING], entrant.rows)
    steady = _figures(done[_DELETING], entrant.rows)
    rates = {topic: [run.records_per_s for run in done[topic]] for topic in done}
    steady["rate_ratio"] = median(ratios(rates[_DELETING], rates[_KEEPING]))
    steady["p99_ratio"] = steady["p99_ms"] / without["p99_ms"]
    steady["deleted_share"] = deleted / sum(run.records for run in done[_DELETING])
    return {f"{name}: without retention": without, f"{name}: with retention": steady}


def _settle() -> None:
    """Let the last deletions and flushes end, which would otherwise slow the next run."""
    time.sleep(2 * RETENTION_CHECK_MS / 1000)
    os.sync()


def _run(entrant: Entrant, topic: str, sender: Connection, seconds: int) -> _Run:
    sender.send("begin")
    records = 0
    began_s = time.perf_counter()
    while (elapsed_s := time.perf_counter() - began_s) < seconds:
        entrant.driver.produce(topic, entrant.rows, Meter())
        records += len(entrant.rows)
    sender.send("end")
    return _Run(records, records / elapsed_s, _receive(sender))


def _figures(runs: list[_Run], rows: list[Row]) -> dict[str, float]:
    rate = median(run.records_per_s for run in runs)
    sends_s = [one for run in runs for one in run.sends_s]
    return {
        "records_per_s": rate,
        "megabytes_per_s": rate * total_value_bytes(rows) / len(rows) / 1e6,
        "p99_ms": 1000 * percentile(sends_s, 0.99),
        "slowest_ms": 1000 * max(sends_s),
    }


def _receive(sender: Connection) -> list[float]:
    if not sender.poll(TIMEOUT_S):
        raise invalid("a send to the second topic was not acknowledged")
    return list(sender.recv())


def _send(server: Running, parent: Connection) -> None:
    """Report a first few sends, and then those between each "begin" and "end"."""
    driver = server.connect(server.address)
    (row,) = bare(1, SEND_BYTES)

    def timed_send() -> float:
        began_s = time.perf_counter()
        driver.send_one(_SECOND, row)
        return time.perf_counter() - began_s

    parent.send([timed_send() for _ in range(10 * PARTITIONS)])
    while parent.recv() == "begin":
        sends_s = [timed_send()]
        while not parent.poll(SEND_PAUSE_S):
            sends_s.append(timed_send())
        parent.recv()
        parent.send(sends_s)
