"""Since when deliveries end badly, with none getting through in between.

Owns that time: a batch is never older than `delivery_timeout_ms`, and an outage may be. Must not
know batches, nor why they fail.

Invariants:
    OU1 Trouble that began before the last failure, or within a lull of it, is the same outage; what
        begins later is another.
"""

from ringlog.client.health import Health

FAILURE_COUNTS_MS = 60_000
"""The lull of a producer: any success ends its outage sooner."""
PARTITION_LULL_MS = 5_000
"""One that is seldom written hears of no success, though its broker is long back."""


class Outage:
    """Of one partition, or of all. Times are of the monotonic clock; any thread may read."""

    __slots__ = ("_last", "_lull_ms")

    def __init__(self, lull_ms: int = FAILURE_COUNTS_MS) -> None:
        self._lull_ms = lull_ms
        self._last: tuple[Health, int] | None = None
        """What the last failure said, and when it was."""

    def failed(self, found: Health, now_ms: int) -> None:
        """A delivery has ended badly, and that says `found`."""
        self._last = self.dated(found), now_ms

    def end(self) -> None:
        """One has got through."""
        self._last = None

    def dated(self, found: Health) -> Health:
        """`found`, since the beginning of the outage that it belongs to (OU1)."""
        before = self.news(found.since_ms)
        if before is None:
            return found
        return found._replace(since_ms=min(before.since_ms, found.since_ms))

    def news(self, now_ms: int) -> Health | None:
        """What the last failure said; None: there is none, or it is too long ago."""
        last = self._last
        return last[0] if last is not None and now_ms - last[1] < self._lull_ms else None
