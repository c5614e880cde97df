"""The state of one assigned partition: what may be delivered, and pending acknowledgements.

In the `ordered` and `exclusive` modes, `AssignedPartition` is the fetcher's delivery filter for the
partition. In `shared` mode records arrive only through leases. These rules always hold:

- A record is not delivered if it is finished, waiting for a retry, or being dead-lettered.
- A record is delivered only after an end offset that covers it has been sent to the coordinator
  (`reported_end`), so that the coordinator knows the suspects if this member crashes. While
  records keep arriving at the end of the log, that offset is `REPORT_AHEAD` further on, so that not
  every fetch needs a request. After a crash the group then also suspects records that were written
  just too late to be delivered, so the margin is withdrawn after `AHEAD_MS` without a record.
- Suspect records are delivered only in an isolation batch that the coordinator knows about. Nothing
  else is delivered while such a batch is active.
- An acknowledgement is kept until the coordinator has stored it or refused it permanently.

First deliveries are read in log order from the main fetch position. Rewinding that position repeats
only the requested records and skips the others that it had passed. While a seek is pending, nothing
else moves the position.

Redeliveries are read separately, and each is in exactly one of these stages:

    stage                  waits for                       then moves to
    `key_queues`           an older record with its key    `retries`
    `retries`              its backoff and `retry_order`   `range_reader.pending`
    `range_reader.pending` a fetch and the application     `deliveries`

A record returns from the last stage if an older one fails. The head of a key queue also stays in
that queue until it is finished.

- Redeliveries follow `retry_order` even across owners: with `block` the oldest record goes first,
  and with `key` the oldest of each key. A new owner therefore first reads the keys of the records
  that failed under earlier owners.
- No seek or commit cancels the redelivery of an unfinished record that lies before the position.
- A new owner starts with the oldest unfinished record if it is due, whatever the order. Otherwise
  committing the offset after the last received record would skip what a crash left.
- With `key`, a failure leaves prefetched records alone unless one of them has the same key.
- When `retry_order` changes from `block` to `key`, `block` applies until nothing is in flight,
  because no keys were recorded. The keys of failed records are then read as by a new owner.

An isolation batch is a small set of suspected poison records that is delivered with nothing else in
flight, so that a crash can be blamed on it (see "Poison records" in docs/guides/groups.md).
"""

import logging
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import attrgetter

from ringlog.client.errors import FencedMember, InvalidArgument, RinglogError
from ringlog.client.fetch.fetcher import Fetcher, Lost
from ringlog.client.fetch.partition_state import FetchState, FetchStatus
from ringlog.client.group.ack_batches import PendingAcks
from ringlog.client.group.in_flight import InFlightRecords
from ringlog.client.group.in_flight_blocks import ACKED, Block, PartitionDeliveries
from ringlog.client.group.key_order import KeyQueues, Redelivery, is_worth_rewinding, within
from ringlog.client.group.membership import Key
from ringlog.client.group.offset_ranges import holds, merged, pairs, without, without_retries
from ringlog.client.group.range_reader import KEY_LOOKUP, RangeReader, ReadRange
from ringlog.client.protocol.chunking import CHUNK_BYTES
from ringlog.client.protocol.groups import (
    ACK_TIMEOUT,
    NACK,
    NO_OFFSET,
    REJECT,
    CommitPartition,
    Failure,
    Grant,
    GroupSettings,
    LedgerView,
    SettlePartition,
    SettleResult,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

PROGRESS_CHECK_MS = 500
"""How often to poll the coordinator while the partition is blocked on the group's progress, which
dead-lettering and retention can advance without notice. It is polled more often while they do.
"""

REPORT_AHEAD = 64
AHEAD_MS = 1_000

MAX_LOST_RANGES = 256
"""How many damaged ranges one settle request reports for the group's count of lost records."""

MAX_DEFERRED = 10_000
"""Reading of a partition stops when this many records wait for an older one with the same key."""


class AssignedPartition:
    """Delivery, retry and acknowledgement state of a partition. Guarded by the consumer's lock."""

    is_revocation_reported = False
    """Whether the application has been notified of the revocation."""
    committing_offset = 0
    """The offset of the outstanding explicit commit. Records below it are skipped, not lost."""
    _skipped_by_seek = range(0)
    """The offsets that the last forward seek or backward commit left before the fetch position."""
    is_initialized = False
    """Whether the group has a committed offset for this partition."""
    is_committing_start = False
    is_seeking = False
    """Whether the application has made a seek whose effect on the committed offset is undecided."""
    _ledger_end = 0
    """The offset after the last range that earlier owners left above the committed offset."""
    _lacks_keys = False
    """Whether the keys of earlier owners' failed records are being read (`retry_order="key"`)."""
    _opening_retry_end = 0
    """The end of the inherited retry that must be delivered before any other record."""
    revoked_ms = busy_ms = 0
    """When the partition was revoked, and when it last had unfinished records after that."""
    ack_rounds = 0
    """The number of acknowledgement rounds that have been stored or refused permanently."""
    awaited_rounds = 0
    """A flush waits for `ack_rounds` to reach this value, so those rounds are sent without delay.
    """
    max_ranges = CHUNK_BYTES
    """The maximum number of ranges per request. The default is so large that only size limits."""
    refusal: RinglogError | None = None
    """The error that the last settle response reported for this partition, if any."""
    next_check_ms: int | None = None
    """When to send a settle request, even an empty one, to refresh the committed offset."""
    withdraw_ms: int | None = None
    """When to lower `reported_end` to the fetched records, if it is ahead of them."""
    _last_reach = (0, -AHEAD_MS)
    """The end of the fetched records at the last request that found it changed, and the time."""
    _last_commit = NO_OFFSET, NO_OFFSET
    """The offset of the last explicit commit, and the committed offset that resulted from it."""
    _committed_before_seek = NO_OFFSET
    """The committed offset before seeks moved it back. Cleared by the next delivery or commit."""

    def __init__(
        self,
        grant: Grant,
        deliveries: PartitionDeliveries,
        held: InFlightRecords,
        settings: Callable[[], GroupSettings],
    ) -> None:
        """Create the state for a new grant. Call `apply_ledger` next to set the group's progress.

        Args:
            grant: The assignment received from the coordinator.
            deliveries: The in-flight records of this partition.
            held: The in-flight records of all partitions.
            settings: Returns the group's current settings.
        """
        self.key = Key(grant.topic_uuid, grant.partition)
        self._granted = grant.ledger

        # First deliveries.
        self.deliveries = deliveries
        self.partition = deliveries.partition
        self.stamp = 0
        self.fetch_state: FetchState | None = None
        """The partition's state in the main fetcher. None in `shared` mode."""
        self.committed = NO_OFFSET
        self.lost: list[Lost] = []
        """Fetched ranges that were skipped because retention deleted them. The caller drains it."""
        self.suspect_end = 0
        self.reported_end = 0
        self.isolation_batch = range(0)
        """The suspect offsets that may be delivered now."""
        self.is_full = False
        self.is_revoked = False
        self._skip: list[int] = []
        """Flat ranges above `committed` that first delivery skips."""
        self._did_seek = False
        """Whether the application has made a seek, possibly to below the committed offset."""

        # Redeliveries.
        self.key_queues = KeyQueues()
        """The records that wait for an older one with the same key (`retry_order="key"`)."""
        self.retries: list[Redelivery] = []
        """Redeliveries not yet passed to the range reader, in ascending offset order."""
        self.range_reader: RangeReader | None = None
        """Reads redeliveries and leases, independently of the main fetch position."""
        self.sending: PendingAcks | None = None
        """The acknowledgements that are being sent to the coordinator."""
        self._in_flight = held
        self._settings = settings
        self._was_block = False
        """Whether `retry_order` was `block`, which stays in effect until a switch to `key` is safe.
        """
        self._inherited: list[Redelivery] = []
        """The retries that were pending when the partition was granted, in offset order."""
        self._cleared_suspects: set[int] = set()
        """Offsets of suspected poison records that failed without crashing this process."""

    # -- First deliveries --------------------------------------------------------------------

    @property
    def has_suspects(self) -> bool:
        """Whether unfinished suspect records remain, so the next one may be a poison record."""
        return self.committed < self.suspect_end

    @property
    def may_move_offset(self) -> bool:
        """Whether a pending seek may still move the committed offset."""
        is_placed = self.fetch_state is not None and self.fetch_state.status is FetchStatus.READY
        return self.is_seeking and is_placed and not self.is_revoked

    def _is_before(self, offset: int) -> bool:
        return self.fetch_state is not None and self.next_offset(self.fetch_state.position) < offset

    def next_offset(self, offset: int) -> int:
        """Return the first offset at or after `offset` that first delivery does not skip."""
        if offset < self.committed and not self._did_seek:
            offset = self.committed
        if not self._skip:
            return offset
        place = bisect_right(self._skip, offset)
        return self._skip[place] if place % 2 else offset

    def will_deliver(self, offset: int) -> bool:
        """Return True if the fetch position has yet to reach `offset` and will not skip it."""
        is_ahead = self.fetch_state is not None and NO_OFFSET != self.fetch_state.position <= offset
        return is_ahead and self.next_offset(offset) == offset

    def is_at_limit(self, offset: int) -> bool:
        """Return True if the coordinator's limit on unfinished records blocks `offset`.

        Gaps below the furthest delivery are not blocked, because the coordinator is waiting for
        them.
        """
        return self.is_full and offset >= max(
            self.suspect_end, self._ledger_end, self.deliveries.end
        )

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that undoes the deliveries made after this call."""
        return self.deliveries.checkpoint()

    def close_gate(self) -> None:
        """Stop first deliveries until the next I/O loop iteration re-evaluates the partition."""
        if self.fetch_state is not None:
            self.fetch_state.touch()
            self.fetch_state.is_gate_closed = True

    def _reschedule(self, fresh: list[int]) -> int | None:
        """Schedule these offsets for first delivery again.

        Returns:
            The offset to rewind the fetcher to, or None if no rewind is needed.
        """
        if not fresh or self.fetch_state is None:
            return None
        fresh.sort()
        # An earlier rewind may have put these offsets on the skip list.
        self._skip = without(self._skip, fresh)
        behind = [offset for offset in fresh if offset < self.fetch_state.position]
        if not behind:
            self.stamp += 1
            return None
        self.prepare_rewind(behind, self.fetch_state.position)
        return behind[0]

    def prepare_rewind(self, back: list[int], end: int) -> None:
        """Prepare for a rewind from `end` to the first of the ascending offsets in `back`.

        Only those offsets are delivered again. The others in between are skipped, because they have
        already been delivered or are waiting in a key queue.
        """
        edges = [back[0], *(edge for at in back for edge in (at, at + 1)), end]
        begun = [edge for pair in pairs(edges) if pair[0] < pair[1] for edge in pair]
        self._skip = merged([*self._skip, *begun])
        self.stamp += 1

    def _deliverable_end(self) -> int:
        """Return the offset up to which records may be delivered before the next request."""
        if self.fetch_state is None:
            return 0
        if self.suspect_end and self._is_before(self.suspect_end):
            return min(self.fetch_state.fetch_from, self.suspect_end)
        return self.fetch_state.fetch_from

    @property
    def needs_report(self) -> bool:
        """Whether the coordinator has to be told what was fetched."""
        is_behind = self._deliverable_end() > self.reported_end
        return is_behind or self.deliveries.epochs.may_have_diverged

    def _raise_reported_end(self, now_ms: int) -> None:
        """Set `reported_end` for a request that is being built."""
        reach, (before, before_ms) = self._deliverable_end(), self._last_reach
        if reach != before:
            self._last_reach = reach, now_ms
            is_caught_up = self.fetch_state is not None and not self.fetch_state.has_backlog
            is_steady = reach > before and now_ms < before_ms + AHEAD_MS
            if is_caught_up and is_steady and not self.suspect_end:
                reach, self.withdraw_ms = reach + REPORT_AHEAD, now_ms + AHEAD_MS
        if self.withdraw_ms is not None and self.withdraw_ms <= now_ms:
            self.reported_end, self.withdraw_ms = self.deliveries.end, None
        self.reported_end = max(self.reported_end, reach)

    def _note_lost(self, committed: int) -> None:
        """Record as lost the fetched but undelivered offsets below the new committed offset.

        The group advances past an undelivered record only if retention has deleted it.
        """
        if self.fetch_state is None or self._did_seek:
            return
        # The fetcher itself reports the loss of records that it never fetched.
        at, end = (
            max(self.fetch_state.position, self.committing_offset),
            min(committed, self.fetch_state.fetch_from),
        )
        self.lost += (Lost(self.partition, *one) for one in self._unskipped(at, end))

    def _unskipped(self, at: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of [at, end) that first delivery does not skip."""
        while (start := self.next_offset(at)) < end:
            place = bisect_right(self._skip, start)
            at = min([end, *self._skip[place : place + 1]])
            yield start, at

    # -- Redeliveries ------------------------------------------------------------------------

    @property
    def is_shared(self) -> bool:
        """Whether the group is in `shared` mode, where even retries arrive through leases."""
        return self._settings().group_mode == "shared"

    @property
    def retry_order(self) -> str:
        """The effective order: `continue`, `key` or `block`. It can change at any time."""
        order = self._settings().retry_order or "continue"
        return "block" if self._was_block and order == "key" else order

    # -- Redeliveries: locating records ------------------------------------------------------

    def waiting(self) -> Iterator[Redelivery | ReadRange]:
        """Yield every range that is waiting to be redelivered."""
        yield from self.retries
        if self.range_reader is not None:
            yield from (one for one in self.range_reader.pending if one.attempt != KEY_LOOKUP)
        yield from self.key_queues.followers()

    def first_unseen(self, position: int) -> int:
        """Return the lowest offset still to be delivered if the fetch position is `position`.

        A commit should not pass this offset. Records before `position` that failed on this member
        do not count, because the application has already seen them.
        """
        unseen = (
            one.start
            for one in self.waiting()
            if one.start >= position or one.attempt == 1 or self._is_inherited(one)
        )
        return min([self.next_offset(position), *unseen])

    def _is_inherited(self, one: Redelivery | ReadRange) -> bool:
        """Return True if this range was last delivered by an earlier owner of the partition."""
        place = bisect_right(self._inherited, one.start, key=attrgetter("end"))
        found = self._inherited[place : place + 1]
        return any(old.start <= one.start and old.attempt == one.attempt for old in found)

    @property
    def held_ranges(self) -> list[int]:
        """Flat ranges that this member holds and for which no acknowledgement is stored yet."""
        flat = [
            *self.deliveries.unsettled(),
            *(self.sending.acked if self.sending is not None else ()),
        ]
        wanted = self.range_reader.pending if self.range_reader is not None else ()
        for one in (*self.unstored_failures, *wanted):
            flat += (one.start, one.end)
        if self.range_reader is not None and self.range_reader.deleted_below:
            flat += (0, self.range_reader.deleted_below)  # or it is leased and reported lost again
        return merged(flat)

    @property
    def unstored_failures(self) -> list[Failure]:
        """The failures that the coordinator has not stored yet."""
        return [
            *self.deliveries.failures,
            *(self.sending.failed if self.sending is not None else ()),
        ]

    @property
    def _held_or_retrying(self) -> list[int]:
        """Flat ranges that this member holds or will redeliver."""
        return merged([*self.held_ranges, *(at for one in self.retries for at in one[:2])])

    # -- Redeliveries: blocking first deliveries ---------------------------------------------

    @property
    def is_blocked(self) -> bool:
        """Whether first deliveries must wait until a failed record has been retried."""
        if 0 <= self.committed < self._opening_retry_end and any(
            one.start < self._opening_retry_end and self._is_inherited(one)
            for one in self.waiting()
        ):
            return True
        if self.retry_order == "continue":
            return False
        if self.retry_order == "key" and self.key_queues.waiting < MAX_DEFERRED:
            return self._lacks_keys
        return self._has_active_failure or not self._is_before_retries

    @property
    def _is_before_retries(self) -> bool:
        """Whether the next first delivery has a lower offset than every pending retry."""
        return not self.retries or self._is_before(self.retries[0].start)

    @property
    def _has_active_failure(self) -> bool:
        """Whether a failure is still being reported, or a retry is being read or processed."""
        comes = self.range_reader is not None and self.range_reader.pending
        return bool(comes or self.unstored_failures or self.deliveries.has_open_retry)

    # -- Redeliveries: scheduling ------------------------------------------------------------

    def _inherit(self, retries: list[Redelivery], now_ms: int) -> None:
        """Schedule the retries that an earlier owner of the partition left pending."""
        is_due = retries and retries[0].start == self.committed and retries[0].due_ms <= now_ms
        self._inherited, self._opening_retry_end = retries, retries[0].end if is_due else 0
        for one in retries:
            self.schedule_redelivery(one)
        self._look_up_keys(retries)

    def _look_up_keys(self, retries: list[Redelivery]) -> None:
        if self.retry_order == "key" and self.range_reader is not None:
            for one in retries:
                self._lacks_keys = True
                self.range_reader.add(ReadRange(one.start, one.end, KEY_LOOKUP))

    def _follow_order(self) -> None:
        """Switch from `block` to `key` order once nothing is in flight."""
        order = self._settings().retry_order
        if not (self._was_block and order == "key"):
            self._was_block = order == "block" and not self.is_shared
        elif self.sending is None and self.deliveries.is_settled and not self._has_active_failure:
            self._was_block = False
            self._look_up_keys(self.retries)

    def schedule_redelivery(self, due: Redelivery) -> None:
        """Schedule a range for redelivery, replacing any retry that overlaps it."""
        for one in self.key_queues.add_redelivery(due) if self.retry_order == "key" else (due,):
            if one.is_new and self.will_deliver(one.start):
                self.stamp += 1  # it was queued but not delivered, and the fetch position covers it
                continue
            first = bisect_right(self.retries, one.start, key=attrgetter("end"))
            last = bisect_left(self.retries, one.end, key=attrgetter("start"))
            self.retries[first:last] = [one]

    def due(self, now_ms: int) -> list[Redelivery]:
        """Return the redeliveries whose backoff has passed and that `retry_order` allows."""
        self._follow_order()
        self._apply_key_lookups()
        self._dissolve_key_queues()
        if self._lacks_keys:
            return []
        if self.retry_order == "block":
            due = [one for one in self.retries[:1] if one.due_ms <= now_ms]
            return [] if not due or self._has_active_failure or self._is_before_retries else due
        due = [one for one in self.retries if one.due_ms <= now_ms]
        if self.retry_order == "key":
            # An older record that has not been read yet may have the same key.
            due = [one for one in due if not self._is_before(one.start)]
        return (
            [one for one in due if self.key_queues.is_first(one.start)] if self.key_queues else due
        )

    def needs_isolation(self, offset: int) -> bool:
        """Return True if `offset` may be a poison record and must be redelivered on its own."""
        return offset < self.suspect_end and offset not in self._cleared_suspects

    def _clear_suspects(self, failed: Iterable[Failure]) -> None:
        """Stop treating nacked or timed-out records as possible poison records.

        They were delivered in isolation and did not crash this process.
        """
        for one in failed if self.isolation_batch else ():
            if one.kind in {NACK, ACK_TIMEOUT}:
                self._cleared_suspects.update(
                    at for at in range(one.start, one.end) if at in self.isolation_batch
                )

    def take_due(self, now_ms: int) -> list[Redelivery]:
        """Remove and return the due redeliveries, except those that must be isolated."""
        due = [one for one in self.due(now_ms) if not self.needs_isolation(one.start)]
        if taken := set(due):
            self.retries = [one for one in self.retries if one not in taken]
        return due

    def read_isolated(self, offset: int, now_ms: int) -> None:
        """Pass the single record at `offset` to the range reader, if its retry is still due."""
        for one in self.due(now_ms):
            if one.start == offset and self.range_reader is not None:
                place = self.retries.index(one)
                self.retries[place : place + 1] = within([one], range(offset + 1, one.end))
                self.range_reader.add(ReadRange(offset, offset + 1, one.attempt))

    def withdraw_reads(self, waits: Callable[[int], bool]) -> None:
        """Move ranges back from the range reader if `waits` is true of their first offset."""
        for one in () if self.range_reader is None else self.range_reader.withdraw(waits):
            self.schedule_redelivery(Redelivery(*one, 0))
            self._in_flight.needs_step = True

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return the earliest future time at which a retry becomes due, or None."""
        return min((one.due_ms for one in self.retries if one.due_ms > now_ms), default=None)

    def _cancel_backoff(self, end: int, now_ms: int) -> None:
        """Cancel the backoff of retries below `end`, which the coordinator no longer tracks."""
        count = bisect_left(self.retries, end, key=attrgetter("start"))
        self.retries[:count] = [
            one._replace(due_ms=min(one.due_ms, now_ms)) for one in self.retries[:count]
        ]

    def _keep_before(self, end: int) -> None:
        """Drop redeliveries below the committed offset, and those at or after `end`.

        From `end` onwards, the main fetch position delivers the records instead.
        """
        kept = range(self.committed, end)
        self.retries = within(self.retries, kept)
        if self.range_reader is not None and not self.is_shared:
            self.range_reader.keep(kept)
        coming = self._held_or_retrying
        for first in self.key_queues.keep(kept):
            if not holds(coming, first.start):
                self.schedule_redelivery(first)

    def release_deleted(self) -> None:
        """Release the key queues of redeliveries that retention has deleted."""
        if self.range_reader is not None and self.range_reader.deleted:
            gone, self.range_reader.deleted = self.range_reader.deleted, []
            self._release(gone)

    # -- Redeliveries: order by key ----------------------------------------------------------

    def note_failures(self) -> None:
        """Make later records wait for the failed records that have the same key."""
        for failure in self.deliveries.failures if self.retry_order == "key" else ():
            if failure.kind != REJECT:
                self.stamp += self.key_queues.fail(failure.start, failure.end)
        self._withdraw_out_of_order()

    def _withdraw_out_of_order(self, *, is_all: bool = False) -> None:
        """Withdraw redeliveries from the range reader if they must now wait for an older one."""
        if self.retry_order != "continue" and not self.is_shared:
            is_all |= self.retry_order == "block"
            self.withdraw_reads(lambda at: is_all or self.key_queues.must_wait(at))

    def blocks_any(self, records: Iterable[Record]) -> bool:
        """Return True if any of these prefetched records must wait for a failed record."""
        if self.retry_order != "key" or self.is_blocked:
            return True
        topic, number = self.partition
        own = (one.offset for one in records if one.partition == number and one.topic == topic)
        return not all(map(self.key_queues.is_first, own))

    def take_overtaking(self) -> list[tuple[Block, int]]:
        """Take back the records of a poll batch that must wait for an older failed record."""
        again = (one.start for one in self.deliveries.failures if one.kind != REJECT)
        oldest = min(again, default=self.deliveries.end)
        is_key = self.retry_order == "key"
        return [
            (block, offset)
            for block, offset in self.deliveries.polled_after(oldest)
            if not is_key or self.key_queues.must_wait(offset)
            if block.take(offset)
        ]

    def dissolve_ready_queues(self) -> int | None:
        """Dissolve long key queues that have no failed record left.

        Their records return to first delivery, which is faster than releasing them one at a time.

        Returns:
            The offset to rewind the fetcher to, or None if no rewind is needed.
        """
        if not self.key_queues or self.fetch_state is None or self.is_seeking:
            return None
        queues = [
            self.key_queues.unfailed_queue_at(one.start) for one in self.retries if one.is_new
        ]
        at, has_suspects = self.fetch_state.position, range(self.suspect_end)
        # Among suspects, dissolve short queues too, or each record would be isolated on its own.
        queues = [
            one for one in queues if one and (one[0] in has_suspects or is_worth_rewinding(one, at))
        ]
        if not queues:
            return None
        in_hand = self.held_ranges
        fresh = {at for one in queues if not any(holds(in_hand, at) for at in one) for at in one}
        self.key_queues.finish(edge for at in fresh for edge in (at, at + 1))
        self.retries = [one for one in self.retries if one.start not in fresh]
        return self._reschedule(list(fresh))

    def _apply_key_lookups(self) -> None:
        """Sort the inherited retries into key queues once all of their keys have been read."""
        if (
            self._lacks_keys
            and self.range_reader is not None
            and not self.range_reader.has_key_lookups
        ):
            seen, self.range_reader.looked_up = self.range_reader.looked_up, []
            self.key_queues.note_keys(seen)
            unsorted, self.retries, self._lacks_keys = self.retries, [], False
            for due in unsorted:
                self.schedule_redelivery(due)

    def _dissolve_key_queues(self) -> None:
        """Release every queued record if `retry_order` is no longer `key`."""
        if self.key_queues and self.retry_order != "key":
            coming, waiting, self.key_queues = (
                self._held_or_retrying,
                list(self.key_queues.followers()),
                KeyQueues(),
            )
            self.stamp += 1
            for due in waiting:
                if not holds(coming, due.start):
                    self.schedule_redelivery(due)

    def _release(self, through: list[int]) -> None:
        """Remove finished flat ranges from the key queues and schedule the new queue heads.

        A head that is in flight, or whose acknowledgement is being sent, is not scheduled.
        """
        firsts = self.key_queues.finish(through)
        out, gone = (
            (self.held_ranges if firsts else []),
            self.range_reader.deleted_below if self.range_reader else 0,
        )
        for due in firsts:
            if due.start < gone or not holds(out, due.start):
                self.schedule_redelivery(due)

    # -- Commits, seeks and the group's progress ---------------------------------------------

    def check_commit(self, offset: int) -> None:
        """Raise FencedMember if `offset` may refer to a deleted topic with the same name."""
        if 0 < offset <= self.deliveries.previous_grants.deleted_end and offset > max(
            self._received_end, self.committed
        ):
            raise FencedMember(
                f"{self.partition} was deleted and recreated, and this member has not "
                f"received the new records below offset {offset}",
                hint="discard the records polled earlier and poll again; to skip the new "
                "records, seek past them",
            )

    def commit_entry(self, offset: int, metadata: str = "") -> CommitPartition:
        """Build the request entry for an explicit commit of `offset`.

        Whether the commit may move backwards is decided here, so resending the request is safe.
        """
        gaps = self.deliveries.recent_gaps if offset < self.committed else ()
        if any(offset in gap and self.committed <= gap.stop for gap in gaps):
            offset = self.committed  # the group has only moved on over offsets without records
        goes_on = offset >= self.committed or (offset, self.committed) == self._last_commit
        self.committing_offset, self._committed_before_seek = offset, NO_OFFSET
        return CommitPartition(
            self.partition.topic,
            *self.key,
            offset,
            metadata=metadata,
            only_forward=goes_on,
            read=self.deliveries.epochs.ends,
            read_before=self.deliveries.previous_grants.reads_before(offset, self._received_end),
        )

    @property
    def _received_end(self) -> int:
        """The offset that the application has reached under this grant, by reading or seeking."""
        if self.fetch_state is None:
            return 0
        unseen = self.deliveries.unseen(self._in_flight.reached())
        end = self.fetch_state.position if self._did_seek else self.deliveries.end
        return min([end, self.first_unseen(self.fetch_state.position), *unseen])

    def on_committed(self, row: CommitPartition, ledger: LedgerView, now_ms: int) -> None:
        """Apply the response to an explicit commit. The fetch position does not change."""
        # A response to later acknowledgements may have been processed before this one.
        if row.only_forward:
            ledger.committed = max(ledger.committed, self.committed)
        else:
            self._cancel_backoff(sys.maxsize, now_ms)
        has_sought = (
            self._did_seek
            and self.fetch_state is not None
            and row.offset <= self.fetch_state.position
        )
        if self._did_seek and not has_sought:
            # The seek cleared these from the skip list. Restore them, or they would be reported as
            # lost when the committed offset passes them.
            self._skip = merged([*self._skip, *ledger.settled, *ledger.parking])
        self.apply_ledger(ledger, now_ms, moved_forward=row.only_forward)
        self._did_seek = has_sought
        self._last_commit = row.offset, self.committed

    def apply_ledger(self, ledger: LedgerView, now_ms: int, *, moved_forward: bool = False) -> None:
        """Adopt the coordinator's view of the group's progress in this partition.

        `moved_forward` is True if the view is the result of a forward commit by this member.
        """
        # A backward commit clears the state above it. A forward commit leaves that state as it is.
        has_rest = bool(ledger.settled or ledger.retries or ledger.careful_until)
        is_known = self.is_initialized and (moved_forward or has_rest)
        sought_first = self.is_seeking and not self.is_initialized
        if ledger.committed < self.committed and self.fetch_state is not None:
            self._skipped_by_seek = range(ledger.committed, self.fetch_state.position)
        self.committed, self.committing_offset = ledger.committed, 0
        # An explicit commit acknowledges every record below its offset.
        self.deliveries.forget(0, ledger.committed)
        self.is_initialized = ledger.committed != NO_OFFSET
        self.suspect_end = ledger.careful_until
        self._in_flight.set_has_suspects(self.partition, self.has_suspects)
        self.stamp += 1
        if is_known:
            self._keep_before(sys.maxsize)
            return
        self._keep_before(0 if self.fetch_state is None else self.fetch_state.position)
        if not self.is_shared:
            self._inherit([Redelivery.of(one, now_ms) for one in ledger.retries], now_ms)
        waiting = [edge for one in ledger.retries for edge in (one.start, one.end)]
        self._skip = merged([*ledger.settled, *ledger.parking, *waiting])
        self._ledger_end = max(self._skip, default=0)
        self._did_seek = sought_first

    def end_isolation(self) -> None:
        """Stop treating records as suspects, because the coordinator has ended isolation."""
        self.suspect_end, self.isolation_batch = 0, range(0)
        self._in_flight.set_has_suspects(self.partition, self.has_suspects)
        self.stamp += 1

    @property
    def is_pinned(self) -> bool:
        """Whether a seek or commit skipped the oldest unfinished record, stalling the offset."""
        oldest = self.committed
        if (
            oldest not in self._skipped_by_seek
            or self.fetch_state is None
            or oldest < self.fetch_state.log_start
        ):
            return False
        return not (self.is_seeking or holds(self._held_or_retrying, oldest))

    @property
    def has_ack_backlog(self) -> bool:
        """Whether the pending acknowledgements exceed one request. Delivery stops if they do."""
        return self.sending is not None and self.sending.has_more

    @property
    def has_unstored_acks(self) -> bool:
        """Whether any ack, nack or reject made by the application is not stored yet."""
        is_acked = self.deliveries.acked or (self.sending is not None and self.sending.acked)
        return (
            bool(is_acked)
            or any(ACKED in block.marks for block in self.deliveries.blocks)
            or any(one.kind in {NACK, REJECT} for one in self.unstored_failures)
        )

    @property
    def is_in_use(self) -> bool:
        """Whether the application has received a record and not acknowledged it yet."""
        reached = self._in_flight.reached()
        return any(block.is_in_use(reached) for block in self.deliveries.blocks)

    @property
    def is_refused(self) -> bool:
        """Whether the coordinator refused the pending acknowledgements at the last attempt."""
        return self.max_ranges == 1 and not self.is_settled

    @property
    def is_settled(self) -> bool:
        """Whether nothing is in flight and every acknowledgement is stored."""
        return self.sending is None and self.deliveries.is_settled

    # -- Delivery filter ---------------------------------------------------------------------

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """Return how many of the fetched `records` are consumed, and which to deliver."""
        first, last = records[0].offset, records[-1].offset
        skip = self._skip
        is_free = (not skip or skip[-1] <= first) and self.next_offset(first) == first
        if (
            is_free
            and last < self.reported_end
            and first >= self.suspect_end
            and not self.isolation_batch
        ):
            return len(records), self.key_queues.admit(records) if self.key_queues else records
        passed, chosen = 0, []
        keeps_all = bool(self.retries) and self.retry_order == "block"
        barrier = self.retries[0].start if keeps_all else last + 1
        for record in records:
            offset = record.offset
            if offset >= barrier:
                break
            if self.next_offset(offset) != offset:
                passed += 1
                continue
            is_allowed = (
                offset in self.isolation_batch
                if self.isolation_batch
                else offset >= self.suspect_end
            )
            if offset >= self.reported_end or not is_allowed:
                break
            chosen.append(record)
            passed += 1
        if not passed:
            self.close_gate()
        return passed, self.key_queues.admit(chosen) if self.key_queues else chosen

    def mark_delivered(self, records: list[Record], undecodable: list[tuple[Record, str]]) -> None:
        """Mark `records` as in flight. Those in `undecodable` failed to deserialize."""
        self._in_flight.add_records(self.deliveries, records)
        self._committed_before_seek = NO_OFFSET
        self._follow_order()
        if self.retry_order == "key":
            self.key_queues.note_keys(records)
        for record, why in undecodable:
            self._in_flight.discard_undecodable(record, why)

    def mark_failed(self, record: Record) -> None:
        """Mark a record as in flight whose deserialization error is raised to the application."""
        self.mark_delivered([record], [])
        self.deliveries.mark_undecodable()

    def pass_gap(self, start: int, end: int, *, is_lost: bool) -> list[tuple[int, int]]:
        """Ack offsets without records, and return those that were due for first delivery."""
        due = list(self._unskipped(start, end))
        for one in due:
            self.deliveries.add_gap(*one, is_lost=is_lost)
        self._in_flight.is_urgent |= self.has_suspects
        return due

    def redeliver(self, back: list[tuple[Block, int]]) -> int | None:
        """Reschedule records that were taken back before the application processed them.

        Returns:
            The offset to rewind the fetcher to, or None if no rewind is needed.
        """
        fresh: list[int] = []
        # Since it was taken back, a retry may have been rescheduled or explicitly committed.
        passed = -1, min(self._last_commit[0], self.committed)
        known = [] if self.is_shared else merged([*passed, *self._held_or_retrying])
        for block, offset in () if self.is_revoked else reversed(back):
            if self.is_seeking and not block.from_range_reader:
                # The fetch position belongs to the pending seek, so use the retry path instead.
                self.schedule_redelivery(Redelivery(offset, offset + 1, block.attempt, 0))
            elif not block.from_range_reader or self.range_reader is None:
                fresh.append(offset)
            elif not holds(known, offset):
                self.range_reader.add_first(ReadRange(offset, offset + 1, block.attempt))
        self._withdraw_out_of_order()
        return self._reschedule(fresh)

    def on_seek_resolved(self) -> None:
        """End the deliveries at or after a resolved seek position, which will be repeated."""
        if (
            self.is_seeking
            and self.fetch_state is not None
            and self.fetch_state.position != NO_OFFSET
        ):
            for offset, attempt in self.deliveries.open_retries():
                if offset >= self.fetch_state.position:
                    self.schedule_redelivery(Redelivery(offset, offset + 1, attempt, 0))
            self.deliveries.forget(self.fetch_state.position, sys.maxsize)

    @property
    def start_offset(self) -> int:
        """The offset to commit once the fetch position has been resolved.

        Of consecutive seeks only the last counts, even if an earlier one was already committed.
        """
        assert self.fetch_state is not None, "the fetch position is known"
        if not self.is_initialized:
            return self.fetch_state.position
        return min(self.fetch_state.position, max(self.committed, self._committed_before_seek))

    def finish_seek(self) -> bool:
        """Resolve a pending seek. Return True if it must move the committed offset back.

        The records after the new position must become unfinished for the group again, or the
        coordinator would ignore their failures.
        """
        self.on_seek_resolved()
        is_stale = self.sending or self.deliveries.has_pending_acks or self.next_check_ms == 0
        if self.is_seeking and self.fetch_state is not None and not is_stale:
            self.is_seeking = self.start_offset != self.committed
            if self.is_seeking:
                self._committed_before_seek = max(self._committed_before_seek, self.committed)
            else:
                # The group's progress is unchanged, so failed records keep their attempt count,
                # backoff and place in the key queue.
                waiting = (edge for one in self.key_queues for edge in one[:2])
                self._skip = merged([*self._skip, *self._held_or_retrying, *waiting])
                self._withdraw_out_of_order(is_all=True)
            self._keep_before(self.fetch_state.position if self.is_seeking else sys.maxsize)
            self._skipped_by_seek = range(self._skipped_by_seek.start, self.fetch_state.position)
            return self.is_seeking
        return False

    def start_seek(self, unseen: Iterable[int] = ()) -> None:
        """Start a seek. Records at the new position are delivered even if they are finished.

        `unseen` holds the offsets of the prefetched first deliveries that the seek discards.
        """
        here = 0 if self.fetch_state is None else self.fetch_state.position
        self._skipped_by_seek = range(min([here, *unseen, *self._skipped_by_seek[:1]]), sys.maxsize)
        self.is_seeking = self._in_flight.is_urgent = True
        self.suspend()
        if holds(self._skip, self.committed):
            self.next_check_ms = 0  # a dead letter may have advanced the offset without notice
        self._skip.clear()
        self._did_seek = True

    def suspend(self) -> None:
        """Stop all deliveries, including records already selected, until the next iteration."""
        self.stamp += 1
        self.close_gate()
        if self.range_reader is not None:
            self.range_reader.close_gate()

    # -- Acknowledgements --------------------------------------------------------------------

    def request(
        self, *, send_all: bool, alone: int = NO_OFFSET, now_ms: int = 0
    ) -> SettlePartition | None:
        """Build this partition's entry for a settle request, or return None if none is due."""
        deliveries = self.deliveries
        if self.sending is None:
            is_due = (
                self.needs_report
                or (self.next_check_ms is not None and self.next_check_ms <= now_ms)
                or (self.withdraw_ms is not None and self.withdraw_ms <= now_ms)
            )
            if not (is_due or alone != NO_OFFSET or (send_all and deliveries.has_pending_acks)):
                return None
            self.sending = PendingAcks(merged(deliveries.acked), deliveries.failures)
            deliveries.acked, deliveries.failures = [], []
        elif self.sending.part is not None:
            return None
        self._raise_reported_end(now_ms)
        end = max(self.reported_end, deliveries.end)
        deliveries.epochs.may_have_diverged = False
        part = self.sending.next_part(
            self.key, end, alone, most=self.max_ranges, read=deliveries.epochs.ends
        )
        if deliveries.lost:
            deliveries.lost.drop_below(self.committed)
            lost = (one for acked in pairs(part.acked) for one in deliveries.lost.parts(*acked))
            part.lost = tuple(islice(lost, MAX_LOST_RANGES))
        return part

    def report(self) -> SettlePartition | None:
        """Build an entry that only raises `reported_end`, if `request` must wait for a response.

        Acknowledgements can take long, because the coordinator first checks that their records
        exist. Records that arrive meanwhile must not wait for that.
        """
        sending, epochs = self.sending, self.deliveries.epochs
        if sending is None or sending.part is None or not sending.may_report:
            return None
        is_isolating = self.suspect_end or sending.part.alone != NO_OFFSET
        reach = self._deliverable_end()
        if reach <= self.reported_end or is_isolating or epochs.may_have_diverged:
            return None
        self.reported_end, sending.may_report = reach, False
        return SettlePartition(*self.key, [], [], reach, NO_OFFSET, epochs.ends)

    def on_reported(self, overtaken: PendingAcks, *, is_stored: bool) -> None:
        """Handle the response to a `report`. After a failure, the next `request` repeats it."""
        overtaken.may_report = is_stored
        if not is_stored:
            self.close_gate()
            self.reported_end = min(self.reported_end, self.deliveries.end)

    def on_outcome_unknown(self) -> None:
        """Requeue the outstanding acknowledgements, because their outcome is unknown."""
        if self.sending is not None:
            self.deliveries.acked = merged([*self.sending.acked, *self.deliveries.acked])
            self.deliveries.failures = [*self.sending.failed, *self.deliveries.failures]
            self.sending = None
            # The coordinator may not have received the delivery end offset either.
            self.reported_end = min(self.reported_end, self.deliveries.end)

    def on_stored(self, result: SettleResult, now_ms: int) -> None:
        """Apply the coordinator's response to the outstanding acknowledgements.

        In `shared` mode no retries are scheduled here, because failed records return as leases.
        """
        assert self.sending is not None, "acknowledgements are outstanding"
        part = self.sending.part
        self.max_ranges = min(2 * self.max_ranges, CHUNK_BYTES)
        if self.sending.mark_part_stored():
            self.sending = None
            self.ack_rounds += 1
        self._note_lost(result.committed)
        is_draining = result.parking or result.committed > self.committed
        self.committed, self.is_full = result.committed, result.is_full
        wait_ms = PROGRESS_CHECK_MS // 5 if is_draining else PROGRESS_CHECK_MS
        self.next_check_ms = now_ms + wait_ms if result.is_full else None
        if not self.has_suspects:
            # Retention may have deleted the suspects while some of them are still buffered.
            self.suspect_end = 0
        self._in_flight.set_has_suspects(self.partition, self.has_suspects)
        if self.fetch_state is None or part is None:
            return
        self._clear_suspects(part.failed)
        for retry in result.retries:
            self.schedule_redelivery(Redelivery.of(retry, now_ms))
        self._cancel_backoff(self.committed, now_ms)
        if self.retries and self.retry_order != "continue":
            self.next_check_ms = now_ms + PROGRESS_CHECK_MS
        skip = merged([*self._skip, *result.parking])
        passed = min(self.committed, self.fetch_state.position)  # these differ after a seek
        self._skip = skip[2 * (bisect_right(skip, passed) // 2) :]
        self._release([*part.acked, *without_retries(part.failed, result.retries)])
        if gone := [one for one in self.key_queues.heads() if one.start < self.committed]:
            coming = self._held_or_retrying
            self._release(
                [edge for one in gone if not holds(coming, one.start) for edge in one[:2]]
            )

    def end(self, ranges: Fetcher, why: str) -> None:
        """Release the partition, warn about unfinished work and remove it from `ranges`."""
        if self.has_unstored_acks:
            log.warning("%s: acknowledged records may be redelivered: %s", self.partition, why)
        elif self.deliveries.has_open and not self._in_flight.is_over:
            text = (
                "%s: unacknowledged records will be redelivered, even if they are still "
                "being processed: %s"
            )
            log.warning(text, self.partition, why)
        if self.range_reader is not None:
            self.range_reader.stop(ranges, self.partition)
        deliveries, ledger = self.deliveries, self._granted
        if deliveries.end and ledger is not None:
            read = [(epoch, min(end, deliveries.end)) for epoch, end in deliveries.epochs.ends]
            if ledger.log_epoch != NO_EPOCH:
                # If the grant predates a rewind of the group, its start offset may refer to lost
                # records.
                read.append((ledger.log_epoch, ledger.committed))
            deliveries.previous_grants.note_received(
                tuple(read), range(max(0, ledger.committed), self._received_end)
            )

    def on_refused(self) -> None:
        """Drop the outstanding acknowledgements, which the coordinator refused permanently."""
        self.sending = self.next_check_ms = self.withdraw_ms = None
        self.ack_rounds += 1


def not_assigned_error(partition: TopicPartition, why: str | None, group_id: str) -> RinglogError:
    """Return the error for using a partition that is not assigned.

    `why` is the reason that the partition was lost, or None if it was never assigned.
    """
    if why is not None:
        return FencedMember(
            f"{partition} is no longer assigned to this member: {why}",
            hint="discard its records, which will be redelivered; `ringlog group describe "
            f"{group_id}` shows the current owner",
        )
    return InvalidArgument(
        f"{partition} is not assigned to this member",
        hint="commit only partitions in `assignment`; use `ringlog group reset` for the others",
    )
