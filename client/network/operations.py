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
from typing import Any, NamedTuple, Protocol

from ringlog.client.network.engine import RequestSpec, monotonic_ms
from ringlog.client.network.requests import Response, Route
from ringlog.client.protocol.messages import Message
from ringlog.client.runtime.config import check_callback_result


class SendRequests(NamedTuple):
    """An action that sends requests concurrently and waits for all responses."""

    requests: Sequence[RequestSpec]
    timeout_ms: int
    retry: bool = True


type Steps[T] = Generator[SendRequests, list[Response], T]
"""An operation that only sends requests. It receives their responses and returns a `T`."""


class Caller(Protocol):
    """A client with a blocking `call_all`."""

    def call_all(
        self, requests: Sequence[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        """Send requests concurrently and return their responses in order."""


def send_request(
    route: Route, body: Message, *, timeout_ms: int, retry: bool = True
) -> Steps[Response]:
    """Send one request from within an operation, and return its response."""
    (response,) = yield SendRequests([(route, body)], timeout_ms, retry)
    return response


class StateCondition(Protocol):
    """The condition variable that guards a consumer's state."""

    @property
    def is_owned(self) -> bool:
        """True if this thread holds the lock, as when a signal handler interrupts a call."""

    @property
    def waiter_count(self) -> int:
        """The number of threads or tasks that are waiting for a notification."""

    @property
    def acquire(self) -> Callable[..., bool]:
        """The lock's `acquire`. Use `with` instead wherever a signal handler may run."""

    @property
    def release(self) -> Callable[[], None]:
        """The lock's `release`."""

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


class WaitUntil(NamedTuple):
    """An action that waits for a state change, at most until a monotonic time."""

    until_ms: int


class RunCallback(NamedTuple):
    """An action that calls an application callback and discards its result."""

    call: Callable[[], object]


type Operation[T] = Generator[SendRequests | WaitUntil | RunCallback, Any, T]
"""An operation that may yield any action. It receives responses for `SendRequests`, else None."""


def run_callback(call: Callable[[], object]) -> Operation[None]:
    """Call an application callback from within an operation."""
    yield RunCallback(call)


def is_interruption(error: BaseException | None) -> bool:
    """Return True if `error` is an external interruption, such as Ctrl-C or a cancellation."""
    return not isinstance(error, Exception | SystemExit | GeneratorExit | None)


def run[T](client: Caller, changed: StateCondition | None, operation: Operation[T]) -> T:
    """Run an operation to completion. `changed` may be None if it never yields `WaitUntil`."""
    try:
        action = next(operation)
        while True:
            try:
                got = _wait(client, changed, action)
            except BaseException as error:  # noqa: BLE001 thrown into the generator
                action = operation.throw(error)
            else:
                action = operation.send(got)
    except StopIteration as end:
        result: T = end.value
        return result


def _wait(
    client: Caller, changed: StateCondition | None, action: SendRequests | WaitUntil | RunCallback
) -> object:
    match action:
        case SendRequests(requests, timeout_ms, retry):
            return client.call_all(requests, timeout_ms=timeout_ms, retry=retry)
        case WaitUntil(until_ms):
            assert changed is not None, "only consumer operations may wait for a state change"
            changed.wait(max(0, until_ms - monotonic_ms()) / 1000)
        case RunCallback(call):
            check_callback_result("a callback", call())
    return None
