"""Calls that wait for a change, ask and tell, written once for threads and for event loops.

Owns what such a generator may yield, and the runner that blocks. `aio.waits` has the one that
awaits. Decides nothing.

Invariants:
    WT1 `Until` is yielded with the lock of `changed` held, and the lock is free while it waits; the
        others are yielded without it.
    WT2 What a wait, a question or a told function raises is raised where it was yielded, so that
        whatever the generator holds is given back.

Calls of several questions, written once: a generator asks, whoever runs it waits.

Owns the shape of such a call. Must not know threads or loops: `run` here blocks by the client it
is given, `aio.operations.run` awaits.

Invariants:
    STP1 A generator gets exactly one answer per question it yields, in their order, and decides
        alone what comes of them.
    STP2 What interrupts a wait is raised where the questions were yielded, so that a call may end
        what it has begun.
"""

import types
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from ringlog.client.network.engine import Question, monotonic_ms
from ringlog.client.network.requests import Answer, Route
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import refuse_unrun

T = TypeVar("T")


class Ask(NamedTuple):
    """Questions to send side by side."""

    questions: Sequence[Question]
    timeout_ms: int
    retry: bool = True


Steps: TypeAlias = Generator[Ask, list[Answer], T]
"""Yields what is asked next, gets the answers, returns the result."""


class Caller(Protocol):
    """A client whose calls block."""

    def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests side by side; `answers[i]` is to question i."""


def ask(route: Route, body: Message, *, timeout_ms: int, retry: bool = True) -> Steps[Answer]:
    """One question, as a step."""
    (answer,) = yield Ask([(route, body)], timeout_ms, retry)
    return answer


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


def run(client: Caller, changed: Changed | None, waits: Waits[T]) -> T:
    """Go through all of it; blocks. `changed` may be None if `waits` never yields `Until`."""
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


def _wait(client: Caller, changed: Changed | None, wanted: Ask | Until | Told) -> object:
    match wanted:
        case Ask(questions, timeout_ms, retry):
            return client.call_all(questions, timeout_ms=timeout_ms, retry=retry)
        case Until(until_ms):
            assert changed is not None, "only a consumer waits for changes"
            changed.wait(max(0, until_ms - monotonic_ms()) / 1000)
        case Told(call):
            refuse_unrun("a callback", call())
    return None
