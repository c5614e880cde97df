"""Async iterators that survive a cancelled `anext`, as in `asyncio.wait_for(anext(records), 1)`.

A cancellation finishes an async generator for good, and its next `anext` looks like a normal end.
So no public method returns one.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Generic, NoReturn, Self, TypeVar

from ringlog.client.aio.waiting import YIELD_INTERVAL_S, clock_s

T = TypeVar("T")


class Repeating(Generic[T]):
    """Calls a function for each item, until it raises StopAsyncIteration.

    The function must lose nothing when it is cancelled.
    """

    # As a slot, the function is called directly. A method would add a call to every record.
    __slots__ = ("__anext__", "__weakref__")

    def __init__(self, next_item: Callable[[], Awaitable[T]]) -> None:
        self.__anext__ = next_item

    def __aiter__(self) -> Self:
        return self

    async def aclose(self) -> None:
        """End the iteration."""
        self.__anext__ = _stop


async def _stop() -> NoReturn:
    raise StopAsyncIteration


class Shielded(AsyncIterator[T]):
    """Yields the items of a generator's lists. The generator runs in a task of its own.

    If `anext` is cancelled, that task goes on, and the next `anext` waits for it again. If the
    generator has failed, every later `anext` raises its error.
    """

    def __init__(
        self,
        source: AsyncGenerator[Iterable[T], None],
        yield_to_loop: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0),
    ) -> None:
        self._source = source
        self._yield_to_loop = yield_to_loop
        self._items: deque[T] = deque()
        self._step: asyncio.Task[Iterable[T] | BaseException | None] | None = None
        self._next_yield_s = 0.0

    def __del__(self) -> None:
        if self._step is not None and not self._step.done():
            with suppress(RuntimeError):  # the loop is closed
                self._step.get_loop().call_soon_threadsafe(self._step.cancel)

    async def __anext__(self) -> T:
        if clock_s() >= self._next_yield_s:
            await self._yield_to_loop()
            self._next_yield_s = clock_s() + YIELD_INTERVAL_S
        while not self._items:
            step = self._step = self._step or asyncio.create_task(_advance(self._source))
            result = await asyncio.shield(step)
            if result is None:
                raise StopAsyncIteration
            if isinstance(result, BaseException):
                raise result
            if self._step is step:  # otherwise another task has taken this result
                self._step = None
                self._items.extend(result)
        return self._items.popleft()

    async def aclose(self) -> None:
        """End the iteration, and release what the generator holds."""
        self._items.clear()
        if self._step is not None:
            self._step.cancel()
            await asyncio.wait([self._step])
            self._step = None
        await self._source.aclose()


async def _advance(source: AsyncIterator[T]) -> T | BaseException | None:
    """Return an error instead of raising it, since nobody may be waiting for this task."""
    try:
        return await anext(source, None)
    except (Exception, SystemExit) as error:  # noqa: BLE001 `__anext__` raises it
        return error
