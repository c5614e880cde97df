"""`ringlog bench workers`: the CPU time that `ringlog worker` takes for each kind of function.

A run is a whole process that reads six partitions of JSON orders to their end, in a new group. The
same command then runs on an empty topic, and a figure is the median of those pairs' differences.
Imports are left out, because their time varies by more than a quick function's records take.
"""

import dataclasses
import os
import random
import statistics
import subprocess
import sys
import uuid
from pathlib import Path
from typing import NamedTuple

from ringlog.client import Admin, BatchProducer, RinglogError
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import in_turns
from ringlog.tools.bench.jobs import worker_functions
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.scenarios.reads import PARTITIONS, RECORD_BYTES, random_order
from ringlog.tools.bench.workdir import working_directory

_FULL, _EMPTY, _OUTPUT = "orders", "empty", "results"
WORKERS = {
    "dicts": "plain",
    "dataclasses": "typed",
    "batches of dataclasses": "typed_batch --batch 500",
    "a stage on dicts": f"stage --output {_OUTPUT}",
    "a stage on dataclasses": f"typed_stage --output {_OUTPUT}",
    "a stage that yields each item": f"split_stage --output {_OUTPUT}",
    f"a stage where 1 in {worker_functions.BAD_EVERY} fails": f"buggy_stage --output {_OUTPUT}",
    "idempotent, in memory": "once",
    "idempotent batches, in memory": "once_batch --batch 500",
}
"""The function and the options of each row."""

_PROGRAM = f"""
import sys, time
import ringlog.tools.cli.worker.command, {worker_functions.__name__}
from ringlog.tools.cli import main
print(time.process_time(), flush=True)
sys.exit(main())
"""


class _Cpu(NamedTuple):
    whole_s: float
    after_imports_s: float


def measure(folder: Path | None, *, records: int, runs: int) -> Grid:
    """Return the worker's CPU time for a record, with a row for each of `WORKERS`."""
    rng = random.Random(0)  # noqa: S311 not for cryptography
    times_s: dict[str, list[tuple[_Cpu, _Cpu]]] = {name: [] for name in WORKERS}
    with (
        working_directory(folder, (1 + 4 * runs) * records * RECORD_BYTES) as workdir,
        running_broker(workdir) as address,
    ):
        with Admin(address) as admin, BatchProducer(address, value_serializer="json") as producer:
            for topic in (_FULL, _EMPTY, _OUTPUT):
                admin.create_topic(topic, partitions=PARTITIONS)
            for number in range(records):
                order = random_order(rng, number)
                producer.send(_FULL, dataclasses.asdict(order), order.customer)
        for _, name in in_turns("workers", list(WORKERS), runs, warm_up=False):
            times_s[name].append((_run(address, name, _FULL), _run(address, name, _EMPTY)))
    rows = {}
    for name, pairs in times_s.items():
        # The start costs as much as the records, and a machine's speed drifts. So a difference is
        # only meaningful between two runs that follow each other.
        work_s = statistics.median(
            full.after_imports_s - empty.after_imports_s for full, empty in pairs
        )
        start_s = min(empty.whole_s for _, empty in pairs)
        rows[name] = {"cpu_us": work_s * 1e6 / records, "start_ms": start_s * 1e3}
    columns = {"cpu_us": "µs for a record", "start_ms": "ms to start and stop"}
    return Grid(f"A worker's CPU time on {records:,} JSON orders", columns, rows)


def worker_environment(address: str) -> dict[str, str]:
    """Leave out the user's variables, which may name another cluster or change a setting."""
    environment = {key: text for key, text in os.environ.items() if not key.startswith("RINGLOG_")}
    return {**environment, "RINGLOG_BOOTSTRAP_SERVERS": address}


def _run(address: str, name: str, topic: str) -> _Cpu:
    """Run one worker to the end of a topic, and return its CPU time."""
    function, *options = WORKERS[name].split()
    command = [sys.executable, "-c", _PROGRAM, "worker", f"{worker_functions.__name__}:{function}"]
    command += ["--topic", topic, "--group", uuid.uuid4().hex, "--until-end", *options]
    environment = worker_environment(address)
    before = os.times()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    after = os.times()
    if done.returncode:
        raise RinglogError(f"the worker for {name} has failed: {done.stderr[-500:]}")
    user_s = after.children_user - before.children_user
    whole_s = user_s + after.children_system - before.children_system
    return _Cpu(whole_s, whole_s - float(done.stdout.splitlines()[0]))
