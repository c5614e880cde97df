"""Run client operations in an event loop. This is the asyncio form of `client.network.operations`.

An operation never holds the consumer's lock across an await, so tasks do not contend for it. The
lock excludes other threads, and lets a signal handler or `__del__` detect that it interrupted a
call.

A cancellation is thrown into the operation at its `yield`, so that it can release its resources.
"""

import inspect
from typing import Protocol

from ringlog.client.aio.waiting import Crowd
from ringlog.client.network.engine import Question, monotonic_ms
from ringlog.client.network.operations import Ask, T, Told, Until, Waits
from ringlog.client.network.requests import Answer
from ringlog.client.runtime.config import refuse_unrun
from ringlog.client.runtime.signal_safe import Monitor


class AsyncCaller(Protocol):
    """A client that sends requests asynchronously."""

    async def call_all(
        self, questions: list[Question], *, timeout_ms: int, retry: bool = True
    ) -> list[Answer]:
        """Send requests in parallel, and return their responses in the same order."""


class LoopChanged(Monitor):  # type: ignore[misc]  # typeshed marks RLock as final
    """A consumer's lock and condition variable, with a wait that tasks can await.

    It inherits the C lock, because a counter kept in Python could be left wrong by an interrupt.
    """

    def __init__(self) -> None:
        super().__init__()
        self.crowd = Crowd()

    def notify_all(self) -> None:
        """Wake all tasks that are waiting for a change."""
        self.crowd.wake()

    async def word(self, until_ms: int) -> None:
        """Release the lock, wait for a notification or until `until_ms`, and reacquire it."""
        try:
            try:
                await self.crowd.wait(max(0, until_ms - monotonic_ms()) / 1000, self.release)
            finally:
                self._take_back()
        finally:
            self._take_back()  # an interrupt may have hit the first attempt

    def wait(self, timeout: float | None = None) -> bool:
        """Fail, because a blocking wait would stall the event loop. Use `wait_async`."""
        raise AssertionError(f"a blocking wait of {timeout} s would stall the event loop")


async def run(client: AsyncCaller, changed: LoopChanged | None, waits: Waits[T]) -> T:
    """Run an operation and return its result. `changed` may be None if it only sends requests."""
    try:
        wanted = next(waits)
        while True:
            try:
                got = await _wait(client, changed, wanted)
            except GeneratorExit:
                raise  # the loop is gone, so the operation cannot await any cleanup
            except BaseException as error:  # noqa: BLE001 re-raised inside the operation
                wanted = waits.throw(error)
            else:
                wanted = waits.send(got)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        waits.close()  # releases the lock if an interrupt arrived between two steps


async def _wait(
    client: AsyncCaller, changed: LoopChanged | None, wanted: Ask | Until | Told
) -> object:
    match wanted:
        case Ask(questions, timeout_ms, retry):
            return await client.call_all(list(questions), timeout_ms=timeout_ms, retry=retry)
        case Until(until_ms):
            assert changed is not None, "only a consumer waits for changes"
            await changed.word(until_ms)
        case Told(call):
            told = call()
            if inspect.isawaitable(told):
                told = await told
            refuse_unrun("a callback", told)
    return None
