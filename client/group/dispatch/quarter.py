"""Limit the records that wait after an outage error to a quarter of the handlers and permits."""

from ringlog.client.group.failures.slowing import FIRST_GAP_MS

PARTS = 4
MAX_OWED_PERMITS = 32
"""A long outage must not keep its records from their retries long after it has ended."""


class Quarter:
    """Says how many calls of waiting records may start while other records are ready.

    They may use a quarter of the handlers at once. With fewer than four handlers that is too many,
    so the other records then get the handlers to themselves after each such call that fails.
    """

    def __init__(self) -> None:
        self._closed_until_ms = 0
        self._owed_permits = 0

    def room(self, handlers: int, now_ms: int, *, counts_permits: bool) -> int:
        """Return how many handlers may have a waiting record now."""
        if now_ms < self._closed_until_ms or (counts_permits and self._owed_permits):
            return 0
        return max(1, handlers // PARTS)

    def on_started(self) -> None:
        """Note that any call has used a permit."""
        self._owed_permits = max(0, self._owed_permits - 1)

    def charge_permit(self) -> None:
        """Note a call whose record waits. A quick refusal takes no time, but it takes a permit."""
        self._owed_permits = min(self._owed_permits + PARTS, MAX_OWED_PERMITS)

    def charge_time(self, handlers: int, began_ms: int, now_ms: int, *, gap_ms: int) -> None:
        """Note that the call of a waiting record has failed again."""
        fair_ms = PARTS * (now_ms - began_ms) * max(1, handlers // PARTS) // handlers
        # However quick the failure was, the gap after it holds up all handlers. A longer gap means
        # that the other records fail too, so they lose nothing by it.
        after_gap_ms = now_ms + PARTS * min(gap_ms, FIRST_GAP_MS)
        self._closed_until_ms = max(self._closed_until_ms, began_ms + fair_ms, after_gap_ms)
