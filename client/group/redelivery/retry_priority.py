"""Decide when a due retry overtakes the prefetched records.

Iteration and `run` prefetch hundreds of records. If each takes a second, a retry that waited for
all of them would be delivered minutes after its backoff ended.

- A fetched retry waits `RETRY_WAIT_MS` for the prefetched records. Fast work finishes in that time,
  so nothing has to be taken back and decoded twice.
- After retries, the other records get as much time as the retries took. Otherwise two records that
  keep failing would starve all others.
"""

from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.record import Record

RETRY_WAIT_MS = 200


class RetryPriority:
    """The retry priority state of one member. All times are monotonic."""

    def __init__(self) -> None:
        self._ready_ms: int | None = None
        """When a fetched retry started to wait for prefetched records."""
        self._out_ms: int | None = None
        """When the retries that are currently in flight started."""
        self._rest_until_ms = 0
        self._was_due = False

    def take_overtaken(self, prefetched: PrefetchQueue) -> list[Record]:
        """Remove and return the prefetched records if `is_due` was true since the last call."""
        was_due, self._was_due = self._was_due, False
        return prefetched.take_next(len(prefetched)) if was_due else []

    def is_due(self, now_ms: int, *, waits: bool, is_out: bool) -> bool:
        """Return True if prefetched records must make way for a retry. Call this every tick.

        Args:
            now_ms: The current time.
            waits: Whether a retry has been fetched and prefetched records are queued before it.
            is_out: Whether an earlier retry is still in flight.
        """
        if is_out and self._out_ms is None:
            self._out_ms = now_ms
        elif not is_out and self._out_ms is not None:
            self._rest_until_ms, self._out_ms = 2 * now_ms - self._out_ms, None
        if not waits:
            self._ready_ms = None
            return False
        if self._ready_ms is None:
            self._ready_ms = now_ms
        is_due = not is_out and now_ms >= max(self._ready_ms + RETRY_WAIT_MS, self._rest_until_ms)
        self._was_due |= is_due
        return is_due
