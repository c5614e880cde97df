"""Lets a wrapper around a handler learn that the handler has nacked or rejected a message."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Literal, Self

Failure = Literal["nack", "reject"]


class Watch:
    """Notes the failures of a call's messages during a `with` block."""

    def __init__(
        self, messages: Sequence[object], is_made_from: Callable[[object, object], bool]
    ) -> None:
        self.messages = messages
        self.is_made_from = is_made_from
        """Returns whether a message was made from a record, as an envelope is."""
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
    """Tell the calls that are handling `record`.

    The message itself counts from any thread. Its source counts only in the call's own context,
    because another group in this process may be failing its copy of the same record.
    """
    own = _in_context.get()
    for watch in _running.copy():
        is_own = watch in own
        for index, message in enumerate(watch.messages):
            if message is record or (is_own and watch.is_made_from(message, record)):
                watch.failures.setdefault(index, failure)
