"""Waiting in an event loop for an end that a `Completion` tells, or for room.

Owns the tasks' stand-ins among a completion's waiters. Must not know what ends.

Invariants:
    AW1 A wait that is over, by its end, its time or a cancellation, is in no list any more.
    AW2 Everybody who waits is woken by one word, and looks for themselves whether it was theirs.
"""

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import TypeVar

from ringlog.client.runtime.future import Completion

T = TypeVar("T")

clock_s = time.monotonic  # noqa: TID251 this is the shell, and reads it for each record

TURN_S = 0.02
"""So long a task goes on with calls that need not wait. Counting records would not do: the
application's work on each may take any time, and meanwhile not even a heartbeat leaves."""


class LoopWaiter:
    """One task that waits."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def release(self) -> None:
        """Let it go on (`completion.Waiter`); from any thread."""
        if not self.future.done():
            within(self.future.get_loop(), self._go_on)

    def _go_on(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """That of this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def within(loop: asyncio.AbstractEventLoop, call: Callable[[], None]) -> None:
    """Call at once if this is that loop, else there; not at all if it is closed."""
    if running_loop() is loop:
        call()
    else:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(call)


async def ended(completion: Completion, timeout: float | None) -> bool:
    """Wait until it has ended; returns whether it has.

    Args:
        completion: ends in this loop.
        timeout: seconds; None waits as long as it takes (the delivery deadline bounds it).
    """
    if completion.done:
        return True
    waiter = LoopWaiter()
    completion.waiters[waiter] = None
    try:
        completion.on_wait()
        await released(waiter, timeout)
    finally:
        completion.waiters.pop(waiter, None)
    return completion.has_ended()


class Crowd:
    """Tasks that wait for a change of something they then look at."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: dict[LoopWaiter, None] = {}

    def __len__(self) -> int:
        return len(self._waiters)

    async def wait(self, timeout: float | None, unlock: Callable[[], object] = int) -> None:
        """Wait until `wake` is called, or `timeout` seconds; `unlock` when no word is missed."""
        waiter = LoopWaiter()
        self._waiters[waiter] = None
        try:
            unlock()
            await released(waiter, timeout)
        finally:
            self._waiters.pop(waiter, None)

    def wake(self) -> None:
        """Let everybody look."""
        for waiter in list(self._waiters):  # it may be another thread that says so
            waiter.release()


async def released(waiter: LoopWaiter, timeout: float | None) -> None:
    """Wait until it is released, or `timeout` seconds; behind all that were released before it."""
    if waiter.future.done():
        await asyncio.sleep(0)
        return
    if timeout is None:
        await waiter.future
        return
    timer = asyncio.get_running_loop().call_later(max(0.0, timeout), waiter.release)
    try:
        await waiter.future
    finally:
        timer.cancel()


def quiet(task: "asyncio.Task[T]") -> "asyncio.Task[T]":
    """Our own: "Task was destroyed but it is pending" would send people looking among theirs."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 as `gather` does
    return task


def begun(work: Callable[[], Awaitable[T]]) -> Coroutine[object, None, T]:
    """A coroutine for a task of our own, which does `work` from its first round on.

    It has taken a first, empty step: where its loop is dropped before that round, nobody is warned
    that something was never awaited.
    """

    async def step_and_work() -> T:
        await asyncio.sleep(0)
        return await work()

    coroutine = step_and_work()
    coroutine.send(None)
    return coroutine


def give_up(task: "asyncio.Task[T]") -> None:
    """Cancel a task of our own. In a closed loop nothing runs: there it is unwound at once."""
    if not task.get_loop().is_closed():
        task.cancel()
    elif not task.done() and (coroutine := task.get_coro()) is not None:
        quiet(task)
        with contextlib.suppress(RuntimeError):  # of what it asks of the loop on its way out
            coroutine.close()


def aside(
    loop: asyncio.AbstractEventLoop, call: Callable[[], T], *, daemon: bool
) -> asyncio.Future[T]:
    """Run what may block on a thread; here if none can be started, as at the end of a program.

    `daemon`: the end of the program does not wait for it.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001 raised where it is awaited
            outcome.set_exception(error)

    # No executor: the application may keep the loop's busy, and a program waits for any other.
    try:
        if sys.is_finalizing():
            run()  # Python 3.11 would wait for the thread's start for ever
        else:
            threading.Thread(target=run, name="ringlog-aside", daemon=daemon).start()
    except RuntimeError:
        run()
    return asyncio.wrap_future(outcome, loop=loop)
