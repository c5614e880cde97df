"""Per-key queues that implement `retry_order="key"` for one partition.

A key has a queue only after one of its records has failed. The head of the queue is in flight or
waiting for its retry. The other records wait for it, whether they have also failed or have never
been delivered.

No record is delivered while an older record with the same key has failed and is unfinished. A
queued record is released exactly once, when it becomes the head. Guarded by the consumer's lock.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from ringlog.client.protocol.groups import Retry
from ringlog.client.record import Record

LONG_LINE = 4
RECORDS_PER_TICK = 10_000
"""The number of records that can be read and skipped within one acknowledgement interval."""

_start = attrgetter("start")


class Due(NamedTuple):
    """A range of offsets [start, end) to be redelivered."""

    start: int
    end: int
    attempt: int
    due_ms: int

    @classmethod
    def of(cls, retry: Retry, now_ms: int) -> "Due":
        """Convert a retry from the coordinator, whose wait is relative to `now_ms`."""
        return cls(retry.start, retry.end, retry.attempt, now_ms + retry.wait_ms)

    @property
    def is_new(self) -> bool:
        """Whether the record waits only for its key, with no retry scheduled by the coordinator."""
        return self.attempt == 1 and self.due_ms == 0


def is_worth_going_back(line: list[int], position: int) -> bool:
    """Return True if rewinding to a queue's first offset beats releasing one record per tick."""
    return len(line) >= LONG_LINE and position - line[0] <= len(line) * RECORDS_PER_TICK


def within(dues: Iterable[Due], offsets: range) -> list[Due]:
    """Return the parts of these redeliveries that lie within `offsets`."""
    cut = ((one, max(one.start, offsets.start), min(one.end, offsets.stop)) for one in dues)
    return [one._replace(start=start, end=end) for one, start, end in cut if start < end]


class KeyLines:
    """The queues of one partition, indexed by the raw bytes of the record key."""

    def __init__(self) -> None:
        self.waiting = 0
        """The number of queued records, not counting the heads."""
        self._key_at: dict[int, object] = {}
        """The keys of in-flight and queued records, by offset."""
        self._lines: dict[object, list[Due]] = {}

    def __bool__(self) -> bool:
        """Return True if any key has a queue."""
        return bool(self._lines)

    def __iter__(self) -> Iterator[Due]:
        """Iterate over all queued records, including the heads."""
        return (one for line in self._lines.values() for one in line)

    def followers(self) -> Iterator[Due]:
        """Iterate over the queued records that are not at the head of their queue."""
        return (one for line in self._lines.values() for one in line[1:])

    def note(self, records: Iterable[Record]) -> None:
        """Remember the keys of delivered records, in case they fail."""
        self._key_at.update((one.offset, one.key) for one in records if one.key is not None)

    def in_turn(self, records: Iterable[Record]) -> list[Record]:
        """Return the new records that can be delivered now, and queue the others."""
        chosen = []
        for record in records:
            key, offset = record.key, record.offset
            if key is not None and key in self._lines:
                self._key_at[offset] = key
                self._stand(key, Due(offset, offset + 1, 1, 0))
                if not self.is_first(offset):
                    continue
            chosen.append(record)
        return chosen

    def fail(self, start: int, end: int) -> bool:
        """Queue the failed offsets [start, end). Return True if any was not queued before."""
        is_new = False
        for offset in range(start, end):
            key = self._key_at.get(offset)
            if key is not None and self._place(key, offset) is None:
                is_new = True
                self._stand(key, Due(offset, offset + 1, 1, 0))
        return is_new

    def sort(self, due: Due) -> Iterator[Due]:
        """Add a redelivery to its key queues, and yield the parts that need not wait."""
        free = due.start
        for offset in range(due.start, due.end):
            key = self._key_at.get(offset)
            if key is None:
                continue
            if free < offset:
                yield due._replace(start=free, end=offset)
            free = offset + 1
            one = due._replace(start=offset, end=free)
            self._stand(key, one)
            if self._lines[key][0] == one:
                yield one
        if free < due.end:
            yield due._replace(start=free)

    def is_first(self, offset: int) -> bool:
        """Return True if the record is at the head of its queue, or its key has no queue."""
        key = self._key_at.get(offset)
        return key is None or key not in self._lines or self._lines[key][0].start == offset

    def is_behind(self, offset: int) -> bool:
        """Return True if the record must wait for an older failed record with the same key."""
        line = self._lines.get(self._key_at.get(offset))
        return line is not None and line[0].start < offset

    def through(self, flat: Iterable[int]) -> list[Due]:
        """Remove the finished flat ranges, and return the records that became queue heads."""
        if not self._key_at:
            return []
        edges = iter(flat)
        moved: dict[object, None] = {}
        for start, end in zip(edges, edges, strict=True):
            for offset in range(start, end):
                key = self._key_at.pop(offset, None)
                place = None if key is None else self._place(key, offset)
                if place is not None:
                    self._leave(key, place)
                    if place == 0:
                        moved[key] = None
        return [self._lines[key][0] for key in moved if key in self._lines]

    def keep(self, offsets: range) -> list[Due]:
        """Remove the queued records outside `offsets`, and return the head of each queue."""
        lines = ((key, within(line, offsets)) for key, line in self._lines.items())
        self._lines = {key: line for key, line in lines if line}
        self._key_at = {at: key for at, key in self._key_at.items() if at >= offsets.start}
        self.waiting = sum(len(line) - 1 for line in self._lines.values())
        return self.firsts()

    def firsts(self) -> list[Due]:
        """Return the head of each queue."""
        return [line[0] for line in self._lines.values()]

    def new_from(self, offset: int) -> list[int]:
        """Return the offsets of the queue headed by `offset`, or [] if it has a failed record."""
        line = self._lines.get(self._key_at.get(offset), [])
        is_new = line and line[0].start == offset and all(one.is_new for one in line)
        return [one.start for one in line] if is_new else []

    def _place(self, key: object, offset: int) -> int | None:
        line = self._lines.get(key, ())
        place = bisect_left(line, offset, key=_start)
        return place if place < len(line) and line[place].start == offset else None

    def _leave(self, key: object, place: int) -> None:
        line = self._lines[key]
        del line[place]
        if line:
            self.waiting -= 1
        else:
            del self._lines[key]

    def _stand(self, key: object, due: Due) -> None:
        line = self._lines.setdefault(key, [])
        place = bisect_left(line, due.start, key=_start)
        if place < len(line) and line[place].start == due.start:
            line[place] = due
            return
        self.waiting += bool(line)
        line.insert(place, due)
