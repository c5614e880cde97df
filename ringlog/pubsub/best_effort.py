"""The buffer of a q0 producer, which keeps `send` from waiting for a broker that is down."""

import logging
import math
from collections import deque
from collections.abc import Callable, Mapping

from ringlog._logs import contain_errors
from ringlog.client.clock import monotonic
from ringlog.client.runtime.signal_safe import new_condition
from ringlog.pubsub.workers import Workers

log = contain_errors(logging.getLogger(__name__))

_MAX_BYTES = 16 << 20
_OVERHEAD_BYTES = 1024
_STALLED_S = 0.25
_FLUSH_TIMEOUT_S = 5.0
_BATCH = 100


class Outbox:
    """Sends messages in order in the background.

    `send` makes one attempt. It returns 0, or after a failure the seconds to wait before the next.
    """

    def __init__(self, workers: Workers, send: Callable[[bytes, Mapping[str, str]], float]) -> None:
        self._workers = workers
        self._send = send
        self._changed = new_condition()
        self._messages: deque[tuple[bytes, Mapping[str, str]]] = deque()
        self._bytes = 0
        self._draining = False
        self._sent_at = monotonic()
        from ringlog.client.hooks import os_exit, uvicorn_signal
        from ringlog.client.network import shutdown  # it loads ZeroMQ
        from ringlog.client.runtime import forks

        forks.notice()  # it empties `buffers`
        shutdown.buffers.add(self)
        os_exit.install()
        uvicorn_signal.install()

    def put(self, body: bytes, properties: Mapping[str, str]) -> None:
        """Add a message. If the buffer is full, wait only as long as the broker takes messages."""
        with self._changed:
            while self._bytes >= _MAX_BYTES:
                if (wait_s := self._sent_at + _STALLED_S - monotonic()) <= 0:
                    return
                self._changed.wait(wait_s)
            self._messages.append((body, properties))
            self._bytes += len(body) + _OVERHEAD_BYTES
            if not self._draining:
                self._draining, self._sent_at = True, monotonic()
                self._workers.call_later(0, self._drain)

    def flush(self, timeout: float | None = None) -> None:
        """Wait until the buffer is empty, or the broker has taken nothing for some seconds."""
        deadline = math.inf if timeout is None else monotonic() + timeout
        with self._changed:
            while self._messages:
                if (wait_s := min(self._sent_at + _FLUSH_TIMEOUT_S, deadline) - monotonic()) <= 0:
                    return
                self._changed.wait(wait_s)

    close = flush

    def _drain(self) -> None:
        pause_s = 0.0
        for _ in range(min(_BATCH, len(self._messages))):
            try:
                pause_s = self._send(*self._messages[0])
            except Exception as error:  # noqa: BLE001 the caller of `send` has moved on
                log.warning("Dropped a q0 message: %r", error)
            with self._changed:
                self._changed.notify_all()
                if pause_s:
                    self._messages.clear()
                    self._bytes = 0
                    break
                self._bytes -= len(self._messages.popleft()[0]) + _OVERHEAD_BYTES
                self._sent_at = monotonic()
        with self._changed:
            self._draining = bool(self._messages or pause_s)
            if self._draining:
                self._workers.call_later(pause_s, self._drain)
