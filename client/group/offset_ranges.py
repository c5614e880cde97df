"""Flat ranges of offsets, `[start, end, start, end, ...]`, each end exclusive.

Owns their arithmetic. Must not know what they are ranges of.

Invariants:
    FT1 No list that is given is changed.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence

from ringlog.client.protocol.groups import Failure, Retry


def pairs(flat: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Flat ranges one by one."""
    return zip(flat[::2], flat[1::2], strict=True)


def merged(flat: list[int]) -> list[int]:
    """Flat ranges in any order as sorted ones that do not touch."""
    out: list[int] = []
    for start, end in sorted(pairs(flat)):
        if out and start <= out[-1]:
            out[-1] = max(out[-1], end)
        else:
            out += (start, end)
    return out


def without(flat: list[int], offsets: list[int]) -> list[int]:
    """Flat ranges without some offsets, which ascend."""
    out: list[int] = []
    for start, end in pairs(flat):
        at = start
        for offset in offsets[bisect_left(offsets, start) : bisect_left(offsets, end)]:
            out += (at, offset)
            at = offset + 1
        out += (at, end)
    return [edge for begin, end in pairs(out) if begin < end for edge in (begin, end)]


def ended(failed: Iterable[Failure], retries: Iterable[Retry]) -> list[int]:
    """Flat ranges that failed and do not come again: parked, or dropped."""
    flat: list[int] = []
    for failure in failed:
        at = failure.start
        for retry in retries:
            if at <= retry.start < failure.end:
                flat += (at, retry.start)
                at = retry.end
        flat += (at, failure.end)
    return [edge for start, end in pairs(flat) if start < end for edge in (start, end)]


def holds(flat: list[int], offset: int) -> bool:
    """Whether sorted ranges have an offset."""
    return bisect_right(flat, offset) % 2 == 1


class RangeSet:
    """A set of offsets. Ranges are half-open; flat lists are `[start, end, start, end, ...]`.

    The bounds are kept in one strictly increasing array, at 16 bytes a range, so ranges are never
    empty and never touch. An offset is in the set if an odd number of bounds are at or below it.
    Adding or subtracting a range replaces one slice of the array.
    """

    __slots__ = ("_bounds",)

    def __init__(self, flat: Iterable[int] = ()) -> None:
        self._bounds = array("q", flat)

    def __len__(self) -> int:
        """Number of ranges."""
        return len(self._bounds) // 2

    def __contains__(self, offset: int) -> bool:
        return bisect_right(self._bounds, offset) % 2 == 1

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeSet) and self._bounds == other._bounds

    __hash__ = None  # type: ignore[assignment]  # it changes

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """Ranges in order. The set must not change meanwhile."""
        bounds = self._bounds
        return zip(bounds[::2], bounds[1::2], strict=True)

    def __repr__(self) -> str:
        return f"RangeSet({self.flat()})"

    def flat(self) -> list[int]:
        """All bounds, as they travel."""
        return self._bounds.tolist()

    @property
    def record_count(self) -> int:
        """Number of offsets in the set."""
        return sum(self._bounds[1::2]) - sum(self._bounds[::2])

    def covers(self, start: int, end: int) -> bool:
        """Whether all of [start, end), which is not empty, is in the set."""
        place = bisect_right(self._bounds, start)
        return place % 2 == 1 and self._bounds[place] >= end

    def first_gap(self, offset: int) -> int:
        """Lowest offset from `offset` on that is not in the set."""
        place = bisect_right(self._bounds, offset)
        return self._bounds[place] if place % 2 else offset

    def next_start(self, offset: int) -> int | None:
        """Lowest start of a range that is above `offset`."""
        place = bisect_right(self._bounds, offset)
        place += place % 2
        return self._bounds[place] if place < len(self._bounds) else None

    def gaps(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, end) that are not in the set, in order."""
        while (start := self.first_gap(start)) < end:
            upto = self.next_start(start)
            upto = end if upto is None else min(upto, end)
            yield start, upto
            start = upto

    def parts(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, end) that are in the set, in order. It must not change meanwhile."""
        bounds = self._bounds
        if start < end:
            for place in range(bisect_right(bounds, start) // 2 * 2, bisect_left(bounds, end), 2):
                yield max(start, bounds[place]), min(end, bounds[place + 1])

    @property
    def end(self) -> int:
        """Exclusive end of the last range; 0: there is none."""
        return self._bounds[-1] if self._bounds else 0

    def growth(self, start: int, end: int) -> int:
        """By how many ranges `add` would make it longer; negative: shorter."""
        first = bisect_left(self._bounds, start)
        last = bisect_right(self._bounds, end)
        return (2 - first % 2 - last % 2 - (last - first)) // 2

    def add(self, start: int, end: int) -> None:
        """Put all of [start, end), which is not empty, in."""
        bounds = self._bounds
        if not bounds or start > bounds[-1]:  # the common case, without a search
            bounds.append(start)
            bounds.append(end)
            return
        first = bisect_left(bounds, start)
        last = bisect_right(bounds, end)
        kept = ([] if first % 2 else [start]) + ([] if last % 2 else [end])
        bounds[first:last] = array("q", kept)

    def subtract(self, start: int, end: int) -> None:
        """Take all of [start, end), which is not empty, out."""
        bounds = self._bounds
        first = bisect_left(bounds, start)
        last = bisect_right(bounds, end)
        if first == last and first % 2 == 0:
            return
        kept = ([start] if first % 2 else []) + ([end] if last % 2 else [])
        bounds[first:last] = array("q", kept)

    def drop_below(self, offset: int) -> None:
        """Take everything below `offset` out."""
        if self._bounds:
            self.subtract(self._bounds[0], offset)

    def clear(self) -> None:
        """Take everything out."""
        del self._bounds[:]
