"""How often the same trouble is told: not at once, then seldom, with how often it came.

Owns counts by key. Must not know the clock, or what is told.

Invariants:
    PC1 What comes a thousand times a second is told `at_once` times in `every_ms`.
    PC2 Memory is bounded: of more than `MAX_KEYS` keys the oldest are forgotten.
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
    """See the module."""

    __slots__ = ("_after_ms", "_at_once", "_every_ms", "_rows")

    def __init__(self, *, after_ms: int = 0, every_ms: int = EVERY_MS, at_once: int = 1) -> None:
        """What lasts for less than `after_ms` is not told at all."""
        self._after_ms = after_ms
        self._at_once = at_once
        self._every_ms = every_ms
        self._rows: dict[object, _Row] = {}

    def count(self, key: object, now_ms: int) -> int:
        """It came once more.

        Returns:
            How often it came since it was told last, to be told now; 0: not to be told now.
        """
        row = self._rows.get(key)
        if row is None or (self._after_ms and now_ms - row.last_ms > self._every_ms):
            # What did not come for so long was over, and has to last anew.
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
        """For how long it has come."""
        row = self._rows.get(key)
        return 0 if row is None else now_ms - row.since_ms

    def over(self, key: object) -> bool:
        """It has ended: begin anew. Returns whether it had been told."""
        row = self._rows.pop(key, None)
        return row is not None and row.due_ms - row.since_ms > self._after_ms
