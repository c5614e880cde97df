"""When a log's records arrived, which their timestamps do not tell: a backfill has old ones.

The log notes one offset a second, and thins these samples as they age. A record's wait is therefore
too long by up to a second, or by a sixth. `segment-times` keeps the samples across a restart,
and a replica that catches up gets the leader's. A lost sample can only lengthen a wait.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import chain
from typing import Final

from ringlog.storage.types import MAX_NUMBER

INTERVAL_MS: Final = 1_000
AGE_DIVISOR: Final = 16
"""Thinning keeps a sample that follows the previous one by this fraction of its age."""
MIN_THINNED: Final = 64
UNKNOWN_MS: Final = 1
"""The time of a sample for records of whose arrival nothing is known."""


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

    def copy(self, samples: Sequence[int], start: int, end: int) -> None:
        """Take over another log's `flat` samples for the records from `start` up to `end`."""
        offsets = samples[:-1:2]
        for index in range(max(0, bisect_right(offsets, start) - 1), bisect_left(offsets, end)):
            if (time_ms := samples[2 * index + 1]) > self.last_ms:
                self.note(max(start, offsets[index]), time_ms)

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
        """Return when a record arrived, or None if that is unknown."""
        index = bisect_right(self._offsets, offset) - 1
        if index < 0 or self._times_ms[index] == UNKNOWN_MS:
            return None
        return self._times_ms[index]

    def flat(self, start: int = 0, end: int = MAX_NUMBER) -> tuple[int, ...]:
        """Return the samples for a range of records as `(offset, time, offset, time, ...)`."""
        first = max(0, bisect_right(self._offsets, start) - 1)
        part = slice(first, bisect_left(self._offsets, end))
        pairs = zip(self._offsets[part], self._times_ms[part], strict=True)
        return tuple(chain.from_iterable(pairs))
