"""`ringlog bench scale`: measure cost per record at ten times the records and the partitions.

Each run has a new broker and a new client process, so that their peak memory belongs to that run.
The client repeats a sample of real records and keeps no `Delivery`.
"""

import multiprocessing
import os
import signal
from collections.abc import Sequence
from contextlib import closing
from itertools import cycle, islice
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import msgspec

from ringlog.tools.bench.baseline_process import serving
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.comparison import in_turns
from ringlog.tools.bench.peers import records as samples
from ringlog.tools.bench.peers.driver import TIMEOUT_S, Cost, Meter, median_cost
from ringlog.tools.bench.peers.ringlog_driver import RinglogDriver
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.scenarios.produce import TOPIC
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

FACTOR = 10
SAMPLE_RECORDS = 5000


class ScaleFigures(msgspec.Struct):
    """The results for one size: median times and the highest memory use of all runs."""

    records: int
    partitions: int
    produce_us: dict[str, float]
    """The fields of `Cost`: elapsed time and CPU time per record."""
    consume_us: dict[str, float]
    client_peak_rss_bytes: int
    broker_peak_rss_bytes: int


class _Run(NamedTuple):
    produce: Cost
    consume: Cost
    client_bytes: int
    broker_bytes: int


def measure(folder: Path | None, *, records: int, partitions: int, runs: int) -> list[ScaleFigures]:
    """Measure the given size, then ten times its records, then ten times its partitions."""
    sizes = [(records, partitions), (FACTOR * records, partitions), (records, FACTOR * partitions)]
    found: dict[tuple[int, int], list[_Run]] = {size: [] for size in sizes}
    for _, size in in_turns("three sizes", sizes, runs, warm_up=False):
        found[size].append(_run(folder, *size))
    return [_summary(*size, results) for size, results in found.items()]


def _summary(records: int, partitions: int, runs: Sequence[_Run]) -> ScaleFigures:
    return ScaleFigures(
        records,
        partitions,
        median_cost([run.produce for run in runs])._asdict(),
        median_cost([run.consume for run in runs])._asdict(),
        max(run.client_bytes for run in runs),
        max(run.broker_bytes for run in runs),
    )


def _run(folder: Path | None, records: int, partitions: int) -> _Run:
    ours, theirs = multiprocessing.Pipe(duplex=False)
    with (
        ours,
        theirs,
        working_directory(folder, 100 * records) as workdir,
        running_process(BrokerProcess(workdir)) as broker,
        serving(
            _client, (broker.address, broker.pid, records, partitions, theirs), name="the client"
        ),
    ):
        theirs.close()  # so that `recv` fails if the client exits
        return _Run(*ours.recv())


def _client(address: str, pid: int, records: int, partitions: int, results: Connection) -> None:
    rows, meter = samples.real(SAMPLE_RECORDS), Meter(pid)
    with closing(RinglogDriver(address)) as driver:
        driver.create_topic(TOPIC, partitions)
        for partition in range(partitions):  # opens each partition before the clock starts
            driver.producer.send(TOPIC, b"", partition=partition)
        driver.producer.flush(TIMEOUT_S)
        send = driver.producer.send
        with meter.measuring(records):
            for value, key, headers in islice(cycle(rows), records):
                send(TOPIC, value, key, headers)
            driver.producer.flush(TIMEOUT_S)
        driver.consume(TOPIC, records + partitions, meter)
    results.send((*meter.costs, peak_rss_bytes(os.getpid()), peak_rss_bytes(pid)))
    signal.pause()  # an exit would count as a failure
