"""Background work of one connection: delayed retries, reconnections and q0 sends."""

import heapq
import itertools
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future

from ringlog._logs import contain_errors
from ringlog.client.clock import monotonic
from ringlog.client.runtime.signal_safe import new_condition

log = contain_errors(logging.getLogger(__name__))


_MAX_THREADS = 4
_IDLE_S = 1.0


class Workers:
    """A few threads that run calls when they are due. The threads exist only while needed."""

    def __init__(self) -> None:
        self._changed = new_condition()
        self._calls: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._threads = self._busy = 0
        self._closed = False

    def call_later(self, delay_s: float, call: Callable[[], object]) -> None:
        """Run a call after a delay, unless `close` comes first."""
        with self._changed:
            heapq.heappush(self._calls, (monotonic() + delay_s, next(self._order), call))
            self._wake()

    def submit[T](self, call: Callable[[], T]) -> Future[T]:
        """Run a call soon, so that the caller can stop waiting for it."""
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(call())
            except Exception as error:  # noqa: BLE001 the future raises it
                future.set_exception(error)

        self.call_later(0, run)
        return future

    def close(self) -> None:
        """Let the threads end. Calls that are not running yet are dropped."""
        with self._changed:
            self._closed = True
            self._calls.clear()
            self._changed.notify_all()

    def _wake(self) -> None:
        self._changed.notify()
        if self._calls and self._busy == self._threads < _MAX_THREADS:
            threading.Thread(target=self._run, name="ringlog-pubsub-worker", daemon=True).start()
            self._threads += 1

    def _next(self) -> Callable[[], object] | None:
        with self._changed:
            while not self._closed and self._changed.wait_for(
                lambda: self._calls or self._closed, _IDLE_S
            ):
                if self._calls and (wait_s := self._calls[0][0] - monotonic()) > 0:
                    self._changed.wait(wait_s)
                elif self._calls:
                    call = heapq.heappop(self._calls)[2]
                    self._busy += 1
                    self._wake()
                    return call
            self._threads -= 1
            return None

    def _run(self) -> None:
        while call := self._next():
            try:
                call()
            except Exception:
                log.exception("A background call failed.")
            with self._changed:
                self._busy -= 1
