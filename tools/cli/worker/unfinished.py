"""Let a worker exit although a call that it gave up on still has a thread.

`asyncio.run` and the interpreter wait for the threads of executors without a limit. So a call that
hangs in `asyncio.to_thread`, or in a pool of its own, would keep the stopped worker alive for good.
"""

import asyncio
import atexit
import logging
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import CoroutineType
from typing import Any

import msgspec

from ringlog.client import Record
from ringlog.client.network import lost_records
from ringlog.tools.cli.exits import Exit

EXIT_WAIT_S = 3.0

Handler = Callable[[Any], object]

log = logging.getLogger("ringlog.worker")


class Call(msgspec.Struct, frozen=True):
    """One call of the function. A struct is several times as quick to create as a named tuple."""

    record: Record | None
    """None for a batch, which must be freed before the next is decoded."""
    began_s: float


class UnfinishedCalls:
    """Knows whether a call is still running, or was cancelled."""

    def __init__(self) -> None:
        self._running_threads: set[int] = set()
        self._was_cancelled = False
        self._latest: Call | None = None
        self.running_value: Callable[[], Record | None] = lambda: None
        """Returns the record of a running call that the consumer makes without `tracking`."""
        self.on_duration: Callable[[float], None] | None = None
        """Gets the seconds that each call took, even if it failed. Any thread may call it."""
        self.on_error: Callable[[Exception], None] = lambda _: None
        """Gets the exception of each call that has failed."""

    @property
    def latest(self) -> Call | None:
        """The call that began last.

        A call without `tracking` follows a tracked one within milliseconds, and shares its time.
        """
        record = self.running_value()
        call = self._latest
        return call if record is None or call is None else Call(record, call.began_s)

    def _note_end(self, call: Call) -> None:
        if self.on_duration is not None:
            self.on_duration(time.monotonic() - call.began_s)

    def tracking(self, handler: Handler) -> Handler:
        """Wrap a blocking handler."""

        def handle(given: Record | list[Record]) -> object:
            call = self._latest = Call(None if isinstance(given, list) else given, time.monotonic())
            thread = threading.get_ident()
            self._running_threads.add(thread)
            try:
                return handler(given)
            except Exception as error:
                self.on_error(error)
                raise
            finally:
                self._running_threads.discard(thread)
                if self.on_duration is not None:  # this check costs less than the call
                    self._note_end(call)

        return handle

    def tracking_async(self, handler: Handler) -> Handler:
        """Wrap a handler that may return a coroutine."""

        async def finish(call: Call, result: Awaitable[object]) -> object:
            try:
                return await result
            except asyncio.CancelledError:
                self._was_cancelled = True
                raise
            except Exception as error:
                self.on_error(error)
                raise
            finally:
                self._note_end(call)

        def handle(given: Record | list[Record]) -> object:
            call = self._latest = Call(None if isinstance(given, list) else given, time.monotonic())
            result = handler(given)
            return finish(call, result) if isinstance(result, CoroutineType) else result

        return handle

    @contextmanager
    def limiting_exit(self, exit_code: Callable[[], int]) -> Iterator[None]:
        """If the block leaves a call unfinished, limit the wait for threads that follows it.

        Otherwise there is no limit, because those threads may do the work of acked records.
        `exit_code` returns the code for a block that has not failed.
        """
        failure = None
        try:
            yield
        except (Exception, SystemExit) as error:
            failure = error
            raise
        finally:
            if self._running_threads or self._was_cancelled or self.running_value() is not None:
                code = exit_code() if failure is None else Exit.FAILED
                timer = threading.Timer(EXIT_WAIT_S, _exit, [failure, code])
                timer.daemon = True
                timer.start()
                atexit.register(timer.cancel)  # the first to run, once all threads have ended


def _exit(failure: BaseException | None, code: int) -> None:
    try:
        log.warning("exiting without the threads of unfinished calls", exc_info=failure)
        atexit._run_exitfuncs()  # noqa: SLF001 the application's producers and logs must flush
        sys.stdout.flush()
    finally:
        os._exit(lost_records.exit_code(code))
