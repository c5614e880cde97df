"""Operations on sets of offsets stored as flat ranges.

A flat range list has the form `[start, end, start, end, ...]`, with exclusive ends. The functions
never modify their arguments.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence

from ringlog.client.protocol.groups import Failure, Retry


def pairs(flat: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Iterate over flat ranges as (start, end) pairs."""
    return zip(flat[::2], flat[1::2], strict=True)


def merged(flat: list[int]) -> list[int]:
    """Sort flat ranges and merge those that overlap or touch."""
    out: list[int] = []
    for start, end in sorted(pairs(flat)):
        if out and start <= out[-1]:
            out[-1] = max(out[-1], end)
        else:
            out += (start, end)
    return out


def without_retries(failed: Iterable[Failure], retries: Iterable[Retry]) -> list[int]:
    """Return the failed ranges that will not be retried: they are dead-lettered or dropped."""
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
    """Return True if the sorted flat ranges contain `offset`."""
    return bisect_right(flat, offset) % 2 == 1


def count_within(flat: Sequence[int], start: int, end: int) -> int:
    """Return how many offsets of [start, end) are in the sorted flat ranges."""
    if start >= end:
        return 0
    first = bisect_right(flat, start) // 2 * 2
    last = (bisect_left(flat, end) + 1) // 2 * 2
    if first >= last:
        return 0
    whole = sum(flat[first + 1 : last : 2]) - sum(flat[first:last:2])
    return whole - max(0, start - flat[first]) - max(0, flat[last - 1] - end)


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
        """Return the number of ranges."""
        return len(self._bounds) // 2

    def __contains__(self, offset: int) -> bool:
        return bisect_right(self._bounds, offset) % 2 == 1

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeSet) and self._bounds == other._bounds

    __hash__ = None  # type: ignore[assignment]  # mutable

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """Iterate over the ranges in order. Do not modify the set during iteration."""
        bounds = self._bounds
        return zip(bounds[::2], bounds[1::2], strict=True)

    def __repr__(self) -> str:
        return f"RangeSet({self.flat()})"

    def flat(self) -> list[int]:
        """Return the set as a flat range list, which is its wire format."""
        return self._bounds.tolist()

    @property
    def record_count(self) -> int:
        """The number of offsets in the set."""
        return sum(self._bounds[1::2]) - sum(self._bounds[::2])

    def count_gaps(self, start: int, end: int) -> int:
        """Return how many offsets of [start, end) are not in the set."""
        return max(0, end - start) - count_within(self._bounds, start, end)

    def covers(self, start: int, end: int) -> bool:
        """Return True if the set contains all of the non-empty range [start, end)."""
        place = bisect_right(self._bounds, start)
        return place % 2 == 1 and self._bounds[place] >= end

    def first_gap(self, offset: int) -> int:
        """Return the lowest offset at or after `offset` that is not in the set."""
        place = bisect_right(self._bounds, offset)
        return self._bounds[place] if place % 2 else offset

    def next_start(self, offset: int) -> int | None:
        """Return the lowest range start that is greater than `offset`, or None."""
        place = bisect_right(self._bounds, offset)
        place += place % 2
        return self._bounds[place] if place < len(self._bounds) else None

    def gaps(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of [start, end) that are not in the set, in order."""
        while (start := self.first_gap(start)) < end:
            upto = self.next_start(start)
            upto = end if upto is None else min(upto, end)
            yield start, upto
            start = upto

    def parts(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of [start, end) that are in the set, in order.

        Do not modify the set during iteration.
        """
        bounds = self._bounds
        if start < end:
            for place in range(bisect_right(bounds, start) // 2 * 2, bisect_left(bounds, end), 2):
                yield max(start, bounds[place]), min(end, bounds[place + 1])

    @property
    def end(self) -> int:
        """The exclusive end of the last range, or 0 if the set is empty."""
        return self._bounds[-1] if self._bounds else 0

    def growth(self, start: int, end: int) -> int:
        """Return the change in the number of ranges that `add(start, end)` would cause."""
        first = bisect_left(self._bounds, start)
        last = bisect_right(self._bounds, end)
        return (2 - first % 2 - last % 2 - (last - first)) // 2

    def add(self, start: int, end: int) -> None:
        """Add the non-empty range [start, end)."""
        bounds = self._bounds
        if not bounds or start > bounds[-1]:  # common case: append without searching
            bounds.append(start)
            bounds.append(end)
            return
        first = bisect_left(bounds, start)
        last = bisect_right(bounds, end)
        kept = ([] if first % 2 else [start]) + ([] if last % 2 else [end])
        bounds[first:last] = array("q", kept)

    def update(self, flat: Sequence[int]) -> None:
        """Add flat ranges, which may be unsorted, overlapping or empty."""
        for start, end in pairs(flat):
            if start < end:
                self.add(start, end)

    def add_sorted(self, flat: Sequence[int]) -> None:
        """Add at least one sorted flat range. Unlike `update`, this moves later bounds once."""
        first = bisect_left(self._bounds, flat[0]) // 2 * 2
        last = (bisect_right(self._bounds, flat[-1]) + 1) // 2 * 2
        affected = RangeSet(self._bounds[first:last])
        affected.update(flat)
        self._bounds[first:last] = affected._bounds

    def subtract(self, start: int, end: int) -> None:
        """Remove the non-empty range [start, end)."""
        bounds = self._bounds
        first = bisect_left(bounds, start)
        last = bisect_right(bounds, end)
        if first == last and first % 2 == 0:
            return
        kept = ([start] if first % 2 else []) + ([end] if last % 2 else [])
        bounds[first:last] = array("q", kept)

    def drop_below(self, offset: int) -> None:
        """Remove all offsets below `offset`."""
        if self._bounds:
            self.subtract(self._bounds[0], offset)

    def clear(self) -> None:
        """Remove all offsets."""
        del self._bounds[:]
