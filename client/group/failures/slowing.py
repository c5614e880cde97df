"""How far a consumer slows down while records wait: the gap between calls, and a batch's size."""

import sys

from ringlog.client.group.failures.failed_call import DEFAULT_BACKOFF_MS, FailedCall

FIRST_GAP_MS = 10
MAX_GAP_MS = 5_000
MAX_COSTLY_GAP_MS = 120_000
"""The limit if each failed call costs a record, as with `max_attempts=1`."""
MIN_STAY_MS = 60_000
MAX_STAY_MS = 600_000


class Gap:
    """The least time between the starts of two calls."""

    def __init__(self) -> None:
        self.ms = 0
        self.is_wide = False
        """Whether it has doubled, so that more than one call has been lost."""
        self.turn = 0
        """Counts the failures during a gap. Each passes the turn to the next source of records."""
        self._started_ms = 0
        self.widened_ms = 0
        self._has_started = False
        """Whether a call has started since the gap last grew."""
        self._is_rate_limited = False

    @property
    def opens_ms(self) -> int:
        """The earliest start of the next call, or 0 without a gap."""
        return self._started_ms + self.ms if self.ms else 0

    def on_started(self, now_ms: int) -> None:
        """Note that a call starts during a gap."""
        self._started_ms = now_ms
        self._has_started = True

    def on_failure(self, call: FailedCall) -> None:
        """Note any failure, before `widen`."""
        self.turn += bool(self.ms) and self._is_new(call)

    def widen(
        self, call: FailedCall, backoff_ms: int, now_ms: int, *, is_costly: bool = False
    ) -> None:
        """Double the gap, unless the call ran beside one that has done so."""
        if self.ms and not self._is_new(call):
            return
        if not self.ms:
            self._started_ms = now_ms if call.began_ms is None else call.began_ms
        # A longer backoff asks for slow retries, and not for a stall after one lost connection.
        scale = min(1, backoff_ms / DEFAULT_BACKOFF_MS)
        first_ms = max(1, round(FIRST_GAP_MS * scale))
        most_ms = round((MAX_COSTLY_GAP_MS if is_costly else MAX_GAP_MS) * scale)
        self.ms = min(max(2 * self.ms, first_ms), most_ms)
        self.is_wide = self.ms > first_ms
        self.widened_ms = now_ms
        self._has_started = False
        self._is_rate_limited = call.response.is_rate_limit

    def _is_new(self, call: FailedCall) -> bool:
        return self._has_started and (call.began_ms is None or call.began_ms >= self.widened_ms)

    def on_success(self, count: int) -> None:
        """End the gap. Under a rate limit, the calls would then only rush into it again."""
        self.ms = self.ms >> 2 * max(1, count) if self._is_rate_limited else 0
        self.is_wide &= self.ms > 0

    def end(self) -> None:
        """Set the gap to zero."""
        self.ms = 0
        self.is_wide = False


class BatchSize:
    """Halves a batch that keeps waiting, because it may be too large, or hold a failing record.

    A first outage gets a whole period, so that a brief one leaves the batch as it is. After that,
    each failure halves it. A rate limit would only be made worse, so there each halving waits.
    """

    def __init__(self) -> None:
        self.waits_since_ms: int | None = None
        """When a batch first waited, since the last success."""
        self._size: int | None = None
        """The limit, or None while batches are full."""
        self._was_halved = False
        """Whether a batch has been halved since a full one last succeeded."""
        self._fails_since_ms = 0
        """When a batch first waited, since a full one last succeeded."""
        self._stays = False
        """Whether a success keeps the size for a time."""
        self._halve_ms = 0
        self._full_ms = 0

    def limit(self, now_ms: int) -> int:
        """Return the most records that the next batch may have."""
        if self.waits_since_ms is None and now_ms >= self._full_ms:
            self._size = None
        return self._size or sys.maxsize

    def on_wait(self, call: FailedCall, period_ms: int, now_ms: int) -> None:
        """Note that a batch waits."""
        if self.waits_since_ms is None:
            self.waits_since_ms = now_ms
            self._halve_ms = now_ms + period_ms
            if not self._was_halved:
                self._fails_since_ms = now_ms
            # Halving twice running may mean that full batches are too large, or only that a server
            # flaps. Small batches would slow down its recovery, so this waits for a minute.
            self._stays = now_ms >= self._fails_since_ms + MIN_STAY_MS
        if now_ms >= self._halve_ms or (self._was_halved and not call.response.is_rate_limit):
            self._size = (len(call.records) + 1) // 2
            self._was_halved = True
            self._halve_ms = now_ms + period_ms

    def on_success(self, now_ms: int) -> None:
        """Note that a batch has succeeded."""
        if self._size is None:
            self._was_halved = False
        elif self._stays and self.waits_since_ms is not None:
            # Searches for the size take a fifth of the time, even if each call times out.
            stay_ms = 4 * (now_ms - self.waits_since_ms)
            self._full_ms = now_ms + min(max(stay_ms, MIN_STAY_MS), MAX_STAY_MS)
        self.waits_since_ms = None
