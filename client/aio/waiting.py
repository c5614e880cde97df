"""Asyncio helpers for waiting on deliveries, buffer space and state changes.

A waiter is always removed from its list when the wait ends, including on timeout or cancellation. A
notification wakes all waiters, and each must check its own condition again.
"""

import asyncio
import contextlib
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future

from ringlog.client.aio import timers
from ringlog.client.clock import monotonic
from ringlog.client.runtime.future import Completion

clock_s = monotonic

YIELD_INTERVAL_S = 0.02
"""Seconds that a task may run non-blocking client calls before it yields to the event loop.

A record count would not work, because the application can spend any amount of time on a record, and
no heartbeat is sent until the task yields.
"""


class LoopWaiter:
    """A one-shot wakeup for one waiting task."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def release(self) -> None:
        """Wake the task. Thread-safe."""
        if not self.future.done():
            call_in_loop(self.future.get_loop(), self._wake)

    def _wake(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return this thread's running event loop, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def call_in_loop(loop: asyncio.AbstractEventLoop, call: Callable[[], None]) -> None:
    """Call `call` now if `loop` is running in this thread, or else schedule it in `loop`.

    Nothing is called if the loop is closed.
    """
    if running_loop() is loop:
        call()
    else:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(call)


async def wait_for_completion(
    completion: Completion, timeout: float | None, *, tell: bool = True
) -> bool:
    """Wait for `completion`, and return True if it completed before the timeout.

    Args:
        completion: A future that is completed in this event loop.
        timeout: Seconds to wait. With None, only the delivery timeout limits the wait.
        tell: Whether to call its `on_wait`.
    """
    if completion.done:
        return True
    waiter = LoopWaiter()
    completion.waiters[waiter] = None
    try:
        if tell:
            completion.on_wait()
        await wait_for_release(waiter, timeout)
    finally:
        completion.waiters.pop(waiter, None)
    return completion.has_ended()


class WaiterSet:
    """A set of tasks that wait for the same notification."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: dict[LoopWaiter, None] = {}

    def __len__(self) -> int:
        return len(self._waiters)

    async def wait(self, timeout: float | None, unlock: Callable[[], object] = int) -> None:
        """Wait for `wake`, for at most `timeout` seconds.

        `unlock` is called after the task is registered, so that no notification is missed.
        """
        waiter = LoopWaiter()
        self._waiters[waiter] = None
        try:
            unlock()
            await wait_for_release(waiter, timeout)
        finally:
            self._waiters.pop(waiter, None)

    def wake(self) -> None:
        """Wake all waiting tasks. Thread-safe."""
        for waiter in list(self._waiters):  # copy, because this may run in another thread
            waiter.release()


async def wait_for_release(waiter: LoopWaiter, timeout: float | None) -> None:
    """Wait until `waiter` is released, for at most `timeout` seconds.

    This yields even if the waiter is already released, so that tasks resume in release order.
    """
    if waiter.future.done():
        await asyncio.sleep(0)
        return
    if timeout is None:
        await waiter.future
        return
    timer = timers.call_later(asyncio.get_running_loop(), max(0.0, timeout), waiter.release)
    try:
        await waiter.future
    finally:
        timer.cancel()


async def wait_until_readable(descriptors: Sequence[int], timeout_ms: int) -> None:
    """Wait until a descriptor is readable, for at most `timeout_ms`.

    The loop watches copies. The originals may be closed meanwhile and their numbers used again,
    and removing such a number from the loop would remove another socket's reader.
    """
    loop, waiter = asyncio.get_running_loop(), LoopWaiter()
    copies: list[int] = []
    try:
        for descriptor in descriptors:
            copies.append(os.dup(descriptor))
            loop.add_reader(copies[-1], waiter.release)
        await wait_for_release(waiter, timeout_ms / 1000)
    finally:
        for copy in copies:
            loop.remove_reader(copy)
            os.close(copy)


def suppress_destroy_warning[T](task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Suppress "Task was destroyed but it is pending" for a task that is internal to the client."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 as `gather` does
    return task


def started_coroutine[T](work: Callable[[], Awaitable[T]]) -> Coroutine[object, None, T]:
    """Return an already started coroutine that awaits `work()` when a task runs it.

    The coroutine has taken one empty step. This avoids a "never awaited" warning if the loop is
    dropped before the task first runs. Pass it to `asyncio.Task`, never to `create_task`: a task
    factory such as Sentry's awaits it in a wrapper, which Python refuses for a started coroutine.
    """

    async def step_and_work() -> T:
        await asyncio.sleep(0)
        return await work()

    coroutine = step_and_work()
    coroutine.send(None)
    return coroutine


def cancel_task[T](task: asyncio.Task[T]) -> None:
    """Cancel an internal task. If its loop is closed, close its coroutine directly instead."""
    if not task.get_loop().is_closed():
        task.cancel()
    elif not task.done() and (coroutine := task.get_coro()) is not None:
        suppress_destroy_warning(task)
        with contextlib.suppress(RuntimeError):  # its cleanup may call the closed loop
            coroutine.close()


def run_in_thread[T](
    loop: asyncio.AbstractEventLoop, call: Callable[[], T], *, daemon: bool
) -> asyncio.Future[T]:
    """Run a blocking call in a new thread, and return a future for its result.

    If no thread can be started, as during interpreter shutdown, the call runs in this thread. With
    `daemon`, program exit does not wait for the call.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001 re-raised by the future
            outcome.set_exception(error)

    # Avoid executors: the application may saturate the loop's default one, and program exit waits
    # for the threads of any other.
    try:
        threading.Thread(target=run, name="ringlog-aside", daemon=daemon).start()
    except RuntimeError:  # as when the interpreter is shutting down
        run()
    return asyncio.wrap_future(outcome, loop=loop)
