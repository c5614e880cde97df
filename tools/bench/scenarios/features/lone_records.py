"""`ringlog bench lone-records`: how soon an idle worker starts a record, beside Celery on Redis.

Each worker is one process with eight threads, and acks after the call. Each has a broker of its
own that flushes every write. The delay runs from the start of a confirmed send to the call.
"""

import statistics
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import in_turns
from ringlog.tools.bench.jobs import worker_functions
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.brokers import redis_server
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.process_usage import usage_of
from ringlog.tools.bench.scenarios.features.celery_tasks import APP
from ringlog.tools.bench.stats import percentile
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.peer_servers import Server
from ringlog.tools.launch.ports import free_port

GAP_S = 0.02
_TOPIC = "tasks"
_COLUMNS = {"median_ms": "median delay, ms", "p90_ms": "90 %, ms", "cpu_ms": "worker's CPU, ms"}


class _Worker(NamedTuple):
    name: str
    pid: int
    send: Callable[[worker_functions.Json], object]


def measure(folder: Path | None, *, records: int, runs: int) -> Grid:
    """Let the workers take turns, with `records` sends in each turn."""
    with working_directory(folder, 20_000 * records * runs) as workdir, ExitStack() as stack:
        workers = [_ringlog(stack, workdir, mode) for mode in ("shared", "ordered")]
        workers.append(_celery(stack, workdir))
        delays_ms: dict[str, list[float]] = {worker.name: [] for worker in workers}
        cpu_s = dict.fromkeys(delays_ms, 0.0)
        for is_measured, worker in in_turns("lone records", workers, runs):
            before_s = usage_of(worker.pid).cpu_s
            found_ms = _run(worker, workdir.absolute() / "delays", records)
            if is_measured:
                delays_ms[worker.name] += found_ms
                cpu_s[worker.name] += usage_of(worker.pid).cpu_s - before_s
    rows = {
        name: {
            "median_ms": statistics.median(found_ms),
            "p90_ms": percentile(found_ms, 0.9),
            "cpu_ms": cpu_s[name] * 1e3 / len(found_ms),
        }
        for name, found_ms in delays_ms.items()
    }
    return Grid(f"{records * runs:,} records, {GAP_S * 1e3:.0f} ms apart", _COLUMNS, rows)


def _ringlog(stack: ExitStack, workdir: Path, mode: str) -> _Worker:
    (folder := workdir / mode).mkdir()
    address = stack.enter_context(running_broker(folder))
    with Admin(address) as admin:
        admin.create_topic(_TOPIC, partitions=4)
    words = ["ringlog", "worker", f"{worker_functions.__name__}:note_delay", "-b", address]
    pid = _start(stack, workdir, [*words, "--mode", mode, "--topic", _TOPIC, "--group", "workers"])
    producer = stack.enter_context(BatchProducer(address, value_serializer="json"))
    send = partial(producer.send_and_wait, _TOPIC, timeout=TIMEOUT_S)
    return _Worker(f"ringlog worker, {mode}", pid, send)


def _celery(stack: ExitStack, workdir: Path) -> _Worker:
    from celery import Celery

    url = f"redis://{stack.enter_context(redis_server(workdir)).address}"
    options = "--pool threads --without-gossip --without-mingle --without-heartbeat"
    pid = _start(stack, workdir, ["celery", "-A", APP, "-b", url, "worker", *options.split()])
    app = stack.enter_context(Celery(broker=url, set_as_current=False))
    return _Worker(
        "Celery on Redis", pid, lambda task: app.send_task("note_delay", [task], ignore_result=True)
    )


def _start(stack: ExitStack, workdir: Path, command: list[str]) -> int:
    words = (sys.executable, "-m", *command, "--concurrency", "8")
    return stack.enter_context(Server(workdir, words, free_port(), is_ready=lambda: True)).pid


def _run(worker: _Worker, path: Path, records: int) -> list[float]:
    """Send the records one by one, and return the delay of each."""
    path.write_bytes(b"")
    for _ in range(records):
        worker.send({"path": str(path), "sent_s": time.monotonic()})
        time.sleep(GAP_S)
    until_s = time.monotonic() + TIMEOUT_S
    while len(lines := path.read_text().splitlines()) < records:
        if time.monotonic() > until_s:
            raise invalid(f"{worker.name} has run only {len(lines):,} of {records:,} records")
        time.sleep(GAP_S)
    return [float(line) for line in lines]
