"""The Celery application of `test_celery.py`. Each task notes its runs in a file."""

import os
import time

from celery import Celery

import ringlog.celery  # noqa: F401 registers the transport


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

    @app.task(name="slow", acks_late=True, shared=False)
    def slow(name, until_file):
        note(name)
        while not os.path.exists(until_file):  # noqa: PTH110 a plain path
            time.sleep(0.05)
        return name

    @app.task(name="flaky", bind=True, shared=False)
    def flaky(task):
        if task.request.retries < 2:
            raise task.retry(countdown=0.2)
        return task.request.retries

    return app


if "SHOP_URL" in os.environ:
    app = make_app(os.environ["SHOP_URL"], os.environ["SHOP_FOLDER"])
