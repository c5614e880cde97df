"""The records behind a worker function's argument, for decorators that see only the values."""

from collections.abc import Callable
from contextvars import ContextVar

from ringlog.client.record import Record

type Records = Record | list[Record] | None

current_records: ContextVar[Records | Callable[[], Records]] = ContextVar("records", default=None)
"""`ringlog worker` sets this before each call: to a record, or to the list of a batch. If the
records have not been made, it is the function that makes them."""

_has_reader = False


def records_of_call() -> Records:
    """Return the record or the batch of the worker's call that runs in this context."""
    global _has_reader  # noqa: PLW0603 a worker has its process to itself
    _has_reader = True
    found = current_records.get()
    return found() if callable(found) else found


def has_reader() -> bool:
    """Return True if a decorator has asked for records, so that later calls had better have them.

    That is faster, and a record that is set beforehand also serves a thread that outlives its call.
    """
    return _has_reader
