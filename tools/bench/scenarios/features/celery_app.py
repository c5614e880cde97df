"""The application that `ringlog bench celery` and `ringlog bench lone-records` run."""

from pathlib import Path

from celery import Celery

import ringlog.celery  # noqa: F401 registers the transport
from ringlog.tools.bench.jobs.worker_functions import note_delay

app = Celery("bench")


def work(path: str, line: str) -> None:
    """Add one byte to a file."""
    with Path(path).open("a") as file:
        file.write("." if line else "?")


app.task(name="work", ignore_result=True, acks_late=True)(work)
app.task(name="note_delay", ignore_result=True, acks_late=True)(note_delay)
