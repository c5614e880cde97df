"""Threads that handle records, each with its verdict.

Owns the threads of `Consumer.run`, and the verdict on what they handle. What each of them gets is
`client.consumer.scheduler`'s. Must not know where records come from.

Invariants:
    WO1 What was begun is handled to its end before `with` is left, whatever happens to the reader;
        nothing is begun from then on. A handler that hangs is left behind.
    WO2 What a handler raises that is no `Exception`, such as SystemExit, ends all of it: nothing
        more is begun, and `with` raises it. Its record failed. So it is with a handler that gives
        a coroutine, as a lambda around `async def` does: nobody would await it.
    WO3 There are all threads or none: fewer would have taken the last that the process may have,
        and the client needs some to connect and to close.
    WO4 Once the consumer is to be closed in the background, a thread that has nothing to do ends:
        closing needs one, and the process may have no other.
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

_GENERATOR = "a generator", "nobody runs it", "use a handler without `yield`"
_UNRUN: dict[type, tuple[str, str, str]] = {
    types.CoroutineType: (
        "a coroutine",
        "nobody awaits it",
        "await it; a handler with `async` needs AsyncConsumer",
    ),
    types.GeneratorType: _GENERATOR,
    types.AsyncGeneratorType: _GENERATOR,
}
"""What a function gives whose body has not run: what it is, why that is wrong, and the hint."""


class Judge(Protocol):
    """What a worker needs of a consumer."""

    def ack(self, record: Record) -> bool:
        """The record was processed."""

    def nack(self, record: Record, delay_ms: int | None = None, reason: str = "") -> bool:
        """The record was not processed."""


class Workers:
    """See the module; a context manager that gives their crew."""

    def __init__(
        self,
        judge: Judge,
        handler: Callable[[Record], object],
        concurrency: int,
        make_crew: Callable[[threading.Semaphore, int], Crew],
        is_closing: Callable[[], bool] = lambda: False,
    ) -> None:
        """Threads that are not started yet.

        Args:
            judge: takes the verdicts.
            handler: of the application.
            concurrency: how many threads.
            make_crew: gives what tells so many what to do; who is idle waits for the first
                argument.
            is_closing: whether the consumer is to be closed in the background.
        """
        self._judge = judge
        self._handler = handler
        self._is_closing = is_closing
        self._bell = threading.Semaphore(0)
        self._crew = make_crew(self._bell, concurrency)
        self._concurrency = concurrency
        self._threads: list[threading.Thread] = []
        """Those that were started."""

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
                f"{NO_THREAD}: run() got {len(self._threads)} of the {self._concurrency} it needs",
                hint="lower concurrency, or raise the limit of this process (ulimit -u, pids.max); "
                "the consumer can still be used",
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
            log.warning("run() ends, and %d of its handlers do not: they hang", left_behind)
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
        except BaseException as error:  # noqa: BLE001 raised where `with` is left
            with self._crew.changed:
                self._crew.end(error)
                self._crew.leave(turn)

    def _next(self, before: Turn | None) -> Turn | None:
        """What to begin with after `before`; None: it is over."""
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
    """A handler has returned `done`: its record is processed, unless that is its unrun body.

    Raises:
        InvalidArgument: it is; the record has failed then.
    """
    if (mistake := _UNRUN.get(type(done))) is None:
        judge.ack(record)
        return
    if isinstance(done, types.CoroutineType):
        done.close()
    what, why, hint = mistake
    judge.nack(record, reason=f"the handler gave {what}")
    raise InvalidArgument(f"the handler gave {what}, and {why}", hint=hint)
