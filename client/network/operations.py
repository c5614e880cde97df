"""Multi-step client calls, written once as generators for both threads and asyncio.

An operation yields each action that may block. `run` performs the action and sends back the result,
and `client.aio.operations` has the asyncio equivalent.

- `SendRequests` returns one response per request, in order.
- `WaitUntil` must be yielded with the consumer's lock held, which is released during the wait. The
  other actions must be yielded without the lock.
- `RunCallback` calls application code.

Any exception from an action, including an interrupt, is thrown into the generator at the `yield`,
so that the operation can clean up.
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
    """An action that sends requests concurrently and waits for all responses."""

    questions: Sequence[Question]
    timeout_ms: int
    retry: bool = True


Steps: TypeAlias = Generator[Ask, list[Answer], T]
"""An operation that only sends requests. It receives their responses and returns a `T`."""


class Caller(Protocol):
    """A client with a blocking `call_all`."""

    def call_all(
        self, questions: Sequence[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests concurrently and return their responses in order."""


def ask(route: Route, body: Message, *, timeout_ms: int, retry: bool = True) -> Steps[Answer]:
    """Send one request from within an operation, and return its response."""
    (answer,) = yield Ask([(route, body)], timeout_ms, retry)
    return answer


class Changed(Protocol):
    """The condition variable that guards a consumer's state."""

    @property
    def is_mine(self) -> bool:
        """True if this thread holds the lock, as when a signal handler interrupts a call."""

    def __enter__(self) -> bool:
        """Acquire the lock."""

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
        /,
    ) -> None:
        """Release the lock."""

    def wait(self, timeout: float | None = None) -> bool:
        """Release the lock until notified or timed out. Only `run` calls this."""

    def notify_all(self) -> None:
        """Wake all waiters. The caller must hold the lock."""


class Until(NamedTuple):
    """An action that waits for a state change, at most until a monotonic time."""

    until_ms: int


class Told(NamedTuple):
    """An action that calls an application callback and discards its result."""

    call: Callable[[], object]


Waits: TypeAlias = Generator[Ask | Until | Told, Any, T]
"""An operation that may yield any action. It receives responses for `SendRequests`, else None."""


def tell(call: Callable[[], object]) -> Waits[None]:
    """Call an application callback from within an operation."""
    yield Told(call)


def is_cut(error: BaseException | None) -> bool:
    """Return True if `error` is an external interruption, such as Ctrl-C or a cancellation."""
    return not isinstance(error, Exception | SystemExit | GeneratorExit | None)


def run(client: Caller, changed: Changed | None, waits: Waits[T]) -> T:
    """Run an operation to completion. `changed` may be None if it never yields `WaitUntil`."""
    try:
        wanted = next(waits)
        while True:
            try:
                got = _wait(client, changed, wanted)
            except BaseException as error:  # noqa: BLE001 thrown into the generator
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
            assert changed is not None, "only consumer operations may wait for a state change"
            changed.wait(max(0, until_ms - monotonic_ms()) / 1000)
        case Told(call):
            refuse_unrun("a callback", call())
    return None
