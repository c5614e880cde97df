"""Blocking versions of the queue handles, which run each call in the session's event loop."""

import asyncio
import concurrent.futures
import inspect
from collections.abc import Callable, Iterator
from typing import Any

from ringlog.queue.store import Row


class _Blocking:
    """Has the attributes of an asyncio handle, with a blocking function for each method."""

    def __init__(self, handle: object, loop: asyncio.AbstractEventLoop) -> None:
        self._handle = handle
        self._loop = loop

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 forwards attributes of any type
        if name.startswith("_"):
            raise AttributeError(name)
        attribute = getattr(self._handle, name)
        if not inspect.ismethod(attribute):
            return attribute
        return lambda *args, **kwargs: self._run(lambda: attribute(*args, **kwargs))

    def _run(self, call: Callable[[], object]) -> Any:  # noqa: ANN401 the result of any method
        async def run() -> object:
            result = call()
            return await result if inspect.isawaitable(result) else result

        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            running = None
        if running is self._loop:
            raise RuntimeError(
                "a blocking queue call on the event loop's thread would deadlock: await the async "
                "method, or make the call in another thread, such as with asyncio.to_thread"
            )
        self._check_running()
        future = asyncio.run_coroutine_threadsafe(run(), self._loop)
        try:
            while not (concurrent.futures.wait([future], timeout=1).done or future.cancelled()):
                self._check_running()
            return future.result()
        finally:
            future.cancel()  # after Ctrl-C, an abandoned `get` must not consume records

    def _check_running(self) -> None:
        if not self._loop.is_running():
            raise RuntimeError(
                "the event loop that called ringlog.init() is not running: keep it running in "
                "another thread while you make blocking queue calls"
            )


class SyncQueue(_Blocking):
    """A `Queue` whose methods block. Calling one on the event loop's thread raises RuntimeError."""


class SyncQueueReader(_Blocking):
    """A `QueueReader` whose methods block, like those of `SyncQueue`. It supports `for`."""

    def __iter__(self) -> Iterator[Row]:
        handle: Any = self._handle
        while (row := self._run(lambda: anext(handle, None))) is not None:
            yield row
