"""A durable upper bound on the offsets that an in-memory partition has assigned.

After a restart, the partition continues from this ceiling. Consumers then see a gap, as after
retention, and never different records at offsets that they have already read. The ceiling is stored
in the partition's slots in `durable-marks`.

The ceiling is flushed before a batch that would exceed it is written. Each increase reserves as
many offsets as were used since the start, between `MIN_RESERVE` and `MAX_RESERVE`. A busy partition
thus rarely waits for the disk, and a crash skips few offsets of a quiet one. A clean shutdown
lowers the ceiling to the log end, so that no offsets are skipped.
"""

from typing import Final

from ringlog.storage.state.durable_marks import DurableMarks, Mark, MarkKey
from ringlog.storage.types import Offset, Position

MIN_RESERVE: Final = 1_000
MAX_RESERVE: Final = 1_000_000


class OffsetCeiling:
    """The offset ceiling of one open partition. Only one job at a time may use it.

    Attributes:
        first: The ceiling when the partition was opened, at which its new log starts.
    """

    __slots__ = ("_key", "_marks", "_reserved", "first")

    def __init__(self, marks: DurableMarks, key: MarkKey) -> None:
        """Load the ceiling from the durable marks. Raises DamagedState if its slots are corrupt."""
        mark = marks.get(key)
        self._marks = marks
        self._key = key
        self.first = self._reserved = Offset(0) if mark is None else mark.position.offset

    def cover(self, end: Offset) -> None:
        """Durably raise the ceiling if it is below `end`. May raise LogDirFailed or DiskFull."""
        if end > self._reserved:
            reserved = Offset(end + min(max(end - self.first, MIN_RESERVE), MAX_RESERVE))
            self._marks.put(self._key, _mark(reserved))
            self._marks.flush()
            self._reserved = reserved

    def close(self, end: Offset) -> None:
        """Lower the ceiling to the closed log's `end`. May raise LogDirFailed or DiskFull."""
        if end < self._reserved:
            self._marks.lower(self._key, _mark(end))
            self._reserved = end


def _mark(offset: Offset) -> Mark:
    return Mark(Position(offset, 0), offset, 0, clean=False)
