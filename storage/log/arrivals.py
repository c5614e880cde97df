"""When a log's records arrived, which their timestamps do not tell: a backfill has old ones.

The log notes one offset a second, and thins these samples as they age. A record's wait is therefore
too long by up to a second, or by a sixth. `segment-times` keeps the samples across a restart.
"""

from array import array
from bisect import bisect_left, bisect_right
from itertools import chain
from typing import Final

INTERVAL_MS: Final = 1_000
AGE_DIVISOR: Final = 16
"""Thinning keeps a sample that follows the previous one by this fraction of its age."""
MIN_THINNED: Final = 64


class Arrivals:
    """Offsets, each with the time at which it was appended. Neither ever decreases."""

    __slots__ = ("_offsets", "_thin_at", "_times_ms", "last_ms")

    def __init__(self) -> None:
        self._offsets = array("q")
        self._times_ms = array("q")
        self._thin_at = MIN_THINNED
        self.last_ms = -INTERVAL_MS
        """The time of the newest sample. The appends of the next `INTERVAL_MS` need none."""

    def note(self, offset: int, time_ms: int) -> None:
        """Note that the records from `offset` on were appended at `time_ms`."""
        later = bisect_right(self._times_ms, time_ms)
        if later < len(self._offsets):  # the clock was set back
            offset = min(offset, self._offsets[later])
        self.truncate(offset)
        self._offsets.append(offset)
        self._times_ms.append(time_ms)
        self.last_ms = time_ms
        if len(self._offsets) >= self._thin_at:
            self._thin()

    def _thin(self) -> None:
        offsets = self._offsets[:1]
        times_ms = self._times_ms[:1]
        for offset, time_ms in zip(self._offsets, self._times_ms, strict=True):
            if time_ms - times_ms[-1] > (self.last_ms - time_ms) // AGE_DIVISOR:
                offsets.append(offset)
                times_ms.append(time_ms)
        self._offsets = offsets
        self._times_ms = times_ms
        self._thin_at = len(offsets) + MIN_THINNED

    def truncate(self, offset: int) -> None:
        """Forget the samples from `offset` on."""
        index = bisect_left(self._offsets, offset)
        del self._offsets[index:], self._times_ms[index:]
        self.last_ms = self._times_ms[-1] if index else -INTERVAL_MS

    def time_of(self, offset: int) -> int | None:
        """Return when a record arrived. The first sample stands in for earlier records."""
        if not self._offsets:
            return None
        return self._times_ms[max(0, bisect_right(self._offsets, offset) - 1)]

    def flat(self) -> tuple[int, ...]:
        """Return the samples as `(offset, time, offset, time, ...)`."""
        return tuple(chain.from_iterable(zip(self._offsets, self._times_ms, strict=True)))
