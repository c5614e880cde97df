"""`ringlog bench pools`: what a job of a work queue costs, in a small and in a large pool.

The jobs wait in one partition, in large batches, and half of each one compresses. Each worker has
the same number of jobs in both pools. The broker is measured from when all workers have joined.
"""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Literal

from ringlog.client import Admin, BatchProducer, Consumer, Record
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.process_usage import read_bytes_of, usage_of
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

POOLS = (1, 32)
COMPRESSIONS: tuple[Literal["lz4"] | None, ...] = (None, "lz4")
JOB_BYTES = 2_000
JOB_MS = 20
_COLUMNS = {
    "downloaded_bytes": "Bytes downloaded",
    "read_bytes": "Bytes read by the broker",
    "broker_cpu_us": "Broker CPU, µs",
}


def measure(folder: Path | None, *, records: int) -> Grid:
    """Run each pool with and without lz4. `records` is the number of jobs for each worker."""
    rows = {}
    with (
        working_directory(folder, 4 * JOB_BYTES * records * sum(POOLS)) as workdir,
        running_process(BrokerProcess(workdir)) as broker,
    ):
        for compression in COMPRESSIONS:
            for workers in POOLS:
                topic = f"jobs-{workers}-{compression}"
                _fill(broker.address, topic, workers * records, compression)
                name = f"{workers} worker{'s' * (workers > 1)}, {compression or 'uncompressed'}"
                rows[name] = _drain(broker, topic, workers, workers * records)
    return Grid(f"For a job of {JOB_BYTES:,} bytes and {JOB_MS} ms", _COLUMNS, rows)


def _fill(address: str, topic: str, jobs: int, compression: Literal["lz4"] | None) -> None:
    with Admin(address) as admin:
        admin.create_topic(topic, partitions=1)
    with BatchProducer(address, compression=compression) as producer:
        for _ in range(jobs):
            producer.send(topic, os.urandom(JOB_BYTES // 2).ljust(JOB_BYTES))


def _drain(broker: BrokerProcess, topic: str, workers: int, jobs: int) -> dict[str, float]:
    done: set[int] = set()
    is_finished = threading.Event()

    def handle(record: Record[Any]) -> None:
        time.sleep(JOB_MS / 1000)
        done.add(record.offset)
        if len(done) == jobs:
            is_finished.set()

    with ThreadPoolExecutor(workers) as threads, ExitStack() as stack:
        pool = [
            stack.enter_context(
                Consumer(
                    topic, group_id=topic, group_mode="shared", bootstrap_servers=broker.address
                )
            )
            for _ in range(workers)
        ]
        _await_members(broker.address, topic, workers)
        cpu_s = usage_of(broker.pid).cpu_s
        read_bytes = read_bytes_of(broker.pid)
        running = [threads.submit(consumer.run, handle) for consumer in pool]
        is_finished.wait(TIMEOUT_S + jobs / workers * JOB_MS / 1000)
        totals = {
            "broker_cpu_us": 1e6 * (usage_of(broker.pid).cpu_s - cpu_s),
            "read_bytes": read_bytes_of(broker.pid) - read_bytes,
            "downloaded_bytes": sum(consumer.metrics().bytes_fetched for consumer in pool),
        }
    if len(done) < jobs:
        errors = {repr(one.exception()) for one in running if one.exception()}
        raise invalid("; ".join([f"only {len(done):,} of {jobs:,} jobs ran", *errors]))
    return {name: total / jobs for name, total in totals.items()}


def _await_members(address: str, group_id: str, count: int) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    with Admin(address) as admin:
        while (group_id, count) not in [(one.group_id, one.members) for one in admin.list_groups()]:
            if time.monotonic() > deadline_s:
                raise invalid(f"not all of the {count} workers joined their group")
            time.sleep(0.05)
