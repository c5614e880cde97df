"""The offset behind all that a partition in memory has ever given out, kept on disk.

Owns how far ahead it is reserved, and its mark in `durable-marks` of the data directory. Must not
know logs or records. The next life of the partition begins there, so that readers and groups meet
a gap, as after retention, and never other records at offsets that they have passed.

Invariants:
    OC1 It is durable at or above the end of a batch before that is written, and so before anybody
        can hear of its offsets.
    OC2 It comes down only to the end of a log that is closed: a stop in order skips no offset.
    OC3 It is ahead by as much as this life has used, within `LEAST_AHEAD` and `MOST_AHEAD`: a busy
        partition seldom waits for the disk, and a crash skips few offsets of a quiet one.
"""

from typing import Final

from ringlog.storage.state.durable_marks import DurableMarks, Mark, MarkKey
from ringlog.storage.types import Offset, Position

LEAST_AHEAD: Final = 1_000
MOST_AHEAD: Final = 1_000_000


class OffsetCeiling:
    """Of one life of one partition. Used by one job at a time.

    Attributes:
        first: offset at which this life begins.
    """

    __slots__ = ("_key", "_marks", "_reserved", "first")

    def __init__(self, marks: DurableMarks, key: MarkKey) -> None:
        """Read it from the marks of the data directory. Raises DamagedState."""
        mark = marks.get(key)
        self._marks = marks
        self._key = key
        self.first = self._reserved = Offset(0) if mark is None else mark.position.offset

    def cover(self, end: Offset) -> None:
        """Offsets below `end` are about to be used (OC1). Raises LogDirFailed, DiskFull."""
        if end > self._reserved:
            reserved = Offset(end + min(max(end - self.first, LEAST_AHEAD), MOST_AHEAD))
            self._marks.put(self._key, _mark(reserved))
            self._marks.flush()
            self._reserved = reserved

    def close(self, end: Offset) -> None:
        """The log ends at `end` for good (OC2). Raises LogDirFailed, DiskFull."""
        if end < self._reserved:
            self._marks.lower(self._key, _mark(end))
            self._reserved = end


def _mark(offset: Offset) -> Mark:
    return Mark(Position(offset, 0), offset, 0, clean=False)
