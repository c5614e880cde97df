"""The segments of one log, ordered by offset.

Each segment starts where the previous one ends, and all but the last are closed. Only a blank
replica has no segments.

The `KEPT_INDEXES` most recently used closed segments keep their index in memory. The others reload
it when they are read.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import Final

from ringlog.storage.segments.segment import Segment
from ringlog.storage.types import Offset

KEPT_INDEXES: Final = 4
"""Number of closed segments' indexes kept in memory. Each takes about 40 KiB, at most 1 MiB."""


class SegmentList:
    """The segments of a `PartitionLog`. Workers only receive single segments or a snapshot."""

    __slots__ = ("_bases", "_closed_bytes", "_segments", "_used")

    def __init__(self, segments: list[Segment]) -> None:
        self._segments = segments
        self._bases = [segment.base_offset for segment in segments]
        self._closed_bytes = _size_of(segments[:-1])
        self._used: dict[Offset, Segment] = {}

    def __len__(self) -> int:
        return len(self._segments)

    def __iter__(self) -> Iterator[Segment]:
        return iter(self._segments)

    @property
    def active(self) -> Segment:
        """The last segment, which receives appends."""
        return self._segments[-1]

    @property
    def size_bytes(self) -> int:
        """The total size of all segments."""
        return self._closed_bytes + _size_of(self._segments[-1:])

    def containing(self, offset: Offset) -> Segment:
        """Return the last segment whose base offset is at most `offset`. One must exist."""
        i = bisect_right(self._bases, offset) - 1
        assert i >= 0, f"offset {offset} lies below the first segment"
        return self._segments[i]

    def note_used(self, segment: Segment) -> None:
        """Mark a closed segment as recently used, and unload the least recently used index."""
        self._used.pop(segment.base_offset, None)
        self._used[segment.base_offset] = segment
        if len(self._used) > KEPT_INDEXES:
            oldest = self._used.pop(next(iter(self._used)))
            if oldest.is_sealed:
                oldest.replace_index(None)

    def append(self, segment: Segment) -> None:
        """Add a new active segment."""
        assert not self._segments or segment.base_offset == self.active.next_offset, (
            "segments must be contiguous"
        )
        self._closed_bytes = self.size_bytes
        self._segments.append(segment)
        self._bases.append(segment.base_offset)

    def cut(self, offset: Offset) -> list[Segment]:
        """Remove and return the segments whose base offset is above `offset`."""
        keep = bisect_right(self._bases, offset)
        dropped = self._segments[keep:]
        self._closed_bytes -= _size_of(self._segments[max(0, keep - 1) : -1])
        del self._segments[keep:], self._bases[keep:]
        return dropped

    def replace_active(self, segment: Segment) -> None:
        """Replace the last segment with one that has the same base offset."""
        assert segment.base_offset == self._bases[-1], "the base offset must not change"
        self._segments[-1] = segment

    def replace(self, old: Sequence[Segment], new: Segment) -> bool:
        """Replace consecutive closed segments with `new`. Return False if one of them is gone."""
        first = bisect_left(self._bases, new.base_offset)
        place = slice(first, first + len(old))
        if self._segments[place] != list(old):
            return False
        assert (new.base_offset, new.next_offset) == (old[0].base_offset, old[-1].next_offset)
        self._segments[place], self._bases[place] = [new], [new.base_offset]
        self._closed_bytes += new.size_bytes - _size_of(old)
        for segment in old:
            self._used.pop(segment.base_offset, None)
        return True

    def drop_below(self, offset: Offset) -> list[Segment]:
        """Remove and return all segments before the one that contains `offset`."""
        count = max(0, bisect_right(self._bases, offset) - 1)
        dropped = self._segments[:count]
        self._closed_bytes -= _size_of(dropped)
        del self._segments[:count], self._bases[:count]
        return dropped

    def snapshot(self) -> tuple[Segment, ...]:
        """Return an immutable copy of the list, for use on a worker."""
        return tuple(self._segments)


def _size_of(segments: Sequence[Segment]) -> int:
    return sum(segment.size_bytes for segment in segments)
