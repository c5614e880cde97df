"""Asyncio's timers, in forms that also expire while a test freezes the event loop's clock.

freezegun stops that clock, and so every timer of the loop. A thread then does the waiting instead.
Otherwise, each function here is asyncio's own.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection
from types import TracebackType
from typing import Any

from ringlog.client.clock import is_frozen


class _ThreadTimer:
    """Calls a function in the loop once a thread has waited for the delay."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, delay_s: float, call: Callable[[], object]
    ) -> None:
        self._loop = loop
        self._call = call
        self._is_cancelled = False
        self._thread = threading.Timer(min(delay_s, threading.TIMEOUT_MAX), self._wake_loop)
        self._thread.daemon = True
        self._thread.start()

    def cancel(self) -> None:
        """Prevent the call, even if the thread has already handed it to the loop."""
        self._is_cancelled = True
        self._thread.cancel()

    def _wake_loop(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._fire)

    def _fire(self) -> None:
        if not self._is_cancelled:
            self._call()


Timer = asyncio.TimerHandle | _ThreadTimer


def call_later(
    loop: asyncio.AbstractEventLoop, delay_s: float, call: Callable[[], object]
) -> Timer:
    """Do what `loop.call_later` does."""
    return _ThreadTimer(loop, delay_s, call) if is_frozen() else loop.call_later(delay_s, call)


class _ThreadTimeout:
    """An `asyncio.Timeout` without a deadline, which a thread's timer ends."""

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._limit = asyncio.timeout(None)
        self.expired = self._limit.expired

    async def __aenter__(self) -> None:
        loop = asyncio.get_running_loop()
        await self._limit.__aenter__()
        self._timer = _ThreadTimer(loop, self._delay_s, lambda: self._limit.reschedule(loop.time()))

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._timer.cancel()
        await self._limit.__aexit__(kind, error, traceback)


def timeout(delay_s: float | None) -> asyncio.Timeout | _ThreadTimeout:
    """Do what `asyncio.timeout` does."""
    if delay_s is not None and is_frozen():
        return _ThreadTimeout(delay_s)
    return asyncio.timeout(delay_s)


async def sleep(delay_s: float) -> None:
    """Do what `asyncio.sleep` does."""
    if delay_s > 0 and is_frozen():
        with contextlib.suppress(TimeoutError):
            async with _ThreadTimeout(delay_s):
                await asyncio.Event().wait()
    else:
        await asyncio.sleep(delay_s)


async def wait[F: asyncio.Future[Any]](
    futures: Collection[F], timeout_s: float | None, return_when: str = asyncio.ALL_COMPLETED
) -> set[F]:
    """Do what `asyncio.wait` does, and return the futures that are not done."""
    if timeout_s is not None and is_frozen():
        with contextlib.suppress(TimeoutError):
            async with _ThreadTimeout(timeout_s):
                await asyncio.wait(futures, return_when=return_when)
    else:
        await asyncio.wait(futures, timeout=timeout_s, return_when=return_when)
    return {future for future in futures if not future.done()}
