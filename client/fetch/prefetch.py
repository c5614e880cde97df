"""Records that were taken out of the fetcher and that the application has not begun with.

Owns the one list of them, and whose turn it is where several handlers take from it: a record
waits for another of the same order key, and for nothing else. Must not know positions, threads or
where records come from.

    order key                     of
    topic and partition           each record, where a partition is handled in sequence
    the record's key, as stored   the others that have one
    topic, partition and offset   a record without a key: it waits for itself alone

Invariants:
    AH1 A record leaves once: by `pop`, which needs no lock because a deque's `popleft` is one
        step, or by one of the others, which are called with the consumer's lock held.
    AH2 `extend` is called only when nothing is left but what was set aside, so that order holds
        per partition.
    AH3 Of the records that `next` gives, those of one order key run one at a time, in order; one
        that comes again waits only for those with earlier offsets in its partition.
    AH4 At most `MAX_ASIDE` records are set aside, and no more once they may have
        `max_aside_bytes`; beyond that nothing passes them.
    AH5 A record whose handler still runs is not begun again, unless nobody waits for that handler
        any more (`let_by`). The time of its next delivery runs meanwhile.
"""

import sys
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

MAX_ASIDE = 2_000


class Turn(NamedTuple):
    """A record that a handler begins with, and what others wait for because of it."""

    order: object
    record: Record
    since_ms: int


class Ahead:
    """See the module."""

    __slots__ = (
        "_aside",
        "_aside_count",
        "_is_mixed",
        "_largest_bytes",
        "_passed",
        "_records",
        "_running",
        "extend",
        "is_taking",
        "key_of",
        "max_aside_bytes",
        "pop",
        "size_of",
    )

    def __init__(self) -> None:
        self._records: deque[Record] = deque()
        self.extend = self._records.extend
        """Puts records behind the others."""
        self.pop = self._records.popleft
        """Takes the next record out. Raises IndexError: there is none."""
        self.is_taking = False
        """Whether records are being taken out of the fetcher: a deserializer may be at work."""
        self.key_of: Callable[[Record], bytes | None] = attrgetter("key")
        """The key as it is stored: what a deserializer makes of equal ones need not be equal."""
        self.size_of: Callable[[Record], int] = lambda _: 0
        """Likewise its size."""
        self.max_aside_bytes = sys.maxsize
        self._running: dict[object, Turn] = {}
        """By order key."""
        self._passed: list[Turn] = []
        """Those whose handlers still run, and hold up nobody."""
        self._aside: dict[object, deque[Record]] = {}
        """Those that wait for a running one, by order key."""
        self._aside_count = 0
        self._largest_bytes = 0
        """Of those, since there were none."""
        self._is_mixed = False
        """Whether any record was ever set aside."""

    def __len__(self) -> int:
        """Without those that are set aside."""
        return len(self._records)

    @property
    def waiting(self) -> list[Record]:
        """All that nobody has begun with, also those that are set aside."""
        return [*self._records.copy(), *chain(*self._aside.values())]

    def put_back(self, records: list[Record]) -> None:
        """Put records before the others; one step, as `pop`."""
        self._records.extendleft(reversed(records))

    def take(self, most: int) -> list[Record]:
        """Take up to `most` records out."""
        self._line_up()
        return self.take_next(most)

    def take_next(self, most: int) -> list[Record]:
        """The same, but what is set aside stays: that is older than the others of its key."""
        taken: list[Record] = []
        while len(taken) < most:
            try:
                taken.append(self._records.popleft())
            except IndexError:
                break
        return taken

    def first_of(self, partition: TopicPartition) -> int | None:
        """Lowest offset of a partition; None: there is none."""
        self._line_up()
        found = (
            one.offset for one in self._records.copy() if (one.topic, one.partition) == partition
        )
        return min(found, default=None)

    def drop(self, partitions: Collection[TopicPartition]) -> list[Record]:
        """Forget the records of `partitions`, and return them in their order."""
        gone: list[Record] = []
        kept: list[Record] = []
        for record in self.take(len(self._records) + self._aside_count):
            where = TopicPartition(record.topic, record.partition)
            if where in partitions:
                gone.append(record)
            else:
                kept.append(record)
        self._records.extend(kept)
        return gone

    # -- In turn -------------------------------------------------------------------------------

    def next(
        self,
        before: Turn | None,
        start: Callable[[Record], bool],
        now_ms: int,
        *,
        in_sequence: bool,
    ) -> Turn | None:
        """What a handler begins with that is free, or has ended `before`; None: nothing now.

        Args:
            before: what it was given last.
            start: lets the time of a record run; False: its delivery has ended.
            now_ms: the time.
            in_sequence: whether the records of a partition are handled one after the other.
        """
        order: object
        while before is not None and not (self._passed and self._is_passed(before)):
            order = before.order
            waiting = self._aside.get(order)
            if waiting is None:
                del self._running[order]
                break
            record = waiting.popleft()
            self._aside_count -= 1
            if not waiting:
                del self._aside[order]
            if start(record):
                return self._begin(order, record, now_ms)
        while self._records and not (self._aside_count and self._is_full):
            try:
                record = self._records.popleft()
            except IndexError:
                break
            order = _order_of(record, self.key_of(record), in_sequence=in_sequence)
            running = self._running.get(order)
            if running is None:
                if start(record):
                    return self._begin(order, record, now_ms)
                continue
            if _place_of(running.record) == _place_of(record):
                # Its handler took too long, and still runs: that goes on counting (AH5).
                start(record)
            self._set_aside(order, record)
        return None

    def _set_aside(self, order: object, record: Record) -> None:
        before = self._largest_bytes if self._aside_count else 0
        self._largest_bytes = max(before, self.size_of(record))
        line = self._aside.setdefault(order, deque())
        if record.attempt == 1:
            line.append(record)
        else:  # it has had its wait
            earlier = (at for at, one in enumerate(line, 1) if _goes_before(one, record))
            line.insert(max(earlier, default=0), record)
        self._aside_count += 1
        self._is_mixed = True

    @property
    def _is_full(self) -> bool:
        count = self._aside_count
        return count >= MAX_ASIDE or count * self._largest_bytes >= self.max_aside_bytes

    def done(self, turn: Turn) -> None:
        """A handler has ended, and begins with nothing now: who waited for it waits no more."""
        if self._is_passed(turn):
            return
        self._running.pop(turn.order, None)
        waiting = self._aside.pop(turn.order, None)
        if waiting is not None:
            self._aside_count -= len(waiting)
            self._records.extendleft(reversed(waiting))

    def let_by(self, turn: Turn) -> None:
        """A handler has not ended, and who waited for it waits no more."""
        self.done(turn)
        self._passed.append(turn)

    @property
    def in_hand(self) -> list[Turn]:
        """What handlers have begun with and not ended."""
        return [*self._running.values(), *self._passed]

    @property
    def out_of_turn(self) -> list[Record]:
        """What nobody has begun with, though later records may have left."""
        return self.waiting if self._is_mixed else []

    @property
    def running(self) -> int:
        """How many that are."""
        return len(self._running) + len(self._passed)

    def _begin(self, order: object, record: Record, now_ms: int) -> Turn:
        turn = self._running[order] = Turn(order, record, now_ms)
        return turn

    def _is_passed(self, turn: Turn) -> bool:
        """Whether others were let by a handler that has ended now."""
        if not any(one is turn for one in self._passed):
            return False
        self._passed = [one for one in self._passed if one is not turn]
        return True

    def _line_up(self) -> None:
        """Who was set aside stands among the others again."""
        if not self._aside:
            return
        records = list(chain.from_iterable(self._aside.values()))
        self._aside.clear()
        self._aside_count = 0
        with suppress(IndexError):
            while True:
                records.append(self._records.popleft())
        self._records.extend(sorted(records, key=attrgetter("offset")))


def stored_bytes(record: Record) -> int:
    """What key, value and headers have of a record that no deserializer has seen."""
    size = len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers:
        size += len(name) + len(value or b"")
    return size


def _place_of(record: Record) -> tuple[str, int, int]:
    return record.topic, record.partition, record.offset


def _goes_before(record: Record, retry: Record) -> bool:
    is_beside = record.partition == retry.partition and record.topic == retry.topic
    return is_beside and record.offset < retry.offset


def _order_of(record: Record, key: bytes | None, *, in_sequence: bool) -> object:
    """See the module's table."""
    if in_sequence:
        return record.topic, record.partition
    return _place_of(record) if key is None else key
