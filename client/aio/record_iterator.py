"""The iterator of `async for record in consumer`.

It keeps its state outside the coroutine, so a cancelled `anext` loses nothing (see `iterators`).
"""

# ruff: noqa: SLF001 (an iteration uses the consumer's internal operations)

import asyncio
from typing import TYPE_CHECKING

from ringlog.client.aio.iterators import GeneratorMethods
from ringlog.client.aio.waiting import YIELD_INTERVAL_S, clock_s
from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.iterations import Iteration
from ringlog.client.record import Record
from ringlog.client.runtime import forks
from ringlog.client.runtime.forks import FORK_MARK

if TYPE_CHECKING:
    from ringlog.client.aio.consumer import AsyncConsumer

_TaskLoop = Iteration[asyncio.Task[object]]


class RecordIterator(GeneratorMethods[Record]):
    """Yields a consumer's records until it is closed."""

    def __init__(self, consumer: "AsyncConsumer") -> None:
        self._consumer = consumer
        self._group = consumer._group
        self._pop = consumer._prefetched.pop
        self._loop: _TaskLoop | None = None
        self._is_over = False
        self._next_yield_s = clock_s() + YIELD_INTERVAL_S

    async def __anext__(self) -> Record:  # noqa: C901, PLR0912 a call would slow every record
        if self._is_over:
            raise StopAsyncIteration
        consumer = self._consumer
        group = self._group
        loop = self._loop
        if group is not None:
            if loop is None:
                loop = self._begin(group)
            elif group.acks_after and loop.last_record is not None:
                consumer.ack(loop.last_record)
                loop.last_record = None
                if group.last_batch:
                    consumer._ack_last_batch(group)
        while not consumer._closed:
            if clock_s() >= self._next_yield_s:
                self._next_yield_s = await consumer._client.yield_to_loop()
                continue
            if group is not None and group.core.has_events:
                await consumer._run(consumer._poller.report())
            if not FORK_MARK[0]:
                forks.notice()
            try:
                record = self._pop()
            except IndexError:
                pass  # wait outside this block, so errors are not chained to IndexError
            else:
                if loop is not None:
                    consumer._in_flight.current = loop.last_record = record
                return record
            self._next_yield_s = await consumer._client.yield_to_loop()
            if not await consumer._run(consumer._do_fill()):
                break
        raise StopAsyncIteration

    def _begin(self, group: Group) -> _TaskLoop:
        loop = current_task_loop()
        self._consumer._begin_loop(group, loop)
        self._loop = loop
        return loop

    async def aclose(self) -> None:
        """End the iteration."""
        self._is_over = True


def current_task_loop() -> _TaskLoop:
    """Return a new iteration that is abandoned when the current task ends."""
    task = asyncio.current_task()
    assert task is not None, "a coroutine always runs in a task"
    return Iteration(task, lambda task: not task.done())
