"""What was handed out of all partitions and has no stored verdict yet.

Owns which delivery a verdict falls on, and how far the application got. Must not know requests,
threads, or why a partition is held. The marks are `handed`'s, what took too long is `timing`'s.
Everything but a verdict on the last block is called with the lock of the consumer held.

Invariants:
    HL1 The first verdict on a delivery stands; a later one changes nothing, nor does one on a
        delivery whose record has come again since, or whose offset is another record's by now.
    HL2 The time of a record begins when the application gets it, not when it is taken out.
"""

from collections.abc import Iterable
from itertools import groupby

from ringlog.client.fetch.prefetch import stored_bytes
from ringlog.client.group.ack_timeout import Timing
from ringlog.client.group.failure_reasons import sendable
from ringlog.client.group.in_flight_blocks import (
    ACKED,
    OPEN,
    OPEN_RUNS,
    TAKEN,
    Allowance,
    Block,
    Handed,
)
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.group.previous_grants import Past
from ringlog.client.group.processing_limits import MAX_ATTEMPTS, Limits
from ringlog.client.protocol.groups import ACK_TIMEOUT, NACK, REJECT
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

_SPOILED = "no deserializer took it, and it got no verdict"
_NOWHERE = Block(TopicPartition("", -1), 0, 0, attempt=1, serial=0, listing=None, of_ranges=False)


class Held:
    """All partitions that are held. One per consumer."""

    def __init__(self) -> None:
        self.partitions: dict[TopicPartition, Handed] = {}
        self.last = _NOWHERE
        """Where the last verdict fell, if on first deliveries: the next needs no search."""
        self.current: Record | None = None
        """The last record that the application got."""
        self.listing: Listing | None = None
        """Set while a `poll` takes records out."""
        self.hurried = False
        """Whether a verdict came that somebody waits for."""
        self.wants_turn = False
        """Whether taking records out has brought news that the next turn has to take up."""
        self.is_isolating = False
        """Mode `shared`: whether there may be lots, as the coordinator said last."""
        self.is_asked = False
        """Whether the application waits for more than it has got."""
        self.acks_lists = False
        """Whether the application gives one verdict for all that it has seen."""
        self.rejects_spoiled = False
        """Whether what cannot be deserialized goes to the dead letters; else it is passed over."""
        self.keeps_keys = False
        """Whether `stored_key` is asked."""
        self.keeps_sizes = False
        """Whether `stored_size` is: never of a list."""
        self.timing = Timing()
        self.is_over = False
        self._careful: set[TopicPartition] = set()
        self._pasts: dict[TopicPartition, Past] = {}
        self._serial = 0
        self._reached_by: Record | None = None
        """The last record that the application got, as far as `_reached` knows."""
        self._reached = (0, 0)
        """Serial of a block, and how many of its records: how far the application got."""

    def hold(self, partition: TopicPartition, topic_uuid: bytes = b"") -> Handed:
        """Begin with a partition that was granted."""
        past = self._pasts.setdefault(partition, Past(topic_uuid))
        if past.topic_uuid != topic_uuid:
            past = self._pasts[partition] = past.made_again(topic_uuid)
        handed = self.partitions[partition] = Handed(partition, past)
        return handed

    def drop(self, partition: TopicPartition) -> None:
        """The partition is another's: verdicts on its records count no more."""
        self.reached()
        if (handed := self.partitions.pop(partition, None)) is not None:
            handed.past.note_handed(handed.epochs.ends, handed.end)
            for block in handed.blocks:
                if block.listing is not None and OPEN in block.marks:
                    block.listing.has_gaps = True
        self._careful.discard(partition)
        if self.last.partition == partition:
            self.last = _NOWHERE

    def end(self) -> None:
        """The consumer ends: whatever is said from now on counts no more."""
        self.is_over, self.last = True, _NOWHERE

    @property
    def has_open_retry(self) -> bool:
        """Whether a record that came again waits for its verdict."""
        return any(one.has_open_retry for one in self.partitions.values() if one.blocks)

    def be_careful(self, partition: TopicPartition, careful: bool) -> None:  # noqa: FBT001 a state
        """Whether verdicts on a partition are waited for before more of it is handed out."""
        (self._careful.add if careful else self._careful.discard)(partition)
        if self.last.partition == partition:
            self.last = _NOWHERE

    def ask(self) -> bool:
        """The application waits for more; returns whether somebody has waited for that."""
        before, self.is_asked = self.waits, True
        return before

    @property
    def waits(self) -> bool:
        """Whether nothing is taken for the application until it asks.

        Below the offset where a member was lost: else one more that dies, before it asks or behind
        the last record, would be held against one that it has never seen.
        """
        return bool(self._careful or self.is_isolating) and not self.is_asked

    def hand(
        self, handed: Handed, records: list[Record], *, attempt: int = 1, of_ranges: bool = False
    ) -> None:
        """`records`, in order and at least one, are being handed out."""
        self.reached()
        self.is_asked = False
        start, stop = 0, len(records)
        while start < stop:
            base = records[start].offset
            end = stop
            if records[-1].offset - base != stop - 1 - start:
                end = start + 1
                while end < stop and records[end].offset - base == end - start:
                    end += 1
            if base < handed.end:
                handed.forget(base, base + end - start)
            self._serial += 1
            handed.blocks.append(
                Block(
                    handed.partition,
                    base,
                    end - start,
                    attempt=attempt,
                    serial=self._serial,
                    listing=self.listing,
                    of_ranges=of_ranges,
                )
            )
            handed.blocks[-1].generation = records[start].generation
            if self.keeps_keys:
                handed.blocks[-1].keys = [one.key for one in records[start:end]]
            if self.keeps_sizes and self.listing is None:
                handed.blocks[-1].sizes = list(map(stored_bytes, records[start:end]))
            start = end
        handed.end = max(handed.end, records[-1].offset + 1)

    def stored_key(self, record: Record) -> bytes | None:
        """The key of a record before it was deserialized; None too if it is held no more."""
        block = self._find(record)
        return None if block is None else block.keys[record.offset - block.base]

    def stored_size(self, record: Record) -> int:
        """Likewise its bytes; 0 if it is held no more."""
        block = self._find(record)
        return 0 if block is None or not block.sizes else block.sizes[record.offset - block.base]

    # -- Verdicts ----------------------------------------------------------------------------

    def _find(self, record: Record) -> Block | None:
        handed = self.partitions.get(TopicPartition(record.topic, record.partition))
        return None if handed is None else handed.find(record)

    def block_of(self, record: Record) -> Block | None:
        """The block of a delivery, remembered for the next; None: it is not held (any more)."""
        if self.is_over:
            return None
        block = self._find(record)
        if block is None or block.attempt > 1 or block.partition in self._careful:
            # An ack in a careful partition comes this way each time: the last is sent at once.
            return block
        # An ack that finds `last` compares no generations: the application may have older ones.
        if not block.generation or block.base >= self.partitions[block.partition].past.end:
            self.last = block
        return block

    def _open(self, record: Record) -> tuple[Block, int] | None:
        """Block and place of a delivery without a verdict; None: it has one, or is not held."""
        block = self.block_of(record)
        if block is not None:
            place = block.place_of(record)
            if block.marks[place] == OPEN:
                return block, place
        return None

    def is_open(self, record: Record) -> bool:
        """Whether a delivery is held, and has no verdict."""
        return self._open(record) is not None

    def is_open_alone(self, record: Record) -> bool:
        """The same, unless it is a list's: behind a seek that may have the same offset."""
        found = self._open(record)
        return found is not None and found[0].listing is None

    def ack(self, record: Record) -> bool:
        """The record was processed. False: it has a verdict, or is not held any more."""
        found = self._open(record)
        if found is None:
            self.timing.goes_on = True
            return False
        block, place = found
        block.marks[place] = ACKED
        # The last of a lot: nothing else is handed out until that is stored.
        self.hurried |= block.partition in self._careful and OPEN not in block.marks
        return True

    def confirm(self, block: Block, place: int) -> bool:
        """Whether an ack counts that was written without the lock while `last` changed."""
        if block.marks[place] != ACKED:
            return True  # it was collected, and is being sent
        handed = self.partitions.get(block.partition)
        if not self.is_over and handed is not None and block in handed.blocks:
            return True
        block.marks[place] = OPEN
        return False

    def fail(self, record: Record, kind: int, delay_ms: int, reason: str) -> bool:
        """The record was not processed. False: as for `ack`."""
        found = self._open(record)
        if found is None:
            self.timing.goes_on = True
            return False
        block, place = found
        handed = self.partitions[block.partition]
        handed.fail(block, place, place + 1, kind, sendable(reason), delay_ms)
        if block.listing is not None:
            block.listing.note_verdict(block.serial, place)
        self.hurried = True
        self.timing.hear()
        return True

    def give_up(self, reason: str | None, max_attempts: int = MAX_ATTEMPTS) -> bool:
        """The application ends, and says nothing more of what it has.

        Args:
            reason: it ends because of this error, and so the record that it was busy with failed.
            max_attempts: until it has had these, it comes again at once, as after a crash.

        Returns:
            False: it is not known which that was.
        """
        blocks = [
            (handed, block)
            for handed in self.partitions.values()
            for block in handed.blocks
            if OPEN in block.marks and not block.is_unheard
        ]
        failed = [one for one in blocks if one[1].is_spoiled]
        if reason is not None and not failed:
            if blocks and not self._is_busy_with([block for _, block in blocks]):
                return False
            failed = blocks
        for handed, block in failed:
            place = block.marks.find(OPEN)
            delay_ms = 0 if block.attempt < max_attempts else -1
            handed.fail(block, place, place + 1, NACK, sendable(reason or _SPOILED), delay_ms)
        return True

    def _is_busy_with(self, blocks: list[Block]) -> bool:
        """Whether the only open record is the last that the application got, and came alone.

        Another may lie there since long, or nobody has begun with it.
        """
        block, current = blocks[0], self.current
        if current is None or sum(one.marks.count(OPEN) for one in blocks) > 1:
            return False
        is_alone = block.listing is None or block.listing.is_single
        return is_alone and block.marks.find(OPEN) == block.place_of(current)

    def ack_seen(self, overtaken: Iterable[Record] = ()) -> None:
        """Whatever the application got and has no verdict was processed, but for `overtaken`."""
        reached, spared = self.reached(), self.take_back(overtaken)
        for handed in self.partitions.values():
            for block in handed.blocks:
                seen = 0 if block.is_spoiled else block.count_seen(reached)
                for run in list(OPEN_RUNS.finditer(bytes(block.marks), 0, seen)):
                    self.acks_lists = True
                    start, end = run.span()
                    block.marks[start:end] = bytes((ACKED,)) * (end - start)
        for block, offset in spared:
            block.marks[offset - block.base] = OPEN

    def put_in(self, listing: Listing, records: list[Record]) -> None:
        """A `poll` returned `records`: what an iteration was ahead with is a list from now on."""
        block = next(filter(None, map(self._find, records)), None)
        if block is None or block.listing is listing:
            return
        found = [(block, list(run)) for block, run in groupby(records, self._find)]
        self.take_back(records)
        self.listing = listing
        for block, run in found:
            if block is not None:
                handed = self.partitions[block.partition]
                self.hand(handed, run, attempt=block.attempt, of_ranges=block.of_ranges)
        self.listing = None

    def spoil(self, record: Record, why: str) -> None:
        """A record that was handed out cannot be given to the application.

        Its verdict is not the application's, and says nothing of how far that is with a list.
        """
        found = self._open(record)
        if found is None:
            return
        block, place = found
        handed = self.partitions[block.partition]
        if self.rejects_spoiled:
            handed.fail(block, place, place + 1, REJECT, sendable(why))
        else:
            block.marks[place] = TAKEN
            handed.add_acked(record.offset, record.offset + 1)
        self.hurried |= self.rejects_spoiled or block.partition in self._careful

    def set_unheard(self, record: Record, *, is_unheard: bool) -> None:
        """Whether the application has yet to hear that no deserializer took a record (HL2)."""
        block = self._find(record)
        if block is not None and block.is_spoiled:
            block.is_unheard, block.seen = is_unheard, []

    def extend(self, record: Record, now_ms: int, time_ms: int) -> bool:
        """Give a record so much time: from now, or once it is in turn. False: as for `ack`."""
        found = self._open(record)
        if found is None:
            return False
        block, place = found
        before = block.extended.get(place)
        # What a handler of `run` asks for moves all that it has.
        grace_ms = 0 if before is None else before.until_ms - before.late_ms
        kind = ACK_TIMEOUT if before is None else before.kind
        late_ms, all_ms = now_ms + time_ms, time_ms + grace_ms
        block.extended[place] = Allowance(late_ms, now_ms + all_ms, kind, all_ms)
        if block.listing is not None and self.acks_lists:
            # One verdict for all of them: nobody knows which is in turn.
            block.listing.since_ms += time_ms
        return True

    def begin(self, record: Record, now_ms: int, limits: Limits) -> bool:
        """A handler of `run` begins with a record. False: as for `ack`."""
        found = self._open(record)
        if found is None:
            return False
        block, place = found
        late_ms, until_ms = now_ms + limits.late_ms, now_ms + limits.lost_ms
        block.extended[place] = Allowance(late_ms, until_ms, limits.kind, limits.lost_ms)
        return True

    def late_ms(self, record: Record) -> int | None:
        """When a record that was begun is late; None: it has its verdict, or is held no more."""
        block = self._find(record)
        if block is None or block.marks[place := block.place_of(record)] != OPEN:
            return None
        allowance = block.extended.get(place)
        return None if allowance is None else allowance.late_ms

    def take_back(self, records: Iterable[Record]) -> list[tuple[Block, int]]:
        """Records were taken out and nobody saw them: they are held no more.

        Returns the block and the offset of each, but for those that have a verdict by now.
        """
        back: list[tuple[Block, int]] = []
        for record in records:
            block = self._find(record)
            if block is not None and block.marks[place := block.place_of(record)] == OPEN:
                block.marks[place] = TAKEN
                back.append((block, record.offset))
        return back

    def take_back_list(self, listing: Listing) -> list[tuple[Block, int]]:
        """The same with all that a `poll` has taken out, and never returned."""
        listed = (one for handed in self.partitions.values() for one in handed.listed_behind(-1))
        return [
            (block, offset)
            for block, offset in listed
            if block.listing is listing and not block.is_spoiled and block.take(offset)
        ]

    def give_away(self, records: Iterable[Record]) -> None:
        """The same, and another member is to have them."""
        for block, offset in self.take_back(records):
            self.partitions[block.partition].pass_on(offset, offset + 1, block.attempt)

    # -- Time --------------------------------------------------------------------------------

    def reached(self) -> tuple[int, int]:
        """How far the application got: (serial of a block, how many of its records)."""
        current = self.current
        if current is not None and current is not self._reached_by:
            # Once: the same record may be handed out again, and nobody has got to that yet.
            self._reached_by = current
            block = self._find(current)
            # A list may be cut out of what an iteration is ahead with: it says nothing of the rest.
            if block is not None and block.listing is None:
                place = block.place_of(current)
                self._reached = max(self._reached, (block.serial, place + 1))
        return self._reached

    def collect(self, now_ms: int, timeout_ms: int, longest_ms: int) -> None:
        """Acks become ranges, what took too long fails; the times are as in `Timing.look`."""
        reached = self.reached()
        busy = [handed for handed in self.partitions.values() if handed.blocks]
        for handed in busy:
            for block in handed.blocks:
                block.note_progress(reached, now_ms)
            if handed.collect():
                self.timing.hear()
        self.timing.look(busy, now_ms, timeout_ms, longest_ms, is_asked=self.is_asked)
