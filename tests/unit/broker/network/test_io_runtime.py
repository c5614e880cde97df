"""Tests that the I/O runtime calls back on the reactor thread."""

import threading
from unittest import mock

from ringlog.broker.network.io_runtime import IoRuntime
from ringlog.broker.runtime.synced_writer import SyncedWriter
from ringlog.broker.runtime.workers import Workers
from tests.unit.broker.socket_bench import socket_bench


def test_job_runs_on_a_worker_and_calls_back_on_the_reactor() -> None:
    with socket_bench() as bench:
        workers = Workers(bench.reactor.post, threads=1)
        bench.stack.callback(workers.close)
        runtime = IoRuntime(bench.reactor, workers, SyncedWriter(bench.reactor.post), mock.Mock())
        posted, done = mock.Mock(), mock.Mock()
        runtime.post(posted)
        runtime.run(threading.current_thread, done)
        assert (posted.called, done.called) == (False, False)
        bench.until(lambda: posted.called and done.called)
        worker, error = done.call_args.args
        assert (worker.name.startswith("ringlog-worker"), error) == (True, None)
