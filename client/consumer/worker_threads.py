"""The threads that run the handlers of `Consumer.run` and acknowledge their records.

`client.consumer.scheduler` decides which record each thread gets.

- Leaving the `with` block starts no more records and waits for the running handlers, whatever
  happened to the polling thread. Hung handlers are abandoned.
- A handler exception that is not an `Exception`, such as SystemExit, fails its record, ends the run
  and is raised by the `with` block. A handler that returns a coroutine, such as a lambda around an
  `async def`, ends the run too, because nothing would await it.
- Either all threads start or none stay running. A partial pool would use up the process's thread
  limit, and the client needs threads to connect and to close.
- Once a background close is scheduled, idle threads exit. Closing needs a thread, and the process
  may be at its limit.
"""

import logging
import threading
import types
from collections.abc import Callable
from typing import Protocol

from ringlog.client.consumer.scheduler import Crew
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.fetch.prefetch import Turn
from ringlog.client.group.failure_reasons import reason_of
from ringlog.client.network.connection import NO_THREAD
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record

log = logging.getLogger("ringlog.client")

_GENERATOR = "a generator", "it is never iterated", "use a handler without `yield`"
_UNRUN: dict[type, tuple[str, str, str]] = {
    types.CoroutineType: (
        "a coroutine",
        "it is never awaited",
        "use AsyncConsumer for an async handler, and await the coroutine",
    ),
    types.GeneratorType: _GENERATOR,
    types.AsyncGeneratorType: _GENERATOR,
}
"""Return types showing that a handler's body never ran, as (description, problem, hint)."""


class Judge(Protocol):
    """The consumer methods that a worker uses to acknowledge records."""

    def ack(self, record: Record) -> bool:
        """Mark the record as processed."""

    def nack(self, record: Record, delay_ms: int | None = None, reason: str = "") -> bool:
        """Mark the record as failed."""


class Workers:
    """A context manager that runs the worker threads and returns their scheduler."""

    def __init__(
        self,
        judge: Judge,
        handler: Callable[[Record], object],
        concurrency: int,
        make_crew: Callable[[threading.Semaphore, int], Crew],
        is_closing: Callable[[], bool] = lambda: False,
    ) -> None:
        """Prepare the pool without starting any thread.

        Args:
            judge: The consumer that receives the acks and nacks.
            handler: The application's handler.
            concurrency: The number of threads.
            make_crew: Creates the scheduler from the idle semaphore and the thread count.
            is_closing: Returns True once a background close has been scheduled.
        """
        self._judge = judge
        self._handler = handler
        self._is_closing = is_closing
        self._bell = threading.Semaphore(0)
        self._crew = make_crew(self._bell, concurrency)
        self._concurrency = concurrency
        self._threads: list[threading.Thread] = []
        """The threads that have been started."""

    def __enter__(self) -> Crew:
        try:
            for _ in range(self._concurrency):
                self._start_one()
        except BaseException as error:
            self.__exit__(type(error), error, error.__traceback__)
            raise
        return self._crew

    def _start_one(self) -> None:
        thread = threading.Thread(target=self._work, name="ringlog-handler", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            raise RinglogError(
                f"{NO_THREAD}: run() started only {len(self._threads)} of the "
                f"{self._concurrency} threads it needs",
                hint="lower concurrency, or raise the process's thread limit (ulimit -u, "
                "pids.max); the consumer can still be used",
            ) from error
        self._threads.append(thread)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        with self._crew.putting_off(error):
            self._finish()

    def _finish(self) -> None:
        crew = self._crew
        with crew.changed:
            crew.end()
            while left_ms := crew.patience_ms(monotonic_ms()):
                crew.changed.wait(left_ms / 1000)
            left_behind = crew.busy
        if left_behind:
            log.warning(
                "run() is returning although %d of its handlers are still hung", left_behind
            )
        for thread in () if left_behind else self._threads:
            thread.join()
        if self._crew.error is not None:
            raise self._crew.error

    def _work(self) -> None:
        self._crew.enter()
        turn: Turn | None = None
        try:
            while (turn := self._next(turn)) is not None:
                self._handle(turn.record)
        except BaseException as error:  # noqa: BLE001 re-raised when the `with` block exits
            with self._crew.changed:
                self._crew.end(error)
                self._crew.leave(turn)

    def _next(self, before: Turn | None) -> Turn | None:
        """Finish the job `before` and wait for the next. Return None when the run has ended."""
        while True:
            with self._crew.changed:
                turn = self._crew.next(before, monotonic_ms())
                if turn is not None or self._crew.is_over or self._is_closing():
                    return turn
            before = None
            self._bell.acquire()

    def _handle(self, record: Record) -> None:
        try:
            done = self._handler(record)
        except BaseException as error:
            counts = self._judge.nack(record, reason=reason_of(error))
            if not isinstance(error, Exception):
                raise
            self._crew.tell(record, error, monotonic_ms(), counts=counts)
        else:
            ack_if_run(self._judge, record, done)


def ack_if_run(judge: Judge, record: Record, done: object) -> None:
    """Ack a record whose handler returned `done`, unless the handler's body never ran.

    Raises:
        InvalidArgument: `done` is a coroutine or a generator. The record is nacked.
    """
    if (mistake := _UNRUN.get(type(done))) is None:
        judge.ack(record)
        return
    if isinstance(done, types.CoroutineType):
        done.close()
    what, why, hint = mistake
    judge.nack(record, reason=f"the handler returned {what}")
    raise InvalidArgument(f"the handler returned {what}, but {why}", hint=hint)
