"""Track the start of an outage: a run of failed deliveries with no success in between.

An outage can outlast any single batch, which lives for at most `delivery_timeout_ms`. A problem
belongs to the current outage if it began before the last failure, or within the expiry time after
it.
"""

from ringlog.client.health import Health

PRODUCER_OUTAGE_EXPIRY_MS = 60_000
"""Time without failures after which a producer's outage expires. A success ends it sooner."""
PARTITION_OUTAGE_EXPIRY_MS = 5_000
"""The shorter expiry time for one partition, which may see no success if it is rarely written."""


class Outage:
    """The current outage of a partition or a producer. Uses monotonic time; any thread may read."""

    __slots__ = ("_expiry_ms", "_last")

    def __init__(self, expiry_ms: int = PRODUCER_OUTAGE_EXPIRY_MS) -> None:
        self._expiry_ms = expiry_ms
        self._last: tuple[Health, int] | None = None
        """The health report and the time of the last failure."""

    def record_failure(self, found: Health, now_ms: int) -> None:
        """Record a failed delivery and its health report."""
        self._last = self.backdate(found), now_ms

    def end(self) -> None:
        """End the outage, because a delivery has succeeded."""
        self._last = None

    def backdate(self, found: Health) -> Health:
        """Return the report with `since_ms` moved back to the start of its outage."""
        before = self.recent_failure(found.since_ms)
        if before is None:
            return found
        return found._replace(since_ms=min(before.since_ms, found.since_ms))

    def recent_failure(self, now_ms: int) -> Health | None:
        """Return the health report of the last failure, or None if there is no recent one."""
        last = self._last
        return last[0] if last is not None and now_ms - last[1] < self._expiry_ms else None
