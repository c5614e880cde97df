"""Rate limiting for log messages about recurring faults.

Occurrences are counted per key. To bound memory, the oldest key is evicted when there are
`MAX_KEYS`.
"""

EVERY_MS = 60_000
MAX_KEYS = 1_000


class _Entry:
    __slots__ = ("count", "due_ms", "last_ms", "left", "since_ms")

    def __init__(self, since_ms: int, due_ms: int) -> None:
        self.count = self.left = 0
        self.since_ms = self.last_ms = since_ms
        self.due_ms = due_ms


class LogThrottle:
    """Decides which occurrences of a recurring fault to log."""

    __slots__ = ("_after_ms", "_at_once", "_entries", "_every_ms")

    def __init__(self, *, after_ms: int = 0, every_ms: int = EVERY_MS, at_once: int = 1) -> None:
        """Log each key `at_once` times per `every_ms`, once it has persisted for `after_ms`."""
        self._after_ms = after_ms
        self._at_once = at_once
        self._every_ms = every_ms
        self._entries: dict[object, _Entry] = {}

    def count(self, key: object, now_ms: int) -> int:
        """Count one occurrence of the fault `key`.

        Returns:
            The number of occurrences since it was last logged, or 0 if it should not be logged now.
        """
        entry = self._entries.get(key)
        if entry is None or (self._after_ms and now_ms - entry.last_ms > self._every_ms):
            # After a quiet interval this counts as a new fault, which must persist for `after_ms`.
            self._entries.pop(key, None)
            if len(self._entries) >= MAX_KEYS:
                self._entries.pop(next(iter(self._entries)))
            entry = self._entries[key] = _Entry(now_ms, now_ms + self._after_ms)
        entry.count += 1
        entry.last_ms = now_ms
        if now_ms >= entry.due_ms:
            entry.due_ms = now_ms + self._every_ms
            entry.left = self._at_once
        if not entry.left:
            return 0
        entry.left -= 1
        count, entry.count = entry.count, 0
        return count

    def duration_ms(self, key: object, now_ms: int) -> int:
        """Return the time since the first occurrence of the fault, or 0 if there was none."""
        entry = self._entries.get(key)
        return 0 if entry is None else now_ms - entry.since_ms

    def clear(self, key: object) -> bool:
        """Forget a fault that has ended, and return True if it was ever logged."""
        entry = self._entries.pop(key, None)
        return entry is not None and entry.due_ms - entry.since_ms > self._after_ms
