"""`ringlog bench celery`: compare Celery's tasks per second on ringlog and on a flushing Redis.

One thread publishes short tasks with `acks_late`, while a prefork worker with two processes and the
default prefetch runs them. A run ends when the last task has run.
"""

import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.brokers import redis_server
from ringlog.tools.bench.peers.driver import TIMEOUT_S, invalid
from ringlog.tools.bench.peers.records import Row, total_value_bytes
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.peer_servers import Server
from ringlog.tools.launch.ports import free_port

APP = "ringlog.tools.bench.scenarios.features.celery_app"


def measure(folder: Path | None, *, rows: list[Row], runs: int) -> Comparison:
    """Let the two brokers take turns."""
    from celery import Celery

    import ringlog.celery  # noqa: F401 registers the transport

    with working_directory(folder, 10_000 * len(rows) * runs) as workdir, ExitStack() as stack:
        redis = stack.enter_context(redis_server(workdir))
        urls = {
            "ringlog": f"ringlog://{stack.enter_context(running_broker(workdir))}",
            "Redis, appendfsync always": f"redis://{redis.address}",
        }
        sides, done = [], workdir.absolute() / "done"
        for name, url in urls.items():
            words = (sys.executable, "-m", "celery", "-A", APP, "-b", url, "worker", "-c", "2")
            stack.enter_context(Server(workdir, words, free_port(), is_ready=lambda: True))
            app = stack.enter_context(Celery(broker=url, set_as_current=False))
            sides.append(Side(name, partial(_run, app, rows, done)))
        value_bytes = total_value_bytes(rows) // len(rows)
        return compare("tasks", sides, runs=runs, records=len(rows), value_bytes=value_bytes)


def _run(app: Any, rows: list[Row], done: Path) -> float:  # noqa: ANN401 Celery has no annotations
    done.write_bytes(b"")
    began_s = time.monotonic()
    for value, _, _ in rows:
        app.send_task("work", (str(done), value.decode(errors="replace")), ignore_result=True)
    while (count := done.stat().st_size) < len(rows):
        if time.monotonic() > began_s + TIMEOUT_S:
            raise invalid(f"only {count:,} of {len(rows):,} tasks ran")
        time.sleep(0.005)
    return len(rows) / (time.monotonic() - began_s)
