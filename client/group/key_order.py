"""Records wait for older ones of their key that failed: order within a key (`retry_order` key).

Owns who waits for whom in one partition. Must not know when a record is due, or how it is read.

A key of which no record failed has no line. The first of a line has its turn: it waits for its next
delivery, or is out. The others wait behind it, whatever they are: handed out and failed, or not yet
handed out. Guarded by the lock of the consumer.

Invariants:
    KL1 Of one key nothing is delivered again, and nothing new, while an older record of it has
        failed and is not through.
    KL2 Who waits in a line is told once: when its turn comes.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from ringlog.client.protocol.groups import Retry
from ringlog.client.record import Record

LONG_LINE = 4
RECORDS_PER_TICK = 10_000
"""So many are read and passed over in less time than a verdict waits to be sent."""

_start = attrgetter("start")


class Due(NamedTuple):
    """Records [start, end) that come again."""

    start: int
    end: int
    attempt: int
    due_ms: int

    @classmethod
    def of(cls, retry: Retry, now_ms: int) -> "Due":
        """What a coordinator has just said."""
        return cls(retry.start, retry.end, retry.attempt, now_ms + retry.wait_ms)

    @property
    def is_new(self) -> bool:
        """Whether it waits for its key alone: no coordinator has given it a time."""
        return self.attempt == 1 and self.due_ms == 0


def is_worth_going_back(line: list[int], position: int) -> bool:
    """Whether to read anew from the first offset of a line: one by one, each takes a tick."""
    return len(line) >= LONG_LINE and position - line[0] <= len(line) * RECORDS_PER_TICK


def within(dues: Iterable[Due], offsets: range) -> list[Due]:
    """What of them lies within some offsets."""
    cut = ((one, max(one.start, offsets.start), min(one.end, offsets.stop)) for one in dues)
    return [one._replace(start=start, end=end) for one, start, end in cut if start < end]


class KeyLines:
    """See the module. Keys are bytes as they were stored."""

    def __init__(self) -> None:
        self.waiting = 0
        """How many records wait behind another."""
        self._key_at: dict[int, object] = {}
        """Of what is out or stands in a line, by offset."""
        self._lines: dict[object, list[Due]] = {}

    def __bool__(self) -> bool:
        """Whether any record may have to wait."""
        return bool(self._lines)

    def __iter__(self) -> Iterator[Due]:
        """Everybody who stands in a line."""
        return (one for line in self._lines.values() for one in line)

    def followers(self) -> Iterator[Due]:
        """Everybody who stands behind another."""
        return (one for line in self._lines.values() for one in line[1:])

    def note(self, records: Iterable[Record]) -> None:
        """Records are handed out: should one fail, its key is known."""
        self._key_at.update((one.offset, one.key) for one in records if one.key is not None)

    def in_turn(self, records: Iterable[Record]) -> list[Record]:
        """Of new records those that wait for nobody; the others stand in line from now on."""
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
        """Records [start, end) failed; whether others have to wait for them from now on."""
        is_new = False
        for offset in range(start, end):
            key = self._key_at.get(offset)
            if key is not None and self._place(key, offset) is None:
                is_new = True
                self._stand(key, Due(offset, offset + 1, 1, 0))
        return is_new

    def sort(self, due: Due) -> Iterator[Due]:
        """Of what comes again that which has its turn; the rest keeps its place in line."""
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
        """Whether a record that comes again still has its turn: an older one may have failed."""
        key = self._key_at.get(offset)
        return key is None or key not in self._lines or self._lines[key][0].start == offset

    def is_behind(self, offset: int) -> bool:
        """Whether a record has to wait for an older one of its key that failed."""
        line = self._lines.get(self._key_at.get(offset))
        return line is not None and line[0].start < offset

    def through(self, flat: Iterable[int]) -> list[Due]:
        """Flat ranges are settled; returns who has the turn now."""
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
        """Nobody stands in line outside of some offsets; returns the first of each line."""
        lines = ((key, within(line, offsets)) for key, line in self._lines.items())
        self._lines = {key: line for key, line in lines if line}
        self._key_at = {at: key for at, key in self._key_at.items() if at >= offsets.start}
        self.waiting = sum(len(line) - 1 for line in self._lines.values())
        return self.firsts()

    def firsts(self) -> list[Due]:
        """Who has the turn in each line."""
        return [line[0] for line in self._lines.values()]

    def new_from(self, offset: int) -> list[int]:
        """Offsets of the line that begins there; none if a record of it is known to have failed."""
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
