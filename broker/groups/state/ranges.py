"""Sets of offsets, kept as few ranges.

Owns the arithmetic of sorted ranges. Must not know what the offsets in a set have in common.

The bounds of all ranges lie in one sorted array, start, end, start, end: the parity of the place
where an offset belongs says whether it is inside, and adding or subtracting a range replaces one
slice. 16 bytes a range.

Invariants:
    RS1 Bounds grow strictly: ranges are half-open, not empty, sorted, and never touch.

Ranges of offsets that each carry a value.

Owns the arithmetic of sorted ranges with values. Must not know what a value says.

Invariants:
    SN1 Spans are half-open, not empty, sorted and disjoint.
    SN2 Spans that touch have different values: equal maps have one shape.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Generic, TypeVar


class RangeSet:
    """A set of offsets. Ranges are half-open; flat lists are `[start, end, start, end, ...]`."""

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


Value = TypeVar("Value")


class Spans(Generic[Value]):
    """A map from offsets to values that are never changed, only replaced."""

    __slots__ = ("_ends", "_starts", "_values")

    def __init__(self) -> None:
        self._starts = array("q")
        self._ends = array("q")
        self._values: list[Value] = []

    def __len__(self) -> int:
        """Number of spans."""
        return len(self._values)

    def __contains__(self, offset: int) -> bool:
        place = bisect_right(self._starts, offset)
        return place > 0 and offset < self._ends[place - 1]

    def __iter__(self) -> Iterator[tuple[int, int, Value]]:
        """Spans in order. The map must not change meanwhile."""
        return zip(self._starts, self._ends, self._values, strict=True)

    def flat(self) -> list[int]:
        """Bounds as they travel, without values: spans that touch are one range."""
        flat: list[int] = []
        for start, end, _ in self:
            if flat and flat[-1] == start:
                flat[-1] = end
            else:
                flat += (start, end)
        return flat

    @property
    def record_count(self) -> int:
        """Number of offsets that have a value."""
        return sum(self._ends) - sum(self._starts)

    @property
    def end(self) -> int:
        """Exclusive end of the last span; 0: there is none."""
        return self._ends[-1] if self._ends else 0

    def get(self, offset: int) -> Value | None:
        """The value of an offset."""
        place = bisect_right(self._starts, offset) - 1
        return self._values[place] if place >= 0 and offset < self._ends[place] else None

    def first_gap(self, offset: int) -> int:
        """Lowest offset from `offset` on that has no value."""
        place = bisect_right(self._ends, offset)
        while place < len(self._starts) and self._starts[place] <= offset:
            offset = self._ends[place]
            place += 1
        return offset

    def next_start(self, offset: int) -> int | None:
        """Lowest start of a span that is above `offset`."""
        place = bisect_right(self._starts, offset)
        return self._starts[place] if place < len(self._starts) else None

    def within(self, start: int, end: int) -> Iterator[tuple[int, int, Value]]:
        """The parts of spans that lie in [start, end). The map must not change meanwhile."""
        place = bisect_right(self._ends, start)
        while place < len(self._starts) and self._starts[place] < end:
            yield (
                max(start, self._starts[place]),
                min(end, self._ends[place]),
                self._values[place],
            )
            place += 1

    def gaps(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, end) without a value, in order. It must not change meanwhile."""
        for taken, upto, _ in self.within(start, end):
            if start < taken:
                yield start, taken
            start = upto
        if start < end:
            yield start, end

    def cut(self, start: int, end: int) -> None:
        """Forget the values of [start, end), which is not empty."""
        place = bisect_right(self._ends, start)
        if place < len(self._starts) and self._starts[place] < end:
            self._replace(start, end, [])

    def put(self, start: int, end: int, value: Value) -> None:
        """Give every offset of [start, end), which is not empty, this value."""
        self._replace(start, end, [(start, end, value)])

    def clear(self) -> None:
        """Forget everything."""
        del self._starts[:], self._ends[:]
        self._values.clear()

    def _replace(self, start: int, end: int, middle: list[tuple[int, int, Value]]) -> None:
        """Put `middle` in the place of [start, end), joined with equal neighbours (SN2)."""
        first = bisect_left(self._ends, start)  # spans that only touch take part: they may join
        last = bisect_right(self._starts, end)
        pieces: list[tuple[int, int, Value]] = []
        around = zip(
            self._starts[first:last], self._ends[first:last], self._values[first:last], strict=True
        )
        outside = [
            piece
            for begin, stop, value in around
            for piece in ((begin, min(stop, start), value), (max(begin, end), stop, value))
            if piece[0] < piece[1]
        ]
        for piece in sorted([*outside, *middle], key=lambda piece: piece[0]):
            if pieces and pieces[-1][1] == piece[0] and pieces[-1][2] == piece[2]:
                pieces[-1] = (pieces[-1][0], piece[1], piece[2])
            else:
                pieces.append(piece)
        self._starts[first:last] = array("q", [piece[0] for piece in pieces])
        self._ends[first:last] = array("q", [piece[1] for piece in pieces])
        self._values[first:last] = [piece[2] for piece in pieces]
