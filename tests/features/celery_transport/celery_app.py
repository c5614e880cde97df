"""The Celery application of the Celery tests. Each task notes its runs in a file."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery
from celery.signals import task_received, worker_init, worker_process_shutdown, worker_ready
from celery.worker import state

import ringlog.celery  # noqa: F401 registers the transport
from ringlog.client import Admin, BatchProducer


def make_app(url, folder, **options):
    app = Celery("shop", broker=url, backend="rpc://", broker_transport_options=options)

    def note(name):
        with open(f"{folder}/{name}", "a") as file:  # noqa: PTH123 a plain path
            file.write(f"{time.time()}\n")

    @app.task(name="add", shared=False)
    def add(a, b):
        return a + b

    @app.task(name="mark", shared=False)
    def mark(name):
        note(name)

    @app.task(name="crash", shared=False)
    def crash(name):
        note(name)
        os._exit(1)

    def slow(name, until_file):
        note(name)
        while not os.path.exists(until_file):  # noqa: PTH110 a plain path
            time.sleep(0.05)
        return name

    app.task(name="slow", acks_late=True, shared=False)(slow)
    app.task(name="slow_once", shared=False)(slow)

    @app.task(name="flaky", bind=True, shared=False)
    def flaky(task):
        if task.request.retries < 2:
            raise task.retry(countdown=0.2)
        return task.request.retries

    return app


if "SHOP_URL" in os.environ:
    home = Path(os.environ["SHOP_FOLDER"])
    app = make_app(os.environ["SHOP_URL"], home, **json.loads(os.environ["SHOP_OPTIONS"]))

    if "SHOP_HAS_CLIENTS" in os.environ:

        @worker_init.connect
        def open_clients(**_):
            """Leave a record unsent, and a client open that nothing closes at exit."""
            app.admin = Admin(os.environ["SHOP_HAS_CLIENTS"])
            app.admin.list_topics()
            app.audit = BatchProducer(os.environ["SHOP_HAS_CLIENTS"], linger_ms=60_000)
            app.audit.send("audit", "started")

    if "SHOP_STOPS_AT_FIRST_TASK" in os.environ:

        @worker_ready.connect
        def stop_at_first_task(sender, **_):
            """Get SIGTERM after sending a task to a child, and before reading its answer."""
            maybe_shutdown = state.maybe_shutdown

            def between_turns_of_the_event_loop():
                if any(job._write_to for job in sender.pool._pool._cache.values()):
                    state.maybe_shutdown = maybe_shutdown
                    signal.raise_signal(signal.SIGTERM)
                maybe_shutdown()

            state.maybe_shutdown = between_turns_of_the_event_loop

    if "SHOP_CHILDREN_LINGER" in os.environ:

        @worker_process_shutdown.connect
        def linger(**_):
            (home / "leaving").touch()
            while not (home / "may-leave").exists():
                time.sleep(0.05)

    @worker_ready.connect
    def note_ready(sender, **_):
        with (home / f"ready-{sender.hostname}").open("a") as file:
            file.write(f"{time.time()}\n")

    @task_received.connect
    def note_received(request, **_):
        (home / f"received-{request.id}").touch()
