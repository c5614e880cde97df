"""The application that `ringlog bench celery` runs. A task adds one byte to a file."""

from pathlib import Path

from celery import Celery

import ringlog.celery  # noqa: F401 registers the transport

app = Celery("bench")


def work(path: str, line: str) -> None:
    """Note that the task has run."""
    with Path(path).open("a") as file:
        file.write("." if line else "?")


app.task(name="work", ignore_result=True, acks_late=True)(work)
