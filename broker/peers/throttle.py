"""How fast replicas that are new are filled: what is read from the disk for them may wait.

Owns when the next bytes may leave. Must not know who moves, nor how bytes travel, nor whose copy
may wait: the leader of each partition says so (`replication.leader`, LD10).

Invariants:
    CP1 Over any time longer than one read, all of them together take no more than the speed that
        each was asked for.
    CP2 Nothing is dropped, and what waits has been read: at most one read of each partition.
    CP3 Another speed holds within `LOOK_MS`, also for what waits.

Source: a token bucket that may go into debt; Kafka's replication quotas (KIP-73).
"""

from collections import deque
from collections.abc import Callable
from math import ceil

from ringlog.broker.runtime.links import Clock

LOOK_MS = 1000


class CopyPace:
    """Of one broker, on the reactor thread."""

    def __init__(self, clock: Clock, *, bytes_per_second: int) -> None:
        """`bytes_per_second` holds where no plan names another speed."""
        self._clock = clock
        self._bytes_per_second = bytes_per_second
        self._waiting: deque[tuple[int, Callable[[], int], Callable[[], None]]] = deque()
        self._is_busy = False
        """Whether somebody goes through those that wait, now or by a timer."""
        self._debt_bytes = 0.0
        """Let through, and not paid for by time at `_paid_ms`."""
        self._paid_ms = clock.monotonic_ms()

    def let(self, size_bytes: int, speed: Callable[[], int], then: Callable[[], None]) -> None:
        """Call `then` when `size_bytes` more may leave; perhaps at once.

        `speed` gives the bytes per second of the plan; 0: there is none.
        """
        self._waiting.append((size_bytes, speed, then))
        if not self._is_busy:
            self._go_on()

    def _go_on(self) -> None:
        self._is_busy = True
        while self._waiting:
            size_bytes, speed, then = self._waiting[0]
            wait_ms = self._pay(speed() or self._bytes_per_second)
            if wait_ms > 0:
                now_ms = self._clock.monotonic_ms()
                self._clock.call_at(now_ms + min(wait_ms, LOOK_MS), self._go_on)
                return
            self._waiting.popleft()
            self._debt_bytes = size_bytes  # time that nobody used is no credit
            then()
        self._is_busy = False

    def _pay(self, bytes_per_second: int) -> int:
        """Let the time since the last payment pay; the milliseconds that are still missing."""
        now_ms = self._clock.monotonic_ms()
        paid = (now_ms - self._paid_ms) * bytes_per_second / 1000
        self._paid_ms = now_ms
        self._debt_bytes -= paid
        return ceil(1000 * self._debt_bytes / bytes_per_second)
