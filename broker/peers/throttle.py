"""The rate limit for copying logs to new replicas, like Kafka's replication quotas (KIP-73).

This is a token bucket that can go into debt: a read is let through in full, and the next one waits
until that debt is paid off. All partitions share the bucket, and each leader decides which of its
followers to throttle (see `replication.leader`).

Nothing is dropped. Data waits here after it has been read, at most one read per partition. A
changed rate takes effect within `RECHECK_MS`, even for data that is already waiting.
"""

from collections import deque
from collections.abc import Callable
from math import ceil

from ringlog.broker.runtime.links import Clock

RECHECK_MS = 1000


class CopyThrottle:
    """The replica copy throttle of one broker. Reactor thread only."""

    def __init__(self, clock: Clock, *, bytes_per_second: int) -> None:
        """`bytes_per_second` applies unless a reassignment plan sets its own rate."""
        self._clock = clock
        self._bytes_per_second = bytes_per_second
        self._waiting: deque[tuple[int, Callable[[], int], Callable[[], None]]] = deque()
        self._is_busy = False
        """True while the queue is being processed or a timer is set to resume it."""
        self._debt_bytes = 0.0
        """Bytes let through that elapsed time had not yet paid off at `_paid_ms`."""
        self._paid_ms = clock.monotonic_ms()

    def acquire(self, size_bytes: int, speed: Callable[[], int], then: Callable[[], None]) -> None:
        """Call `then` when `size_bytes` may be sent, which can be immediately.

        `speed` returns the reassignment plan's rate in bytes per second, or 0 for the default.
        """
        self._waiting.append((size_bytes, speed, then))
        if not self._is_busy:
            self._process_queue()

    def _process_queue(self) -> None:
        self._is_busy = True
        while self._waiting:
            size_bytes, speed, then = self._waiting[0]
            wait_ms = self._pay(speed() or self._bytes_per_second)
            if wait_ms > 0:
                now_ms = self._clock.monotonic_ms()
                self._clock.call_at(now_ms + min(wait_ms, RECHECK_MS), self._process_queue)
                return
            self._waiting.popleft()
            self._debt_bytes = size_bytes  # idle time earns no credit
            then()
        self._is_busy = False

    def _pay(self, bytes_per_second: int) -> int:
        """Reduce the debt by the elapsed time, and return the milliseconds left to wait."""
        now_ms = self._clock.monotonic_ms()
        paid = (now_ms - self._paid_ms) * bytes_per_second / 1000
        self._paid_ms = now_ms
        self._debt_bytes -= paid
        return ceil(1000 * self._debt_bytes / bytes_per_second)
