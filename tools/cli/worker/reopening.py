"""Close and open the lifespan of a worker that has slowed down, before its next call.

A closed connection raises the same errors as a server that is down, so calls that reuse it never
succeed. The failure policy knows nothing of this module. It sees only calls that succeed or fail.

- The lifespan is reopened only after an error that may come from a connection that it holds.
- A lifespan that is slow to open, as when it loads a model, is reopened less often.
- It is closed and opened on the main thread or task, which opened it first. A call asks for that,
  and waits.
- No call runs while the lifespan is being reopened or is closed. If opening fails, the call that
  asked fails with an outage error. Each further call asks again.
- The call waits for the running ones, or slow calls could overlap for ever. If they take too long,
  it runs without a reopening, so that a hung call does not stop the worker.
"""

import asyncio
import contextvars
import inspect
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.group.failures.causes import OUTAGES, ErrorClasses, cause_of
from ringlog.client.runtime.handler_context import CallerContext, Values
from ringlog.client.runtime.log_throttle import LogThrottle
from ringlog.tools.cli.worker.held_connections import is_from_held_connection
from ringlog.tools.cli.worker.lifespan import AsyncOpenLifespan, OpenLifespan
from ringlog.tools.cli.worker.log_format import log_to_stderr
from ringlog.tools.cli.worker.unfinished import Handler

CHECK_S = 0.02
WAIT_PER_OPENING = 3
"""Calls must have failed for so many times as long as it last took to open the lifespan."""
MAX_WAIT_S = 30.0
"""How long a call waits for the running ones, unless half of `--max-processing` is less."""

log = logging.getLogger("ringlog.worker")

_known_values: contextvars.ContextVar[Values | None] = contextvars.ContextVar(
    "ringlog_lifespan_values", default=None
)
"""The values of `Reopener._values` that this handler's thread or task has set."""


class Reopener:
    """Decides when the lifespan is reopened, and keeps the function's calls away meanwhile."""

    def __init__(
        self,
        consumer: Consumer | AsyncConsumer,
        ask_main: Callable[[], object],
        *,
        pause_on: ErrorClasses,
        opening_s: float,
        shares_all_values: bool,
    ) -> None:
        """`ask_main` must make the main thread or task call `reopen` or `reopen_async`.

        `shares_all_values` is False if the function runs on several threads.
        """
        self._consumer = consumer
        self._ask_main = ask_main
        self._pause_on = pause_on
        self._shares_all_values = shares_all_values
        self._throttle = LogThrottle()
        self._values: Values = {}
        """The context variables that reopenings have set. It is replaced, and never changed."""
        self._lock = threading.Lock()
        """Guards the attributes below."""
        self._running = 0
        self._opening_s = opening_s
        self._failed_s: float | None = None
        """When a call first failed, since the lifespan was opened or a call succeeded."""
        self._is_reopening = False
        self._open_error: BaseException | None = None
        """Why the lifespan is closed, or None if it is open."""
        self._is_stopping = False

    # -- Called by the handlers --------------------------------------------------------------

    def guarding(self, handler: Handler) -> Handler:
        """Wrap a blocking handler."""

        def handle(given: Any) -> object:  # noqa: ANN401 a record or a batch
            if not self._begin_at_once():
                for _ in self._wait_for_turn():
                    time.sleep(CHECK_S)
            try:
                if self._values:
                    self._set_values()
                result = handler(given)
            except BaseException as error:
                self._end_with_error(error)
                raise
            self._end()
            return result

        return handle

    def guarding_async(self, handler: Handler) -> Handler:
        """Wrap a handler that may return an awaitable."""

        async def handle(given: Any) -> object:  # noqa: ANN401 as above
            if not self._begin_at_once():
                for _ in self._wait_for_turn():
                    await asyncio.sleep(CHECK_S)
            try:
                if self._values:
                    self._set_values()
                result = handler(given)
                if inspect.isawaitable(result):
                    result = await result
            except BaseException as error:
                self._end_with_error(error)
                raise
            self._end()
            return result

        return handle

    def _begin_at_once(self) -> bool:
        """Count a call as running if nothing has failed. This saves the cost of a generator."""
        with self._lock:
            if self._failed_s is not None or self._is_reopening or self._open_error is not None:
                return False
            self._running += 1
            return True

    def _wait_for_turn(self) -> Iterator[None]:
        """Yield whenever the caller must sleep. End with its call counted as running, or raise."""
        began_s = time.monotonic()
        has_asked = False
        while True:
            with self._lock:
                is_closed = self._open_error is not None
                if self._is_stopping and (self._is_reopening or is_closed):
                    raise ConnectionError("the worker stopped while its lifespan was closed")
                if self._is_reopening:
                    pass
                elif has_asked and self._open_error is not None:
                    raise self._as_outage(self._open_error)
                elif not is_closed and (has_asked or not self._is_due):
                    self._running += 1
                    return
                elif not self._running:  # always true if the lifespan is closed
                    self._is_reopening = True
                    has_asked = True
                    self._ask_main()
                elif self._has_waited_enough(began_s):
                    self._running += 1
                    break
            yield
        self._warn("not reopening the lifespan, because an earlier call is still running")

    @property
    def _is_due(self) -> bool:
        if self._is_stopping or self._failed_s is None:
            return False
        if time.monotonic() < self._failed_s + WAIT_PER_OPENING * self._opening_s:
            return False
        return self._consumer._has_slowed_down  # noqa: SLF001 not for applications

    def _has_waited_enough(self, began_s: float) -> bool:
        """The wait counts towards `--max-processing`, so it must leave time for the call."""
        stored: dict[str, Any] = self._consumer.group_settings()
        limit_s: float = min(MAX_WAIT_S, stored["max_processing_ms"] / 1000 / 2)
        return time.monotonic() - began_s >= limit_s

    def _as_outage(self, error: BaseException) -> BaseException:
        """Return an error for which the failure policy does not blame the record."""
        if isinstance(error, Exception) and cause_of(error, self._pause_on) in OUTAGES:
            return error
        outage = ConnectionError(f"opening the lifespan raised {error!r}")
        outage.__cause__ = error
        return outage

    def _set_values(self) -> None:
        values = self._values
        if _known_values.get() is not values:
            _known_values.set(values)
            for variable, value in values.items():
                variable.set(value)

    def _end(self) -> None:
        with self._lock:
            self._running -= 1
            self._failed_s = None

    def _end_with_error(self, error: BaseException) -> None:
        if not isinstance(error, Exception):  # a cancellation, for example, is no failure
            self._end()
            return
        may_be_dead = False
        try:
            may_be_dead = is_from_held_connection(error, self._pause_on)
        finally:
            with self._lock:
                self._running -= 1
                if self._failed_s is None and may_be_dead:
                    self._failed_s = time.monotonic()

    # -- Called by the main thread or task ---------------------------------------------------

    def reopen(self, lifespan: OpenLifespan) -> None:
        """Close and open a blocking lifespan."""
        with self._closing():
            lifespan.close()
        with self._opening():
            lifespan.open()

    async def reopen_async(self, lifespan: AsyncOpenLifespan) -> None:
        """Close and open the lifespan of an async function."""
        with self._closing():
            await lifespan.close()
        with self._opening():
            await lifespan.open()

    def stop(self) -> None:
        """Note that nothing will be reopened any more, so that no call waits for that."""
        with self._lock:
            self._is_stopping = True

    @contextmanager
    def _closing(self) -> Iterator[None]:
        try:
            yield
        except (Exception, SystemExit) as error:  # noqa: BLE001 usual for a dead connection
            self._warn("closing the lifespan raised an exception; opening it anyway", error)

    @contextmanager
    def _opening(self) -> Iterator[None]:
        """Let the calls continue after the block. If a signal interrupts it, `stop` does that."""
        before = contextvars.copy_context()
        began_s = time.monotonic()
        open_error = None
        try:
            yield
        except (Exception, SystemExit) as error:  # noqa: BLE001 the waiting call raises it
            open_error = error
        log_to_stderr()  # the lifespan may have configured logging again
        if open_error is None:
            self._note_values(before)
            log.info("reopened the lifespan")
        else:
            self._warn("cannot open the lifespan; the next call tries again", open_error)
        with self._lock:
            self._open_error = open_error
            self._opening_s = time.monotonic() - began_s
            self._failed_s = None
            self._is_reopening = False

    def _note_values(self, before: contextvars.Context) -> None:
        """Pass on the lifespan's context variables, since the handlers have copies of old ones."""
        values = CallerContext().values_for_thread(is_alone=self._shares_all_values)
        self._values = self._values | {
            variable: value
            for variable, value in values.items()
            if variable not in before or before[variable] is not value
        }

    def _warn(self, text: str, error: BaseException | None = None) -> None:
        with self._lock:
            is_due = self._throttle.count((text, type(error)), round(1000 * time.monotonic()))
        if is_due:
            log.warning("%s", text, exc_info=error)


async def reopen_until(
    stop: asyncio.Event, asked: asyncio.Event, reopener: Reopener, lifespan: AsyncOpenLifespan
) -> None:
    """Reopen the lifespan in this task whenever `asked` is set. `stop` cancels a reopening."""

    async def cancel_at_stop(scope: asyncio.Timeout) -> None:
        await stop.wait()
        scope.reschedule(0)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as scope:
            canceller = asyncio.create_task(cancel_at_stop(scope))
            try:
                while not stop.is_set():
                    await asked.wait()
                    asked.clear()
                    await reopener.reopen_async(lifespan)
            finally:
                canceller.cancel()
