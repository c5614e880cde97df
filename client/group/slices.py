"""How lots share a member's time, with each other and with records that need no care.

Owns the clocks. Must not know partitions but by their number and place, nor what a lot is.

Invariants:
    SLC1 Records that need no care get a break between two lots, each `SLICE_MS`; where that
        takes longer, lots have as much time then. So they do while a lot waits for a long job,
        but for one that began in such a break: else the lot might wait for ever.
    SLC2 Partitions that need care take turns too, each `SLICE_MS`.
    SLC3 Lots of records that keep failing rest after `SLICE_MS`, for as long as they have taken.
"""

import sys

SLICE_MS = 2_000
BREAK_MS = 200
"""For the others to be fetched and handed out. The next lot waits until that is settled."""


class Slices:
    """See the module."""

    def __init__(self) -> None:
        self.break_until_ms: int | None = None
        """End of the break; set until the lot behind it is named."""
        self.rest_until_ms = self._spent_ms = 0
        """End of the last rest (SLC3), and what such lots have taken since."""
        self._slice_until_ms: int | None = None
        """When there is the next."""
        self._place = self._stays_until_ms = 0
        """Among the partitions, of the one whose lots come first; and for how long."""
        self._old_serial = sys.maxsize
        """Blocks up to this one were out before the last break."""

    @property
    def has_begun(self) -> bool:
        """Whether a lot was named, or has given way, since no partition needed care."""
        return self._slice_until_ms is not None or self.break_until_ms is not None

    def is_break(self, now_ms: int, *, has_care: bool) -> bool:
        """Whether no lot is chosen now; `has_care`: some partition needs care."""
        if not has_care:
            self._slice_until_ms = self.break_until_ms = None
        elif self._slice_until_ms is not None and now_ms >= self._slice_until_ms:
            self._begin_break(now_ms)
        return self.break_until_ms is not None and now_ms < self.break_until_ms

    def spend(self, took_ms: int, now_ms: int) -> None:
        """The lot of a record that keeps failing is over (SLC3)."""
        self._spent_ms += took_ms
        if self._spent_ms >= SLICE_MS:
            self.rest_until_ms, self._spent_ms = now_ms + self._spent_ms, 0

    def order(self, count: int, now_ms: int) -> list[int]:
        """Places of so many partitions, as they are asked for a lot."""
        first = self._place + (0 < self._stays_until_ms <= now_ms)
        return [(first + step) % count for step in range(count)]

    def chosen(self, place: int, now_ms: int, *, is_first: bool) -> None:
        """The partition there has one; `is_first`: none was asked before it."""
        if not is_first or now_ms >= self._stays_until_ms:
            self._place, self._stays_until_ms = place, now_ms + SLICE_MS

    def gives_way(self, newest_serial: int, now_ms: int) -> bool:
        """A lot has waited for `SLICE_MS`, for blocks up to that one: whether a break begins."""
        is_old = 0 < newest_serial <= self._old_serial
        if is_old:
            self._old_serial = newest_serial
            self._begin_break(now_ms)
        return is_old

    def named(self, now_ms: int) -> None:
        """All else is settled, and a lot goes out."""
        self._old_serial = sys.maxsize
        if self._slice_until_ms is None:
            took_ms = 0 if self.break_until_ms is None else now_ms - self.break_until_ms
            self._slice_until_ms, self.break_until_ms = now_ms + max(SLICE_MS, took_ms), None

    def _begin_break(self, now_ms: int) -> None:
        self._slice_until_ms, self.break_until_ms = None, now_ms + BREAK_MS
