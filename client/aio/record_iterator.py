"""The iterator of `async for record in consumer`.

It keeps its state outside the coroutine, so a cancelled `anext` loses nothing (see `iterators`).
"""

# ruff: noqa: SLF001 (an iteration uses the consumer's internal operations)

import asyncio
import sys
import weakref
from collections.abc import Iterator
from itertools import repeat, starmap
from typing import TYPE_CHECKING

from ringlog.client.aio.iterators import GeneratorMethods
from ringlog.client.aio.waiting import YIELD_INTERVAL_S, clock_s
from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.loops import Iteration
from ringlog.client.consumer.time_slices import time_slice
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record
from ringlog.client.runtime import forks

if TYPE_CHECKING:
    from ringlog.client.aio.consumer import AsyncConsumer


class RecordIterator(GeneratorMethods[Record]):
    """Yields a consumer's records until it is closed."""

    def __init__(self, consumer: AsyncConsumer) -> None:
        self._consumer = consumer
        self._group = consumer._group
        self._ready: Iterator[Record] = iter(())
        """The records that can be delivered without waiting or yielding to the event loop."""
        self._loop: Iteration | None = None
        self._acks_after = False
        self._is_over = False
        self._next_yield_s = clock_s() + YIELD_INTERVAL_S

    async def __anext__(self) -> Record:
        consumer = self._consumer
        if self._acks_after and (loop := self._loop) and loop.last_record is not None:
            consumer.ack(loop.last_record)
            loop.last_record = None
            if self._group and self._group.last_batch:
                consumer._ack_last_batch(self._group)
        while not consumer._closed:
            for record in self._ready:
                if self._loop is not None:
                    consumer._in_flight.current = self._loop.last_record = record
                return record
            if self._is_over or not await self._prepare():
                break
        raise StopAsyncIteration

    async def _prepare(self) -> bool:
        """Deal with what has ended `_ready`, and renew it. Return False once closed."""
        consumer, group = self._consumer, self._group
        if group is not None and self._loop is None:
            self._begin(group)
        if self._loop is not None:
            self._loop.last_record = None  # an exception from the wait does not leave it
        forks.notice()
        if clock_s() >= self._next_yield_s:
            self._next_yield_s = await consumer._client.yield_to_loop()
        elif group is not None and group.core.has_events:
            await consumer._run(consumer._poller.report())
        elif not consumer._prefetched or self._session_left_ns() <= 0:
            self._next_yield_s = await consumer._client.yield_to_loop()
            if not await consumer._run(consumer._do_fill(asyncio.current_task())):
                return False
        if self._loop is not None:
            self._loop.since_ms = monotonic_ms()
        if not self._is_over:  # another task may have called `aclose`
            queued = starmap(consumer._prefetched.pop, repeat(()))
            left_ns = min(int((self._next_yield_s - clock_s()) * 1e9), self._session_left_ns())
            self._ready = time_slice(queued, None if group is None else group.core, left_ns)
        return True

    def _session_left_ns(self) -> int:
        """Return the time until the member's session may have expired, which ends a slice too."""
        if self._group is None:
            return sys.maxsize
        return self._group.core.member.session_left_ms(monotonic_ms()) * 1_000_000

    def _begin(self, group: Group) -> None:
        loop = Iteration(asyncio.current_task(), weakref.ref(self))
        self._consumer._begin_loop(group, loop.runner())
        group.loops.unfinished[loop] = None
        self._loop, self._acks_after = loop, group.acks_after

    async def aclose(self) -> None:
        """End the iteration."""
        self._is_over = True
        self._acks_after = False
        self._ready = iter(())
        if self._loop is not None:
            self._loop.leave()
