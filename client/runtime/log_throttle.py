"""Rate limiting for log messages about recurring faults.

Occurrences are counted per key. To bound memory, the oldest key is evicted when there are
`MAX_KEYS`.
"""

EVERY_MS = 60_000
MAX_KEYS = 1_000


class _Row:
    __slots__ = ("count", "due_ms", "last_ms", "left", "since_ms")

    def __init__(self, since_ms: int, due_ms: int) -> None:
        self.count = self.left = 0
        self.since_ms = self.last_ms = since_ms
        self.due_ms = due_ms


class Pace:
    """Decides which occurrences of a recurring fault to log."""

    __slots__ = ("_after_ms", "_at_once", "_every_ms", "_rows")

    def __init__(self, *, after_ms: int = 0, every_ms: int = EVERY_MS, at_once: int = 1) -> None:
        """Log each key `at_once` times per `every_ms`, once it has persisted for `after_ms`."""
        self._after_ms = after_ms
        self._at_once = at_once
        self._every_ms = every_ms
        self._rows: dict[object, _Row] = {}

    def count(self, key: object, now_ms: int) -> int:
        """Count one occurrence of the fault `key`.

        Returns:
            The number of occurrences since it was last logged, or 0 if it should not be logged now.
        """
        row = self._rows.get(key)
        if row is None or (self._after_ms and now_ms - row.last_ms > self._every_ms):
            # After a quiet interval this counts as a new fault, which must persist for `after_ms`.
            self._rows.pop(key, None)
            if len(self._rows) >= MAX_KEYS:
                self._rows.pop(next(iter(self._rows)))
            row = self._rows[key] = _Row(now_ms, now_ms + self._after_ms)
        row.count += 1
        row.last_ms = now_ms
        if now_ms >= row.due_ms:
            row.due_ms = now_ms + self._every_ms
            row.left = self._at_once
        if not row.left:
            return 0
        row.left -= 1
        count, row.count = row.count, 0
        return count

    def lasts_ms(self, key: object, now_ms: int) -> int:
        """Return the time since the first occurrence of the fault, or 0 if there was none."""
        row = self._rows.get(key)
        return 0 if row is None else now_ms - row.since_ms

    def over(self, key: object) -> bool:
        """Forget a fault that has ended, and return True if it was ever logged."""
        row = self._rows.pop(key, None)
        return row is not None and row.due_ms - row.since_ms > self._after_ms
