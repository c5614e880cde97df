"""Lets a wrapper around a handler learn that the handler has nacked or rejected its message."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal

Failure = Literal["nack", "reject"]


class Watch:
    """One running call of a handler."""

    def __init__(self, message: object, is_source: Callable[[object], bool]) -> None:
        self.message = message
        self.is_source = is_source
        """Returns whether the message was made from a given record, as an envelope is."""
        self.failure: Failure | None = None


_running: set[Watch] = set()
_in_context: ContextVar[tuple[Watch, ...]] = ContextVar("watches", default=())


@contextmanager
def watching(message: object, is_source: Callable[[object], bool]) -> Iterator[Watch]:
    """Note the first failure of `message` while the block runs."""
    watch = Watch(message, is_source)
    outer = _in_context.get()
    try:
        _running.add(watch)
        _in_context.set((*outer, watch))
        yield watch
    finally:
        _in_context.set(outer)
        _running.discard(watch)


def leave_inherited_watches() -> None:
    """Let this context no longer count as a part of the call from which it was copied."""
    _in_context.set(())


def note_failure(record: object, failure: Failure) -> None:
    """Tell the calls that are handling `record`.

    The message itself counts from any thread. Its source counts only in the call's own context,
    because another group in this process may be failing its copy of the same record.
    """
    own = _in_context.get()
    for watch in _running.copy():
        if watch.message is record or (watch in own and watch.is_source(record)):
            watch.failure = watch.failure or failure
