"""Lets a wrapper around a handler learn that the handler has nacked or rejected a message."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, Literal, Self

Failure = Literal["nack", "reject"]


class Watch:
    """Notes the failures of a call's messages during a `with` block."""

    def __init__(self, messages: Sequence[Any], concerns: Callable[[Any, Any, bool], bool]) -> None:
        self.messages = messages
        self.concerns = concerns
        """Takes a message, a failed record, and whether that has failed in the call's context."""
        self.failures: dict[int, Failure] = {}
        """The first failure of each message that has one, by index."""
        self._outer = _in_context.get()

    def __enter__(self) -> Self:
        _running.add(self)
        _in_context.set((*self._outer, self))
        return self

    def __exit__(self, *_: object) -> None:
        _in_context.set(self._outer)
        _running.discard(self)


_running: set[Watch] = set()
_in_context: ContextVar[tuple[Watch, ...]] = ContextVar("watches", default=())


def leave_inherited_watches() -> None:
    """Let this context no longer count as a part of the call from which it was copied."""
    _in_context.set(())


def note_failure(record: object, failure: Failure) -> None:
    """Tell the calls that are handling `record`. Another group may fail its copy of a record."""
    own = _in_context.get()
    for watch in _running.copy():
        is_own = watch in own
        for index, message in enumerate(watch.messages):
            if watch.concerns(message, record, is_own):
                watch.failures.setdefault(index, failure)
