"""Tasks that handle records, each with its verdict.

Owns the tasks of `AsyncConsumer.run`, and the verdict on what they handle. What each of them gets
is `client.consumer.scheduler`'s. Must not know where records come from.

Invariants:
    AWO1 What was begun is handled to its end before the block is left, unless it hangs, `close`
         waits no longer, or the block is cancelled: then the handlers are, too, once, and what they
         were busy with comes again, without a verdict, however they end. Nothing is begun from then
         on.
    AWO2 What a handler raises that is no `Exception` ends all of it, as with threads (WO2). But a
         handler that was cancelled by itself has failed, also if it returns then, and the others go
         on.
    AWO3 The loop has its turn between two records, however little their handler waits.
    AWO4 No task ends unnoticed, and none for its count of cancellations alone: before Python 3.13 a
         `TaskGroup` whose child fails leaves that raised. Nor does a record fail for that.
    AWO5 A cancellation of one task alone that finds it between two records was meant for a handler
         that has ended: it is taken back, and changes no verdict.
"""

import asyncio
import inspect
import sys
import types
from collections.abc import Awaitable, Callable

from ringlog.client.aio.waiting import quiet
from ringlog.client.consumer.scheduler import Crew
from ringlog.client.consumer.worker_threads import Judge, ack_if_run
from ringlog.client.fetch.prefetch import Turn
from ringlog.client.group.failure_reasons import reason_of
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record

LOOK_MS = 1_000


class _Worker(asyncio.Task[None]):
    """A task that knows which of its cancellations are those of a `TaskGroup` in it (AWO4).

    Count and error are the same for all: only who asks tells them apart.
    """

    _of_groups = 0

    def cancel(self, msg: object = None) -> bool:
        """See `asyncio.Task`."""
        self._of_groups += _is_called_by_group()
        return super().cancel(msg)

    def uncancel(self) -> int:
        """See `asyncio.Task`."""
        self._of_groups -= _is_called_by_group()
        return super().uncancel()

    @property
    def cancels(self) -> int:
        """How many others were not taken back."""
        return self.cancelling() - self._of_groups


def _is_called_by_group() -> bool:
    caller = sys._getframe(1).f_back  # noqa: SLF001 documented, whatever its name says
    return caller is not None and caller.f_globals.get("__name__") == asyncio.TaskGroup.__module__


class AsyncWorkers:
    """See the module; an asynchronous context manager that gives their crew."""

    def __init__(
        self,
        judge: Judge,
        handler: Callable[[Record], object],
        concurrency: int,
        make_crew: Callable[[asyncio.Semaphore, int], Crew],
    ) -> None:
        """Tasks that are not started yet; see `Workers`. What `handler` returns may be awaited."""
        self._judge = judge
        self._handler = handler
        self._concurrency = concurrency
        self._bell = asyncio.Semaphore(0)
        self._crew = make_crew(self._bell, concurrency)
        self._tasks: list[asyncio.Task[None]] = []
        self._owner = asyncio.current_task()
        self._owner_cancels = _cancels(self._owner)
        self._has_cancelled = False

    async def __aenter__(self) -> Crew:
        self._tasks = [quiet(_Worker(self._work())) for _ in range(self._concurrency)]
        return self._crew

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        with self._crew.changed:
            self._crew.end()
        if isinstance(error, GeneratorExit):
            return  # the loop is gone: there is nothing to wait by
        with self._crew.putting_off(error):
            await self._finish(error)

    def cancel(self) -> None:
        """Cancel the handlers, unless they were: that would hit their clean-up (AWO1)."""
        if not self._has_cancelled:
            self._has_cancelled = True
            for task in self._tasks:
                if not task.get_loop().is_closed():
                    task.cancel()

    async def _finish(self, error: BaseException | None) -> None:
        try:
            if error is None or isinstance(error, Exception):
                waiting = set(self._tasks)
                while waiting and (left_ms := self._patience_ms()):
                    _, waiting = await asyncio.wait(
                        waiting, timeout=left_ms / 1000, return_when=asyncio.FIRST_COMPLETED
                    )
        finally:
            self.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._crew.error is not None and not isinstance(error, asyncio.CancelledError):
            raise self._crew.error

    def _patience_ms(self) -> int:
        """Until the next look at who is still busy; 0: they are cancelled (AWO1)."""
        crew = self._crew
        with crew.changed:
            return 0 if crew.is_closed else min(LOOK_MS, crew.patience_ms(monotonic_ms()))

    async def _work(self) -> None:
        self._crew.enter()
        task = asyncio.current_task()
        assert isinstance(task, _Worker), "it was made as one"
        turn: Turn | None = None
        try:
            while (turn := await self._next(turn, task)) is not None:
                await self._handle(turn.record, task)
                await self._between_records(lambda: asyncio.sleep(0), task)
        except BaseException as error:
            with self._crew.changed:
                if isinstance(error, asyncio.CancelledError) or _is_dropped(task):
                    self._crew.let_go(turn)
                    raise
                self._crew.end(error)  # raised where the block is left
                self._crew.leave(turn)

    async def _next(self, before: Turn | None, task: _Worker) -> Turn | None:
        """What to begin with after `before`; None: it is over."""
        while True:
            with self._crew.changed:  # other threads may pause, seek or give verdicts
                turn = self._crew.next(before, monotonic_ms())
            if turn is not None or self._crew.is_over:
                return turn
            before = None
            await self._between_records(self._bell.acquire, task)

    async def _between_records(self, wait: Callable[[], Awaitable[object]], task: _Worker) -> None:
        """Wait to the end, unless all tasks are cancelled (AWO5)."""
        while True:
            try:
                await wait()
            except asyncio.CancelledError:
                if self._is_cancelled():
                    raise
                task.uncancel()
            else:
                return

    async def _handle(self, record: Record, task: _Worker) -> None:
        cancels = task.cancels
        try:
            done = self._handler(record)
            if inspect.isawaitable(done):
                done = await done
                if self._is_cancelled():
                    # It returned from amid its work, and kept the cancellation to itself.
                    raise asyncio.CancelledError
            if task.cancels > cancels:
                self._judge.nack(record, reason="the handler was cancelled, and returned")
                return
        except asyncio.CancelledError:
            if self._is_cancelled():
                raise
            # Not this task: something that the handler waited for.
            self._judge.nack(record, reason="the handler was cancelled")
        except BaseException as error:
            if _is_dropped(task):
                raise GeneratorExit from error
            self._on_raised(record, error)
        else:
            ack_if_run(self._judge, record, done)

    def _on_raised(self, record: Record, error: BaseException) -> None:
        if self._is_cancelled():
            # Its clean-up has failed, which says nothing of the record.
            self._crew.tell(record, error, monotonic_ms(), counts=False)
            if not isinstance(error, Exception):
                with self._crew.changed:
                    self._crew.end(error)
            raise asyncio.CancelledError from error
        counts = self._judge.nack(record, reason=reason_of(error))
        if not isinstance(error, Exception):
            raise error
        self._crew.tell(record, error, monotonic_ms(), counts=counts)

    def _is_cancelled(self) -> bool:
        """Whether this task is, with all the others (AWO4)."""
        is_over = self._has_cancelled or _cancels(self._owner) > self._owner_cancels
        return is_over and _cancels(asyncio.current_task()) > 0


def _is_dropped(task: _Worker) -> bool:
    """Whether its coroutine runs only to be closed: the loop is gone."""
    return asyncio.current_task(task.get_loop()) is not task


def _cancels(task: "asyncio.Task[object] | None") -> int:
    return 0 if task is None else task.cancelling()
