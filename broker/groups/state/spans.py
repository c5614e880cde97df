"""Ranges of offsets that each carry a value.

Owns the arithmetic of sorted ranges with values. Must not know what a value says.

Invariants:
    SN1 Spans are half-open, not empty, sorted and disjoint.
    SN2 Spans that touch have different values: equal maps have one shape.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Generic, TypeVar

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
