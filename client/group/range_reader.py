"""Read specific offset ranges of a partition, for retries and leases.

A second fetcher does the reading, independently of the main fetch position. `RangeReader` positions
that fetcher and filters out the records that were not requested.

- Each range is delivered once with its attempt number, in several parts if necessary. A part that
  is taken back is requested again.
- A partition with no pending ranges is fetched only to detect that it is readable again.
- Read-ahead is limited to the number of pending records, plus the number already delivered in the
  case of first deliveries. More may never be needed, and on a slow link it would delay the
  coordinator's responses.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from msgspec import structs

from ringlog.client.errors import OffsetOutOfRange
from ringlog.client.fetch.fetcher import Fetcher, Lost
from ringlog.client.fetch.partition_state import Slot, SlotState
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import Handed
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

LOOK = 0
"""A special attempt number: read the records only to learn their keys, without delivering them."""

_offset = attrgetter("offset")


class Wanted(NamedTuple):
    """Offsets [start, end) to deliver with the given attempt number."""

    start: int
    end: int
    attempt: int


class Reading:
    """The pending ranges of one partition, and the delivery filter for their fetches."""

    def __init__(self, handed: Handed, held: Held, topic_uuid: bytes) -> None:
        self.stamp = 0
        self.topic_uuid = topic_uuid
        self.wanted: deque[Wanted] = deque()
        self.gone: list[int] = []
        """Flat ranges that were requested but have been deleted. The caller drains the list."""
        self.gone_below = 0
        """The end of the last deleted range. The coordinator may learn the new log start later."""
        self.seen: list[Record] = []
        """The records read for key lookups. The caller drains the list."""
        self.is_held_back = False
        """Whether delivery is suspended."""
        self.is_unreadable = False
        """Whether the partition was unreadable at the last `step`."""
        self._handed = handed
        self._held = held
        self._slot: Slot | None = None

    def want(self, one: Wanted) -> None:
        """Queue a range after the pending ones."""
        self.wanted.append(one)
        self.stamp += 1

    def want_in_order(self, ranges: list[Wanted]) -> None:
        """Queue ranges in ascending sweeps, which avoids refetching and starves no range."""
        if ranges:
            every, here = [*self.wanted, *ranges], self.wanted[0].start if self.wanted else 0
            if not self.is_looking:
                every.sort(key=lambda one: (one.start < here, one))
            self.wanted = deque(every)
            self.stamp += 1

    def want_again(self, one: Wanted) -> None:
        """Queue a range that was taken back, ahead of the pending ones."""
        self.wanted.appendleft(one)
        self.stamp += 1

    def keep(self, offsets: range) -> None:
        """Drop the parts of pending ranges that lie outside `offsets`."""
        cut = (
            Wanted(max(start, offsets.start), min(end, offsets.stop), attempt)
            for start, end, attempt in self.wanted
        )
        self.wanted = deque(one for one in cut if one.start < one.end)
        self.stamp += 1

    def withdraw(self, waits: Callable[[int], bool]) -> list[Wanted]:
        """Remove and return the pending ranges for whose first offset `waits` is true."""
        found = {one for one in self.wanted if one.attempt != LOOK and waits(one.start)}
        if found:
            self.wanted = deque(one for one in self.wanted if one not in found)
            self.stamp += 1
        return sorted(found)

    def give_away(self) -> None:
        """Return all pending leases to the group for another member."""
        for one in self.wanted:
            self._handed.pass_on(*one)
        self.wanted.clear()
        self.stamp += 1

    @property
    def is_used(self) -> bool:
        """Whether any range is pending or has been read."""
        return bool(self.wanted or self.gone or self._slot)

    @property
    def slots(self) -> list[Slot]:
        """The active fetch state, if any. Empty while it is only skipping deleted records."""
        slot = self._slot if self.wanted or self.is_unreadable else None
        return [] if slot is None or isinstance(slot.trouble, OffsetOutOfRange) else [slot]

    @property
    def is_looking(self) -> bool:
        """Whether any key lookup is pending."""
        return any(one.attempt == LOOK for one in self.wanted)

    @property
    def only_looks(self) -> bool:
        """Whether there are pending ranges and all of them are key lookups."""
        return bool(self.wanted) and all(one.attempt == LOOK for one in self.wanted)

    @property
    def count(self) -> int:
        """The number of records in the pending ranges."""
        return sum(one.end - one.start for one in self.wanted)

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """Return how many of the fetched `records` are consumed, and which to deliver."""
        # Stop at a range before the fetch position or far ahead of it. `step` moves the fetcher.
        while self.wanted and self._slot is not None and self._slot.comes_to(self.wanted[0].start):
            start, end, attempt = self.wanted[0]
            first, last = (bisect_left(records, at, key=_offset) for at in (start, end))
            if first == len(records):
                return first, []
            chosen = records[first:last]
            if attempt == LOOK:
                self.seen += chosen
                self._held.wants_turn = True
            elif chosen:
                return last, [structs.replace(one, attempt=attempt) for one in chosen]
            else:
                self._handed.add_acked(start, end)  # these offsets do not exist in the log
            self._pass(chosen[-1].offset + 1 if chosen else end)
        self._held.wants_turn = True
        self.shut()
        return 0, []

    def hand(self, records: list[Record], spoiled: list[tuple[Record, str]]) -> None:
        """Mark `records` as in flight. Those in `spoiled` failed to deserialize."""
        attempt = self.wanted[0].attempt
        self._pass(records[-1].offset + 1)
        self._held.hand(self._handed, records, attempt=attempt, of_ranges=True)
        for record, why in spoiled:
            self._held.spoil(record, why)
        if not self.wanted:
            self.shut()

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that undoes the next delivery."""
        first, count, take_back = self.wanted[0], len(self.wanted), self._handed.checkpoint()

        def undo() -> None:
            take_back()
            if len(self.wanted) == count:
                self.wanted.popleft()
            self.want_again(first)
            self._held.wants_turn = True

        return undo

    def _pass(self, behind: int) -> None:
        """Remove the offsets below `behind` from the first pending range."""
        _, end, attempt = self.wanted.popleft()
        if behind < end:
            self.wanted.appendleft(Wanted(behind, end, attempt))

    def tell(self, record: Record) -> None:
        """Mark a record as in flight whose deserialization error is raised to the application."""
        self.hand([record], [])
        self._handed.tell_spoiled()

    def turn(self, fetcher: Fetcher, partition: TopicPartition, now_ms: int) -> None:
        """Position the fetcher at the first pending range, or pause it if there is none."""
        slot = self._slot
        self.is_unreadable = slot is not None and slot.is_unreadable(now_ms)
        if not self.wanted:
            if slot is not None:
                is_probed = self.is_unreadable and not slot.has_lasting_trouble
                slot.paused, slot.is_shut = self.is_held_back or not is_probed, True
                if isinstance(slot.trouble, OffsetOutOfRange):
                    slot.error = None
            return
        if slot is None:
            slot = self._slot = fetcher.add(partition, self.topic_uuid)
            slot.gate, slot.generation_of = self, self._handed.past.generation_of
            slot.epochs = self._handed.epochs
            slot.start_at(self.wanted[0].start)
        if slot.state is SlotState.HALTED:
            if not isinstance(slot.trouble, OffsetOutOfRange):
                return
            slot.error = None
            self._pass_what_is_gone(fetcher, slot)
            if not self.wanted:
                slot.paused = True
                return
            # The offset is at or above the log start, so the leader does not have it yet.
            fetcher.rewind(slot, self.wanted[0].start)
        start = self.wanted[0].start
        if not slot.comes_to(start) or start > slot.fetch_from:
            fetcher.rewind(slot, start)
        flow = slot.had if self.wanted[0].attempt == 1 else 0
        slot.ahead_until = start + 2 * self.count - 1 + flow
        slot.paused = slot.is_shut = self.is_held_back

    def _pass_what_is_gone(self, fetcher: Fetcher, slot: Slot) -> None:
        """Drop the part of the first pending range that retention has deleted."""
        start, end, attempt = self.wanted[0]
        gone = min(end, slot.log_start)
        if gone > start:
            self.wanted.popleft()
            self.gone += (start, gone)
            self.gone_below = max(self.gone_below, gone)
            if attempt != LOOK:  # after a key lookup, the real read reports the loss
                fetcher.lost.append(Lost(slot.partition, start, gone))
            if gone < end:
                self.wanted.appendleft(Wanted(gone, end, attempt))

    def stop(self, fetcher: Fetcher, partition: TopicPartition) -> None:
        """Drop all pending ranges and remove the partition from the fetcher."""
        self.wanted.clear()
        if self._slot is not None:
            fetcher.remove(partition)
            self._slot = None

    def shut(self) -> None:
        """Stop delivering until the next `step`."""
        if self._slot is not None:
            self._slot.is_shut = True
