"""Reconnection: a sender or receiver that is replaced when its connection fails."""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

from ringlog._logs import contain_errors
from ringlog.client.runtime.signal_safe import RLock
from ringlog.pubsub.errors import Closed
from ringlog.pubsub.workers import Workers

log = contain_errors(logging.getLogger(__name__))


_FIRST_PAUSE_S = 0.05
_MAX_PAUSE_S = 2.0


class Link[E]:
    """Holds the current endpoint (a sender or receiver) and the backoff between attempts."""

    def __init__(
        self, name: str, connect: Callable[[], E], discard: Callable[[E], None], workers: Workers
    ) -> None:
        self.name = name
        self.closed = threading.Event()
        self.current: E | None = connect()
        self._connect = connect
        self._discard = discard
        self._workers = workers
        self._lock = RLock()
        self._replacing = RLock()
        self._failed: list[E] = []
        self._connecting: Future[E] | None = None
        self._pause_s = 0.0
        self._last_error: type[Exception] | None = None

    @property
    def connecting(self) -> bool:
        """Whether `get_within` has started a reconnection and not yet returned its result."""
        return self._connecting is not None

    def check_open(self) -> None:
        """Raise `Closed` after `close`."""
        if self.closed.is_set():
            raise Closed(f"The {self.name} is closed. Create a new one.")

    def get(self) -> E:
        """Return the endpoint, reconnecting if the last one failed."""
        self.check_open()
        if (endpoint := self.current) is not None:
            return endpoint
        with self._replacing:
            self._discard_failed()
            endpoint = self.current or self._connect()
            with self._lock:
                if not self.closed.is_set():
                    self.current = endpoint
                    return endpoint
            self._discard(endpoint)
        return self.get()  # raises Closed

    def get_within(self, timeout_s: float) -> E | None:
        """Like `get`, but return None if reconnecting takes longer. One thread calls this."""
        self.check_open()
        if self._connecting is None:
            if (endpoint := self.current) is not None:
                return endpoint
            self._connecting = self._workers.submit(self.get)
        if not wait([self._connecting], timeout_s).done:
            return None
        done, self._connecting = self._connecting, None
        done.result()
        return self.current

    def _discard_failed(self) -> None:
        with self._replacing:
            while self._failed:
                try:
                    self._discard(self._failed.pop())
                except Exception:
                    log.debug("Could not close the failed %s.", self.name, exc_info=True)

    def succeeded(self) -> None:
        """Reset the backoff."""
        if self._pause_s:
            log.info("The %s has reconnected.", self.name)
            self._pause_s = 0.0

    def failed(self, error: Exception) -> float:
        """Discard the endpoint and return the number of seconds to wait before the next attempt."""
        self.check_open()
        repeated = self._pause_s and type(error) is self._last_error
        self._last_error = type(error)
        level = logging.DEBUG if repeated else logging.WARNING
        log.log(level, "The %s is reconnecting after an error: %r", self.name, error)
        if (endpoint := self._take()) is not None:
            self._failed.append(endpoint)  # closing it may wait for the broker
            self._workers.call_later(0, self._discard_failed)
        self._pause_s = min(_MAX_PAUSE_S, 2 * self._pause_s or _FIRST_PAUSE_S)
        return self._pause_s

    def close(self) -> E | None:
        """Stop reconnecting, and return the endpoint for the caller to close."""
        self.closed.set()
        if self._failed:
            self._discard_failed()
        return self._take()

    def _take(self) -> E | None:
        with self._lock:
            endpoint, self.current = self.current, None
            return endpoint
