"""A map from offset ranges to values.

Spans are half-open, non-empty, sorted and disjoint. Adjacent spans with equal values are merged, so
equal maps have the same representation.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator


class Spans[Value]:
    """A map from offsets to immutable values, stored as ranges."""

    __slots__ = ("_ends", "_starts", "_values")

    def __init__(self) -> None:
        self._starts = array("q")
        self._ends = array("q")
        self._values: list[Value] = []

    def __len__(self) -> int:
        """Return the number of spans."""
        return len(self._values)

    def __contains__(self, offset: int) -> bool:
        place = bisect_right(self._starts, offset)
        return place > 0 and offset < self._ends[place - 1]

    def __iter__(self) -> Iterator[tuple[int, int, Value]]:
        """Yield (start, end, value) in order. The map must not change during the iteration."""
        return zip(self._starts, self._ends, self._values, strict=True)

    def flat(self) -> list[int]:
        """Return the ranges in the wire format [start, end, ...], merging adjacent spans."""
        flat: list[int] = []
        for start, end, _ in self:
            if flat and flat[-1] == start:
                flat[-1] = end
            else:
                flat += (start, end)
        return flat

    @property
    def record_count(self) -> int:
        """The number of offsets that have a value."""
        return sum(self._ends) - sum(self._starts)

    @property
    def end(self) -> int:
        """The exclusive end of the last span, or 0 if the map is empty."""
        return self._ends[-1] if self._ends else 0

    def get(self, offset: int) -> Value | None:
        """Return the value at `offset`, or None."""
        place = bisect_right(self._starts, offset) - 1
        return self._values[place] if place >= 0 and offset < self._ends[place] else None

    def first_gap(self, offset: int) -> int:
        """Return the lowest offset at or above `offset` that has no value."""
        place = bisect_right(self._ends, offset)
        while place < len(self._starts) and self._starts[place] <= offset:
            offset = self._ends[place]
            place += 1
        return offset

    def next_start(self, offset: int) -> int | None:
        """Return the start of the first span that begins above `offset`, or None."""
        place = bisect_right(self._starts, offset)
        return self._starts[place] if place < len(self._starts) else None

    def within(self, start: int, end: int) -> Iterator[tuple[int, int, Value]]:
        """Yield the spans clipped to [start, end). The map must not change while iterating."""
        place = bisect_right(self._ends, start)
        while place < len(self._starts) and self._starts[place] < end:
            yield (
                max(start, self._starts[place]),
                min(end, self._ends[place]),
                self._values[place],
            )
            place += 1

    def gaps(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of [start, end) with no value. Do not modify the map while iterating."""
        for taken, upto, _ in self.within(start, end):
            if start < taken:
                yield start, taken
            start = upto
        if start < end:
            yield start, end

    def cut(self, start: int, end: int) -> None:
        """Remove the values in the non-empty range [start, end)."""
        place = bisect_right(self._ends, start)
        if place == len(self._starts) or self._starts[place] >= end:
            return
        if self._starts[place] == start and self._ends[place] == end:
            del self._starts[place], self._ends[place], self._values[place]
        else:
            self._replace(start, end, [])

    def put(self, start: int, end: int, value: Value) -> None:
        """Set every offset in the non-empty range [start, end) to `value`."""
        if not self._values or start >= self._ends[-1] + (value == self._values[-1]):
            self._starts.append(start)  # the usual case: after the last span, with no merge
            self._ends.append(end)
            self._values.append(value)
        else:
            self._replace(start, end, [(start, end, value)])

    def clear(self) -> None:
        """Remove all spans."""
        del self._starts[:], self._ends[:]
        self._values.clear()

    def _replace(self, start: int, end: int, middle: list[tuple[int, int, Value]]) -> None:
        """Replace the spans in [start, end) with `middle`, merging equal neighbours."""
        first = bisect_left(self._ends, start)  # include adjacent spans, which may merge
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
