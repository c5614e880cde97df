"""The latest ranges of offsets without a record that a member has read in one partition.

The group moves on by itself over these gaps, so an explicit commit may lie in one of them. Nothing
else reads them, and a compacted topic has a gap for every few records. The gaps inside a block are
therefore kept as the block's indexes, and become ranges only when they are read.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

RECENT_GAPS = 1024
"""How many gaps are remembered. This exceeds the number of records that are prefetched."""


class _InnerGaps(NamedTuple):
    """The gaps between the records of a block."""

    base: int
    places: Sequence[int]
    gap_count: int


class RecentGaps:
    """The last `RECENT_GAPS` gaps, in the order in which they were read."""

    __slots__ = ("_count", "_entries")

    def __init__(self) -> None:
        self._entries: deque[range | _InnerGaps] = deque()
        self._count = 0
        """The number of gaps in all entries."""

    def add(self, start: int, end: int) -> None:
        """Add the gap [start, end), or extend the last gap if it ends at `start`."""
        last = self._entries[-1] if self._entries else None
        if isinstance(last, range) and last.stop == start:
            self._entries[-1] = range(last.start, end)
        else:
            self._append(range(start, end))

    def add_block(self, base: int, places: Sequence[int], gap_count: int) -> None:
        """Add the gaps of a block, whose records have the indexes `places` from offset `base`."""
        self._append(_InnerGaps(base, places, gap_count))

    def newest_first(self) -> Iterator[range]:
        """Yield the gaps, starting with the last."""
        return islice(self._all_newest_first(), RECENT_GAPS)

    def _all_newest_first(self) -> Iterator[range]:
        for entry in reversed(self._entries):
            if isinstance(entry, range):
                yield entry
                continue
            for after, before in pairwise(reversed(entry.places)):
                if before + 1 < after:
                    yield range(entry.base + before + 1, entry.base + after)

    def _append(self, entry: range | _InnerGaps) -> None:
        self._entries.append(entry)
        self._count += _gap_count(entry)
        while self._count - _gap_count(self._entries[0]) >= RECENT_GAPS:
            self._count -= _gap_count(self._entries.popleft())


def _gap_count(entry: range | _InnerGaps) -> int:
    return 1 if isinstance(entry, range) else entry.gap_count
