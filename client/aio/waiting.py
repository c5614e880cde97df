"""Waiting in an event loop for an end that a `Completion` tells, or for room.

Owns the tasks' stand-ins among a completion's waiters. Must not know what ends.

Invariants:
    AW1 A wait that is over, by its end, its time or a cancellation, is in no list any more.
    AW2 Everybody who waits is woken by one word, and looks for themselves whether it was theirs.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from ringlog.client.completion import Completion

T = TypeVar("T")


class LoopWaiter:
    """One task that waits."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def release(self) -> None:
        """Let it go on (`completion.Waiter`)."""
        if not self.future.done():
            self.future.set_result(None)


async def ended(completion: Completion, timeout: float | None) -> bool:
    """Wait until it has ended; returns whether it has.

    Args:
        completion: ends in this loop.
        timeout: seconds; None waits as long as it takes (the delivery deadline bounds it).
    """
    if completion.done:
        return True
    waiter = LoopWaiter()
    completion.waiters.append(waiter)
    try:
        completion.on_wait()
        await _released(waiter, timeout)
    finally:
        if waiter in completion.waiters:
            completion.waiters.remove(waiter)
    return completion.has_ended()


class Crowd:
    """Tasks that wait for a change of something they then look at."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: dict[LoopWaiter, None] = {}

    def __len__(self) -> int:
        return len(self._waiters)

    async def wait(self, timeout: float | None) -> None:
        """Wait until `wake` is called, or `timeout` seconds."""
        waiter = LoopWaiter()
        self._waiters[waiter] = None
        try:
            await _released(waiter, timeout)
        finally:
            self._waiters.pop(waiter, None)

    def wake(self) -> None:
        """Let everybody look."""
        for waiter in self._waiters:
            waiter.release()


async def _released(waiter: LoopWaiter, timeout: float | None) -> None:
    if timeout is None:
        await waiter.future
        return
    timer = asyncio.get_running_loop().call_later(max(0.0, timeout), waiter.release)
    try:
        await waiter.future
    finally:
        timer.cancel()


def aside(loop: asyncio.AbstractEventLoop, call: Callable[[], T]) -> asyncio.Future[T]:
    """Run what may block on a thread; at the end of the program here: no thread takes it then."""
    # Not the loop's own executor: the application may keep all its threads busy.
    executor = ThreadPoolExecutor(1, "ringlog-aside")
    try:
        return loop.run_in_executor(executor, call)
    except RuntimeError:
        future = loop.create_future()
        future.set_result(call())
        return future
    finally:
        executor.shutdown(wait=False)
