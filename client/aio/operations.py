"""Run client operations in an event loop. This is the asyncio form of `client.network.operations`.

An operation never holds the consumer's lock across an await, so tasks do not contend for it. The
lock excludes other threads, and lets a signal handler or `__del__` detect that it interrupted a
call.

A cancellation is thrown into the operation at its `yield`, so that it can release its resources.
"""

import inspect
from typing import Protocol

from ringlog.client.aio.waiting import WaiterSet
from ringlog.client.network.engine import RequestSpec, monotonic_ms
from ringlog.client.network.operations import Operation, RunCallback, SendRequests, WaitUntil
from ringlog.client.network.requests import Response
from ringlog.client.runtime.config import check_callback_result
from ringlog.client.runtime.signal_safe import Monitor


class AsyncCaller(Protocol):
    """A client that sends requests asynchronously."""

    async def call_all(
        self, requests: list[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        """Send requests in parallel, and return their responses in the same order."""


class AsyncMonitor(Monitor):
    """A consumer's lock and condition variable, with a wait that tasks can await.

    It inherits the C lock, because a counter kept in Python could be left wrong by an interrupt.
    """

    def __init__(self) -> None:
        super().__init__()
        self.waiting_tasks = WaiterSet()

    @property
    def waiter_count(self) -> int:
        """The number of tasks that are waiting for a change."""
        return len(self.waiting_tasks)

    def notify_all(self) -> None:
        """Wake all tasks that are waiting for a change."""
        self.waiting_tasks.wake()

    async def wait_async(self, until_ms: int) -> None:
        """Release the lock, wait for a notification or until `until_ms`, and reacquire it."""
        try:
            try:
                await self.waiting_tasks.wait(
                    max(0, until_ms - monotonic_ms()) / 1000, self.release
                )
            finally:
                self._reacquire()
        finally:
            self._reacquire()  # an interrupt may have hit the first attempt

    def wait(self, timeout: float | None = None) -> bool:
        """Fail, because a blocking wait would stall the event loop. Use `wait_async`."""
        raise AssertionError(f"a blocking wait of {timeout} s would stall the event loop")


async def run[T](client: AsyncCaller, changed: AsyncMonitor | None, waits: Operation[T]) -> T:
    """Run an operation and return its result. `changed` may be None if it only sends requests."""
    try:
        step = next(waits)
        while True:
            try:
                got = await _wait(client, changed, step)
            except GeneratorExit:
                raise  # the loop is gone, so the operation cannot await any cleanup
            except BaseException as error:  # noqa: BLE001 re-raised inside the operation
                step = waits.throw(error)
            else:
                step = waits.send(got)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        waits.close()  # releases the lock if an interrupt arrived between two steps


async def _wait(
    client: AsyncCaller, changed: AsyncMonitor | None, step: SendRequests | WaitUntil | RunCallback
) -> object:
    match step:
        case SendRequests(requests, timeout_ms, retry):
            return await client.call_all(list(requests), timeout_ms=timeout_ms, retry=retry)
        case WaitUntil(until_ms):
            assert changed is not None, "only a consumer waits for changes"
            await changed.wait_async(until_ms)
        case RunCallback(call):
            result = call()
            if inspect.isawaitable(result):
                result = await result
            check_callback_result("a callback", result)
    return None
