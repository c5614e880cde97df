"""Track the in-flight records of all partitions, and match acknowledgements to deliveries.

The per-record state is in `in_flight_blocks`, and timeouts are in `ack_timeout`. The caller must
hold the consumer's lock, except to ack a record of the most recently used block.

- The first acknowledgement of a delivery wins. Later ones are ignored, and so are those for a
  record that has since been redelivered or whose offset now belongs to a different record.
- A record's ack timeout starts when the application receives it, not when it is prefetched.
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

_SPOILED = "the record could not be deserialized and was not acknowledged"
_NOWHERE = Block(TopicPartition("", -1), 0, 0, attempt=1, serial=0, listing=None, of_ranges=False)


class Held:
    """The in-flight records of one consumer, across all of its partitions."""

    def __init__(self) -> None:
        self.partitions: dict[TopicPartition, Handed] = {}
        self.last = _NOWHERE
        """The first-delivery block that was last acknowledged, cached for the lock-free `ack`."""
        self.current: Record | None = None
        """The last record that the application received."""
        self.listing: Listing | None = None
        """The poll batch that is being built, while a `poll` is taking records."""
        self.hurried = False
        """Whether pending acknowledgements should be sent now instead of at the next tick."""
        self.wants_turn = False
        """Whether taking records changed state that the I/O thread has to act on."""
        self.is_isolating = False
        """Whether the last lease response said that isolation is active (`shared` mode)."""
        self.is_asked = False
        """Whether the application is waiting for more records."""
        self.acks_lists = False
        """Whether the application acks whole batches, by `commit()` or `ack_policy="after"`."""
        self.rejects_spoiled = False
        """Whether records that fail to deserialize are dead-lettered instead of skipped."""
        self.keeps_keys = False
        """Whether raw keys are kept for `stored_key`."""
        self.keeps_sizes = False
        """Whether raw sizes are kept for `stored_size`. They are never kept for a poll batch."""
        self.timing = Timing()
        self.is_over = False
        self._careful: set[TopicPartition] = set()
        self._pasts: dict[TopicPartition, Past] = {}
        self._serial = 0
        self._reached_by: Record | None = None
        """The value of `current` from which `_reached` was last computed."""
        self._reached = (0, 0)
        """The application's progress: a block serial and the count of records received from it."""

    def hold(self, partition: TopicPartition, topic_uuid: bytes = b"") -> Handed:
        """Start tracking a newly granted partition."""
        past = self._pasts.setdefault(partition, Past(topic_uuid))
        if past.topic_uuid != topic_uuid:
            past = self._pasts[partition] = past.made_again(topic_uuid)
        handed = self.partitions[partition] = Handed(partition, past)
        return handed

    def drop(self, partition: TopicPartition) -> None:
        """Stop tracking a partition. Later acknowledgements of its records are ignored."""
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
        """Ignore all further acknowledgements, because the consumer is closing."""
        self.is_over, self.last = True, _NOWHERE

    @property
    def has_open_retry(self) -> bool:
        """Whether a redelivered record is awaiting acknowledgement."""
        return any(one.has_open_retry for one in self.partitions.values() if one.blocks)

    def be_careful(self, partition: TopicPartition, careful: bool) -> None:  # noqa: FBT001 a value to store
        """Set whether a partition has suspects, which must be acknowledged before it continues."""
        (self._careful.add if careful else self._careful.discard)(partition)
        if self.last.partition == partition:
            self.last = _NOWHERE

    def ask(self) -> bool:
        """Note that the application wants more records. Return True if delivery waited for this."""
        before, self.is_asked = self.waits, True
        return before

    @property
    def waits(self) -> bool:
        """Whether delivery is withheld until the application asks for more records.

        This applies while there are suspect records. Otherwise a crash before the application asks,
        or after it finishes the last record, would be blamed on a record that it never saw.
        """
        return bool(self._careful or self.is_isolating) and not self.is_asked

    def hand(
        self, handed: Handed, records: list[Record], *, attempt: int = 1, of_ranges: bool = False
    ) -> None:
        """Mark `records` as in flight. The list must be non-empty and in offset order."""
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
        """Return a record's key before deserialization, or None if it is no longer in flight."""
        block = self._find(record)
        return None if block is None else block.keys[record.offset - block.base]

    def stored_size(self, record: Record) -> int:
        """Return a record's bytes before deserialization, or 0 if it is no longer in flight."""
        block = self._find(record)
        return 0 if block is None or not block.sizes else block.sizes[record.offset - block.base]

    # -- Acknowledgements --------------------------------------------------------------------

    def _find(self, record: Record) -> Block | None:
        handed = self.partitions.get(TopicPartition(record.topic, record.partition))
        return None if handed is None else handed.find(record)

    def block_of(self, record: Record) -> Block | None:
        """Return a delivery's block, or None if it is gone. Cache the block for the next ack."""
        if self.is_over:
            return None
        block = self._find(record)
        if block is None or block.attempt > 1 or block.partition in self._careful:
            # Do not cache these. An isolation batch's last ack must be noticed and sent at once.
            return block
        # The lock-free ack does not compare generations, so cache a block only if the application
        # cannot hold older records with the same offsets.
        if not block.generation or block.base >= self.partitions[block.partition].past.end:
            self.last = block
        return block

    def _open(self, record: Record) -> tuple[Block, int] | None:
        """Return the block and index of an unacknowledged in-flight record, otherwise None."""
        block = self.block_of(record)
        if block is not None:
            place = block.place_of(record)
            if block.marks[place] == OPEN:
                return block, place
        return None

    def is_open(self, record: Record) -> bool:
        """Return True if this delivery is in flight and unacknowledged."""
        return self._open(record) is not None

    def is_open_alone(self, record: Record) -> bool:
        """Return True if this delivery is unacknowledged and not part of a poll batch.

        After a seek, a poll batch can contain the same offset as an earlier iteration.
        """
        found = self._open(record)
        return found is not None and found[0].listing is None

    def ack(self, record: Record) -> bool:
        """Ack a record. Return False if it is already acknowledged or no longer in flight."""
        found = self._open(record)
        if found is None:
            self.timing.goes_on = True
            return False
        block, place = found
        block.marks[place] = ACKED
        # Send an isolation batch's last ack at once, since delivery waits until it is stored.
        self.hurried |= block.partition in self._careful and OPEN not in block.marks
        return True

    def confirm(self, block: Block, place: int) -> bool:
        """Return True if a lock-free ack counts although `last` changed while it was written."""
        if block.marks[place] != ACKED:
            return True  # already collected for sending
        handed = self.partitions.get(block.partition)
        if not self.is_over and handed is not None and block in handed.blocks:
            return True
        block.marks[place] = OPEN
        return False

    def fail(self, record: Record, kind: int, delay_ms: int, reason: str) -> bool:
        """Mark a record as failed. Return False if it is acknowledged or no longer in flight."""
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
        """Fail the record that was being processed when the application stopped.

        Args:
            reason: The error that stopped the application. If None, only records that could not be
                deserialized fail.
            max_attempts: A record with fewer attempts is retried without backoff, as after a crash.

        Returns:
            False if it is unknown which record was being processed.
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
        """Return True if the last record received came alone and is the only one unacknowledged.

        Any other record may have been abandoned long ago, or may not have been started.
        """
        block, current = blocks[0], self.current
        if current is None or sum(one.marks.count(OPEN) for one in blocks) > 1:
            return False
        is_alone = block.listing is None or block.listing.is_single
        return is_alone and block.marks.find(OPEN) == block.place_of(current)

    def ack_seen(self, overtaken: Iterable[Record] = ()) -> None:
        """Ack every unacknowledged record that the application received, except `overtaken`."""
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
        """Move `records` into a poll batch if an iteration had prefetched them."""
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
        """Skip or reject an in-flight record that could not be deserialized.

        The application did not acknowledge it, so this does not count as progress in a poll batch.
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
        """Set whether a record's deserialization error has yet to be raised. Reset its timeout."""
        block = self._find(record)
        if block is not None and block.is_spoiled:
            block.is_unheard, block.seen = is_unheard, []

    def extend(self, record: Record, now_ms: int, time_ms: int) -> bool:
        """Give a record `time_ms` from now, or from when it is next in its poll batch.

        Return False if the record is already acknowledged or no longer in flight.
        """
        found = self._open(record)
        if found is None:
            return False
        block, place = found
        before = block.extended.get(place)
        # For a handler of `run`, the dead-letter deadline moves by the same amount.
        grace_ms = 0 if before is None else before.until_ms - before.late_ms
        kind = ACK_TIMEOUT if before is None else before.kind
        late_ms, all_ms = now_ms + time_ms, time_ms + grace_ms
        block.extended[place] = Allowance(late_ms, now_ms + all_ms, kind, all_ms)
        if block.listing is not None and self.acks_lists:
            # The batch is acked as a whole, so the record being processed is unknown.
            block.listing.since_ms += time_ms
        return True

    def begin(self, record: Record, now_ms: int, limits: Limits) -> bool:
        """Start a handler's time limits for a record. Return False if it is no longer in flight."""
        found = self._open(record)
        if found is None:
            return False
        block, place = found
        late_ms, until_ms = now_ms + limits.late_ms, now_ms + limits.lost_ms
        block.extended[place] = Allowance(late_ms, until_ms, limits.kind, limits.lost_ms)
        return True

    def late_ms(self, record: Record) -> int | None:
        """Return when a started record becomes overdue, or None if it is no longer in flight."""
        block = self._find(record)
        if block is None or block.marks[place := block.place_of(record)] != OPEN:
            return None
        allowance = block.extended.get(place)
        return None if allowance is None else allowance.late_ms

    def take_back(self, records: Iterable[Record]) -> list[tuple[Block, int]]:
        """Stop tracking records that were prefetched but never reached the application.

        Returns:
            The block and offset of each record, except those that are already acknowledged.
        """
        back: list[tuple[Block, int]] = []
        for record in records:
            block = self._find(record)
            if block is not None and block.marks[place := block.place_of(record)] == OPEN:
                block.marks[place] = TAKEN
                back.append((block, record.offset))
        return back

    def take_back_list(self, listing: Listing) -> list[tuple[Block, int]]:
        """Take back all records of a poll batch that was never returned to the application."""
        listed = (one for handed in self.partitions.values() for one in handed.listed_behind(-1))
        return [
            (block, offset)
            for block, offset in listed
            if block.listing is listing and not block.is_spoiled and block.take(offset)
        ]

    def give_away(self, records: Iterable[Record]) -> None:
        """Take back prefetched records and return them to the group for another member."""
        for block, offset in self.take_back(records):
            self.partitions[block.partition].pass_on(offset, offset + 1, block.attempt)

    # -- Timeouts ----------------------------------------------------------------------------

    def reached(self) -> tuple[int, int]:
        """Return the application's progress as (block serial, records received from that block)."""
        current = self.current
        if current is not None and current is not self._reached_by:
            # Look it up only once, or a later redelivery of this record would count as received.
            self._reached_by = current
            block = self._find(current)
            # A poll batch can be cut from prefetched records, so it says nothing about the rest.
            if block is not None and block.listing is None:
                place = block.place_of(current)
                self._reached = max(self._reached, (block.serial, place + 1))
        return self._reached

    def collect(self, now_ms: int, timeout_ms: int, longest_ms: int) -> None:
        """Collect acks into ranges and fail overdue records. See `AckTimeouts.check`."""
        reached = self.reached()
        busy = [handed for handed in self.partitions.values() if handed.blocks]
        for handed in busy:
            for block in handed.blocks:
                block.note_progress(reached, now_ms)
            if handed.collect():
                self.timing.hear()
        self.timing.look(busy, now_ms, timeout_ms, longest_ms, is_asked=self.is_asked)
