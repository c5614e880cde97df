"""Find the due retries of a partition without visiting the thousands that may not be due."""

import heapq
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from ringlog.client.group.redelivery.key_order import Redelivery

_start = attrgetter("start")
_end = attrgetter("end")


class Retries:
    """Ranges that do not overlap, by offset and by time. Guarded by the consumer's lock."""

    def __init__(self) -> None:
        self.by_offset: list[Redelivery] = []
        self.is_waiting: Callable[[int], bool] = lambda _offset: False
        """Returns True if the record at an offset has failed without using an attempt."""
        self._later: list[tuple[int, Redelivery]] = []
        """A heap of those that have not been found due. It may keep ranges that have gone."""
        self._due: dict[Redelivery, None] = {}
        self._due_waiting: OrderedDict[Redelivery, None] = OrderedDict()
        """The due ranges of waiting records, which `_due` leaves out. The earliest is first."""

    def put(self, retry: Redelivery) -> None:
        """Add a range, and remove those that overlap it."""
        first = bisect_right(self.by_offset, retry.start, key=_end)
        last = bisect_left(self.by_offset, retry.end, key=_start)
        for replaced in self.by_offset[first:last]:
            self._forget(replaced)
        self.by_offset[first:last] = [retry]
        heapq.heappush(self._later, (retry.due_ms, retry))

    def remove(self, retry: Redelivery) -> None:
        """Remove a range, if it is there."""
        if (place := self._place_of(retry)) is not None:
            del self.by_offset[place]
            self._forget(retry)

    def replace_all(self, retries: Iterable[Redelivery]) -> None:
        """Keep only these ranges, which are in offset order."""
        if (by_offset := list(retries)) != self.by_offset:
            self.by_offset = by_offset
            self._later = sorted((retry.due_ms, retry) for retry in by_offset)
            self._due.clear()
            self._due_waiting.clear()

    def due(self, now_ms: int) -> list[Redelivery]:
        """Return the due ranges in offset order, without those of waiting records."""
        self._find_due(now_ms)
        return sorted(self._due)

    def due_waiting(self, now_ms: int) -> Iterator[Redelivery]:
        """Iterate over the due ranges of waiting records, from the one that was due first."""
        self._find_due(now_ms)
        return iter(self._due_waiting)

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return the earliest future time at which a range becomes due, or None."""
        self._find_due(now_ms)
        while self._later and self._place_of(self._later[0][1]) is None:
            heapq.heappop(self._later)
        return self._later[0][0] if self._later else None

    def has_due(self, now_ms: int) -> bool:
        """Return True if any range is due."""
        self._find_due(now_ms)
        return bool(self._due or self._due_waiting)

    def _find_due(self, now_ms: int) -> None:
        while self._later and self._later[0][0] <= now_ms:
            _, retry = heapq.heappop(self._later)
            if self._place_of(retry) is not None:
                is_waiting = not retry.is_new and self.is_waiting(retry.start)
                (self._due_waiting if is_waiting else self._due)[retry] = None

    def _place_of(self, retry: Redelivery) -> int | None:
        place = bisect_left(self.by_offset, retry.start, key=_start)
        return place if self.by_offset[place : place + 1] == [retry] else None

    def _forget(self, retry: Redelivery) -> None:
        self._due.pop(retry, None)
        self._due_waiting.pop(retry, None)
