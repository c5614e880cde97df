"""Calls that wait for a change, ask and tell, written once for threads and for event loops.

Owns what such a generator may yield, and the runner that blocks. `aio.waits` has the one that
awaits. Decides nothing.

Invariants:
    WT1 `Until` is yielded with the lock of `changed` held, and the lock is free while it waits; the
        others are yielded without it.
    WT2 What a wait, a question or a told function raises is raised where it was yielded, so that
        whatever the generator holds is given back.
"""

import types
from collections.abc import Callable, Generator
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from ringlog.client.config import refuse_unrun
from ringlog.client.engine import monotonic_ms
from ringlog.client.steps import Ask, Caller

T = TypeVar("T")


class Changed(Protocol):
    """The lock of a consumer, and the word that something it guards has changed."""

    @property
    def is_mine(self) -> bool:
        """Whether this thread has it: a signal handler, or a `__del__`, came amid a call."""

    def __enter__(self) -> bool:
        """Take the lock."""

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
        /,
    ) -> None:
        """Give it back."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the word, with the lock held, and free meanwhile. Called by `run` alone."""

    def notify_all(self) -> None:
        """Say it, with the lock held."""


class Until(NamedTuple):
    """Wait for a change, but no longer than this (monotonic ms)."""

    until_ms: int


class Told(NamedTuple):
    """Call a function of the application; what it gives is of no interest, if it has run."""

    call: Callable[[], object]


Waits: TypeAlias = Generator[Ask | Until | Told, Any, T]
"""Yields what is waited for next; gets the answers of an `Ask`, None for the others."""


def tell(call: Callable[[], object]) -> Waits[None]:
    """One call of the application's, as a step."""
    yield Told(call)


def is_cut(error: BaseException | None) -> bool:
    """Whether it came over a function from outside, as a cancellation and Ctrl-C do."""
    return not isinstance(error, Exception | SystemExit | GeneratorExit | None)


def run(client: Caller, changed: Changed, waits: Waits[T]) -> T:
    """Go through all of it; blocks."""
    try:
        wanted = next(waits)
        while True:
            try:
                got = _wait(client, changed, wanted)
            except BaseException as error:  # noqa: BLE001 raised where it was yielded
                wanted = waits.throw(error)
            else:
                wanted = waits.send(got)
    except StopIteration as end:
        result: T = end.value
        return result


def _wait(client: Caller, changed: Changed, wanted: Ask | Until | Told) -> object:
    match wanted:
        case Ask(questions, timeout_ms, retry):
            return client.call_all(questions, timeout_ms=timeout_ms, retry=retry)
        case Until(until_ms):
            changed.wait(max(0, until_ms - monotonic_ms()) / 1000)
        case Told(call):
            refuse_unrun("a callback", call())
    return None
