"""Reading ranges of partitions apart from their main path: what comes again, what is leased.

Owns which ranges are read next, and that nothing beside them is handed out. A fetcher of its own
does the reading. Must not know why a range is wanted, requests of groups, or threads.

Invariants:
    RR1 Each range is handed out once, in parts where it has to be, with its attempt; a part that
        was taken back is wanted again.
    RR2 A partition of which nothing is wanted is not fetched from, but to learn that it can be
        read again.
    RR3 It reads ahead only as far again as is wanted, for first deliveries also as was handed out:
        the rest may never be needed, and on a slow link the coordinator's answers wait behind it.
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
"""In the place of an attempt: the records are looked at, and not handed out."""

_offset = attrgetter("offset")


class Wanted(NamedTuple):
    """Records [start, end) to be handed out as this delivery."""

    start: int
    end: int
    attempt: int


class Reading:
    """Ranges of one partition; the gate of its slot."""

    def __init__(self, handed: Handed, held: Held, topic_uuid: bytes) -> None:
        self.stamp = 0
        self.topic_uuid = topic_uuid
        self.wanted: deque[Wanted] = deque()
        self.gone: list[int] = []
        """Flat ranges that were wanted and are not there any more; who wanted them empties it."""
        self.gone_below = 0
        """End of the last of those: a coordinator may learn of that log start later."""
        self.seen: list[Record] = []
        """Records that were to be looked at; who wanted that empties it."""
        self.is_held_back = False
        """Whether nothing of it may be handed out just now."""
        self.is_unreadable = False
        """As `Slot.is_unreadable`, at the last turn."""
        self._handed = handed
        self._held = held
        self._slot: Slot | None = None

    def want(self, one: Wanted) -> None:
        """Read this range too, behind the others."""
        self.wanted.append(one)
        self.stamp += 1

    def want_in_order(self, ranges: list[Wanted]) -> None:
        """Read these too, in sweeps: a step back may cost a fetch, and none starves."""
        if ranges:
            every, here = [*self.wanted, *ranges], self.wanted[0].start if self.wanted else 0
            if not self.is_looking:
                every.sort(key=lambda one: (one.start < here, one))
            self.wanted = deque(every)
            self.stamp += 1

    def want_again(self, one: Wanted) -> None:
        """Read a range that was taken back, before the others."""
        self.wanted.appendleft(one)
        self.stamp += 1

    def keep(self, offsets: range) -> None:
        """Want nothing outside of some offsets."""
        cut = (
            Wanted(max(start, offsets.start), min(end, offsets.stop), attempt)
            for start, end, attempt in self.wanted
        )
        self.wanted = deque(one for one in cut if one.start < one.end)
        self.stamp += 1

    def withdraw(self, waits: Callable[[int], bool]) -> list[Wanted]:
        """Give up the ranges whose first offset has to wait, and return them."""
        found = {one for one in self.wanted if one.attempt != LOOK and waits(one.start)}
        if found:
            self.wanted = deque(one for one in self.wanted if one not in found)
            self.stamp += 1
        return sorted(found)

    def give_away(self) -> None:
        """Want nothing more of it: another member is to have what was leased."""
        for one in self.wanted:
            self._handed.pass_on(*one)
        self.wanted.clear()
        self.stamp += 1

    @property
    def is_used(self) -> bool:
        """Whether there is, or was, something to be read."""
        return bool(self.wanted or self.gone or self._slot)

    @property
    def slots(self) -> list[Slot]:
        """The one that reads what is wanted, unless it only has to pass what retention took."""
        slot = self._slot if self.wanted or self.is_unreadable else None
        return [] if slot is None or isinstance(slot.trouble, OffsetOutOfRange) else [slot]

    @property
    def is_looking(self) -> bool:
        """Whether there are still records to be looked at."""
        return any(one.attempt == LOOK for one in self.wanted)

    @property
    def only_looks(self) -> bool:
        """Whether records are to be looked at, and none to be handed out."""
        return bool(self.wanted) and all(one.attempt == LOOK for one in self.wanted)

    @property
    def count(self) -> int:
        """Records that are wanted."""
        return sum(one.end - one.start for one in self.wanted)

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """See `fetch_slot.Gate`."""
        # What lies behind the position was not read: the turn goes there, as it does far ahead.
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
                self._handed.add_acked(start, end)  # the log has no such offsets
            self._pass(chosen[-1].offset + 1 if chosen else end)
        self._held.wants_turn = True
        self.shut()
        return 0, []

    def hand(self, records: list[Record], spoiled: list[tuple[Record, str]]) -> None:
        """See `fetch_slot.Gate`."""
        attempt = self.wanted[0].attempt
        self._pass(records[-1].offset + 1)
        self._held.hand(self._handed, records, attempt=attempt, of_ranges=True)
        for record, why in spoiled:
            self._held.spoil(record, why)
        if not self.wanted:
            self.shut()

    def checkpoint(self) -> Callable[[], None]:
        """See `fetch_slot.Gate`."""
        first, count, take_back = self.wanted[0], len(self.wanted), self._handed.checkpoint()

        def undo() -> None:
            take_back()
            if len(self.wanted) == count:
                self.wanted.popleft()
            self.want_again(first)
            self._held.wants_turn = True

        return undo

    def _pass(self, behind: int) -> None:
        """The next range is dealt with up to there."""
        _, end, attempt = self.wanted.popleft()
        if behind < end:
            self.wanted.appendleft(Wanted(behind, end, attempt))

    def tell(self, record: Record) -> None:
        """See `fetch_slot.Gate`."""
        self.hand([record], [])
        self._handed.tell_spoiled()

    def turn(self, fetcher: Fetcher, partition: TopicPartition, now_ms: int) -> None:
        """Have the slot read what is wanted next."""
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
            # Not below the log start: a leader that knows less does not have it yet.
            fetcher.rewind(slot, self.wanted[0].start)
        start = self.wanted[0].start
        if not slot.comes_to(start) or start > slot.fetch_from:
            fetcher.rewind(slot, start)
        flow = slot.had if self.wanted[0].attempt == 1 else 0
        slot.ahead_until = start + 2 * self.count - 1 + flow
        slot.paused = slot.is_shut = self.is_held_back

    def _pass_what_is_gone(self, fetcher: Fetcher, slot: Slot) -> None:
        """Retention was faster: nobody gets what is below the log start."""
        start, end, attempt = self.wanted[0]
        gone = min(end, slot.log_start)
        if gone > start:
            self.wanted.popleft()
            self.gone += (start, gone)
            self.gone_below = max(self.gone_below, gone)
            if attempt != LOOK:  # that is wanted once more, to be handed out
                fetcher.lost.append(Lost(slot.partition, start, gone))
            if gone < end:
                self.wanted.appendleft(Wanted(gone, end, attempt))

    def stop(self, fetcher: Fetcher, partition: TopicPartition) -> None:
        """Read nothing of it any more."""
        self.wanted.clear()
        if self._slot is not None:
            fetcher.remove(partition)
            self._slot = None

    def shut(self) -> None:
        """Hand out nothing until the next turn."""
        if self._slot is not None:
            self._slot.is_shut = True
