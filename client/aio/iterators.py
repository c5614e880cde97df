"""Async iterators that survive a cancelled `anext`, as in `asyncio.wait_for(anext(records), 1)`.

A cancellation finishes an async generator for good, and its next `anext` looks like a normal end.
So no public method returns one. These classes have its methods, on which programs rely.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from types import AsyncGeneratorType
from typing import Any, NoReturn

from ringlog.client.aio.waiting import YIELD_INTERVAL_S, clock_s


class GeneratorMethods[T](AsyncGenerator[T]):
    """Derives `asend` and `athrow` from a subclass's `__anext__` and `aclose`."""

    @property  # type: ignore[misc]  # object declares it as writable
    def __class__(self) -> type:
        """Satisfy `inspect.isasyncgen`, by which frameworks decide to stream a result."""
        return AsyncGeneratorType

    async def asend(self, _value: None, /) -> T:
        """Return the next item."""
        return await anext(self)

    async def athrow(self, *error: Any) -> T:  # noqa: ANN401 the forms that a generator accepts
        """End the iteration, and raise the error."""
        await self.aclose()
        thrower: AsyncGenerator[T] = _unstarted()  # it builds the error from the arguments
        return await thrower.athrow(*error)


async def _unstarted() -> AsyncGenerator[Any]:
    yield


class Repeating[T](GeneratorMethods[T]):
    """Calls a function for each item, until it raises StopAsyncIteration.

    The function must lose nothing when it is cancelled.
    """

    def __init__(self, next_item: Callable[[], Awaitable[T]]) -> None:
        self._next_item = next_item

    async def __anext__(self) -> T:
        return await self._next_item()

    async def aclose(self) -> None:
        """End the iteration."""
        self._next_item = _stop


async def _stop() -> NoReturn:
    raise StopAsyncIteration


class Shielded[T](GeneratorMethods[T]):
    """Yields the items of a generator's iterables. The generator runs in a task of its own.

    If `anext` is cancelled, that task goes on, and the next `anext` waits for it again. If the
    generator has failed, every later `anext` raises its error.
    """

    def __init__(
        self,
        source: AsyncGenerator[Iterable[T]],
        yield_to_loop: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0),
    ) -> None:
        self._source = source
        self._yield_to_loop = yield_to_loop
        self._items: Iterator[T] = iter(())
        self._step: asyncio.Task[Iterable[T] | BaseException | None] | None = None
        self._next_yield_s = 0.0

    def __del__(self) -> None:
        if self._step is not None and not self._step.done():
            with suppress(RuntimeError):  # the loop is closed
                self._step.get_loop().call_soon_threadsafe(self._step.cancel)

    async def __anext__(self) -> T:
        while True:
            if clock_s() >= self._next_yield_s:
                await self._yield_to_loop()
                self._next_yield_s = clock_s() + YIELD_INTERVAL_S
            for item in self._items:
                return item
            await self._refill()

    async def _refill(self) -> None:
        step = self._step = self._step or asyncio.create_task(_advance(self._source))
        result = await asyncio.shield(step)
        if result is None:
            raise StopAsyncIteration
        if isinstance(result, BaseException):
            raise result
        if self._step is step:  # otherwise another task has taken this result
            self._step = None
            self._items = iter(result)

    async def aclose(self) -> None:
        """End the iteration, and release what the generator holds."""
        self._items = iter(())
        if self._step is not None:
            self._step.cancel()
            await asyncio.wait([self._step])
            self._step = None
        await self._source.aclose()


async def _advance[T](source: AsyncIterator[T]) -> T | BaseException | None:
    """Return an error instead of raising it, since nobody may be waiting for this task."""
    try:
        return await anext(source, None)
    except (Exception, SystemExit) as error:  # noqa: BLE001 `__anext__` raises it
        return error
