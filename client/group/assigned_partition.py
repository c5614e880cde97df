"""The state of one assigned partition: what may be delivered, and pending acknowledgements.

In the `ordered` and `exclusive` modes, `AssignedPartition` is the fetcher's delivery filter for the
partition. In `shared` mode records arrive only through leases. These rules always hold:

- A record is not delivered if it is finished, waiting for a retry, or being dead-lettered.
- A record is delivered only after an end offset that covers it has been sent to the coordinator
  (`reported_end`), so that the coordinator knows the suspects if this member crashes.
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

`set_gate` stops delivery in two ways. A partition that waits for another partition, a timer or the
application is *paused*: it gives up its buffer space and is not fetched until it can continue. A
partition that only waits for the coordinator to be notified keeps its buffer. Nothing is read ahead
among suspect records, because each isolation batch needs coordinator responses, which would queue
behind the fetched data on a slow link.
"""

import logging
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from ringlog.client.errors import FencedMember, InvalidArgument, RinglogError
from ringlog.client.fetch.fetcher import Fetcher, Lost
from ringlog.client.fetch.partition_state import Slot, SlotState
from ringlog.client.group.ack_batches import Round
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import Block, Handed
from ringlog.client.group.key_order import Due, KeyLines, is_worth_going_back, within
from ringlog.client.group.membership import Key
from ringlog.client.group.offset_ranges import ended, holds, merged, pairs, without
from ringlog.client.group.range_reader import LOOK, Reading, Wanted
from ringlog.client.protocol.chunking import PORTION_BYTES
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

LOOK_MS = 500
"""How often to poll the coordinator while the partition is blocked on the group's progress, which
dead-lettering and retention can advance without notice.
"""

MAX_DEFERRED = 10_000
"""Reading of a partition stops when this many records wait for an older one with the same key."""


class Holding:
    """Delivery, retry and acknowledgement state of a partition. Guarded by the consumer's lock."""

    is_reported = False
    """Whether the application has been notified of the revocation."""
    commits_to = 0
    """The offset of the outstanding explicit commit. Records below it are skipped, not lost."""
    _left = range(0)
    """The offsets that the last forward seek or backward commit left before the fetch position."""
    begun = False
    """Whether the group has a committed offset for this partition."""
    begin_asked = False
    is_sought = False
    """Whether the application has made a seek whose effect on the committed offset is undecided."""
    _ledger_end = 0
    """The offset after the last range that earlier owners left above the committed offset."""
    _lacks_keys = False
    """Whether the keys of earlier owners' failed records are being read (`retry_order="key"`)."""
    _opens_until = 0
    """The end of the inherited retry that must be delivered before any other record."""
    revoked_ms = 0
    rounds = 0
    """The number of acknowledgement rounds that have been stored or refused permanently."""
    awaited_rounds = 0
    """A flush waits for `ack_rounds` to reach this value, so those rounds are sent without delay.
    """
    most = PORTION_BYTES
    """The maximum number of ranges per request. The default is so large that only size limits."""
    refusal: RinglogError | None = None
    """The error that the last settle response reported for this partition, if any."""
    look_ms: int | None = None
    """When to send a settle request, even an empty one, to refresh the committed offset."""
    _named = NO_OFFSET, NO_OFFSET
    """The offset of the last explicit commit, and the committed offset that resulted from it."""
    _stood_at = NO_OFFSET
    """The committed offset before seeks moved it back. Cleared by the next delivery or commit."""

    def __init__(
        self, grant: Grant, handed: Handed, held: Held, settings: Callable[[], GroupSettings]
    ) -> None:
        """Create the state for a new grant. Call `apply_ledger` next to set the group's progress.

        Args:
            grant: The assignment received from the coordinator.
            handed: The in-flight records of this partition.
            held: The in-flight records of all partitions.
            settings: Returns the group's current settings.
        """
        self.key = Key(grant.topic_uuid, grant.partition)
        self._granted = grant.ledger

        # First deliveries.
        self.handed = handed
        self.partition = handed.partition
        self.stamp = 0
        self.slot: Slot | None = None
        """The partition's state in the main fetcher. None in `shared` mode."""
        self.committed = NO_OFFSET
        self.lost: list[Lost] = []
        """Fetched ranges that were skipped because retention deleted them. The caller drains it."""
        self.careful_until = 0
        self.told_end = 0
        self.lot = range(0)
        """The suspect offsets that may be delivered now."""
        self.is_full = False
        self.is_revoked = False
        self._skip: list[int] = []
        """Flat ranges above `committed` that first delivery skips."""
        self._has_sought = False
        """Whether the application has made a seek, possibly to below the committed offset."""

        # Redeliveries.
        self.lines = KeyLines()
        """The records that wait for an older one with the same key (`retry_order="key"`)."""
        self.retries: list[Due] = []
        """Redeliveries not yet passed to the range reader, in ascending offset order."""
        self.reading: Reading | None = None
        """Reads redeliveries and leases, independently of the main fetch position."""
        self.sent: Round | None = None
        """The acknowledgements that are being sent to the coordinator."""
        self._held = held
        self._settings = settings
        self._was_block = False
        """Whether `retry_order` was `block`, which stays in effect until a switch to `key` is safe.
        """
        self._inherited: list[Due] = []
        """The retries that were pending when the partition was granted, in offset order."""
        self._harmless: set[int] = set()
        """Suspect offsets that failed in an isolation batch without crashing this process."""

    # -- First deliveries --------------------------------------------------------------------

    @property
    def is_careful(self) -> bool:
        """Whether unfinished suspect records remain, so the next one may be a poison record."""
        return self.committed < self.careful_until

    @property
    def is_moving(self) -> bool:
        """Whether a pending seek may still move the committed offset."""
        is_placed = self.slot is not None and self.slot.state is SlotState.READY
        return self.is_sought and is_placed and not self.is_revoked

    def _is_before(self, offset: int) -> bool:
        return self.slot is not None and self.next_offset(self.slot.position) < offset

    def next_offset(self, offset: int) -> int:
        """Return the first offset at or after `offset` that first delivery does not skip."""
        if offset < self.committed and not self._has_sought:
            offset = self.committed
        if not self._skip:
            return offset
        place = bisect_right(self._skip, offset)
        return self._skip[place] if place % 2 else offset

    def brings(self, offset: int) -> bool:
        """Return True if the fetch position has yet to reach `offset` and will not skip it."""
        is_ahead = self.slot is not None and NO_OFFSET != self.slot.position <= offset
        return is_ahead and self.next_offset(offset) == offset

    def is_at_limit(self, offset: int) -> bool:
        """Return True if the coordinator's limit on unfinished records blocks `offset`.

        Gaps below the furthest delivery are not blocked, because the coordinator is waiting for
        them.
        """
        return self.is_full and offset >= max(self.careful_until, self._ledger_end, self.handed.end)

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that undoes the deliveries made after this call."""
        return self.handed.checkpoint()

    def shut(self) -> None:
        """Stop first deliveries until the next I/O loop iteration re-evaluates the partition."""
        if self.slot is not None:
            self.slot.is_shut = True

    def _bring_back(self, fresh: list[int]) -> int | None:
        """Schedule these offsets for first delivery again.

        Returns:
            The offset to rewind the fetcher to, or None if no rewind is needed.
        """
        if not fresh or self.slot is None:
            return None
        fresh.sort()
        # An earlier rewind may have put these offsets on the skip list.
        self._skip = without(self._skip, fresh)
        behind = [offset for offset in fresh if offset < self.slot.position]
        if not behind:
            self.stamp += 1
            return None
        self.rewound(behind, self.slot.position)
        return behind[0]

    def rewound(self, back: list[int], end: int) -> None:
        """Prepare for a rewind from `end` to the first of the ascending offsets in `back`.

        Only those offsets are delivered again. The others in between are skipped, because they have
        already been delivered or are waiting in a key queue.
        """
        edges = [back[0], *(edge for at in back for edge in (at, at + 1)), end]
        begun = [edge for pair in pairs(edges) if pair[0] < pair[1] for edge in pair]
        self._skip = merged([*self._skip, *begun])
        self.stamp += 1

    def _reach(self) -> int:
        """Return the offset up to which records may be delivered before the next request."""
        if self.slot is None:
            return 0
        if self.careful_until and self._is_before(self.careful_until):
            return min(self.slot.fetch_from, self.careful_until)
        return self.slot.fetch_from

    def _note_lost(self, committed: int) -> None:
        """Record as lost the fetched but undelivered offsets below the new committed offset.

        The group advances past an undelivered record only if retention has deleted it.
        """
        if self.slot is None or self._has_sought:
            return
        # The fetcher itself reports the loss of records that it never fetched.
        at, end = max(self.slot.position, self.commits_to), min(committed, self.slot.fetch_from)
        while (start := self.next_offset(at)) < end:
            place = bisect_right(self._skip, start)
            at = min([end, *self._skip[place : place + 1]])
            self.lost.append(Lost(self.partition, start, at))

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

    def waiting(self) -> Iterator[Due | Wanted]:
        """Yield every range that is waiting to be redelivered."""
        yield from self.retries
        if self.reading is not None:
            yield from (one for one in self.reading.wanted if one.attempt != LOOK)
        yield from self.lines.followers()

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

    def _is_inherited(self, one: Due | Wanted) -> bool:
        """Return True if this range was last delivered by an earlier owner of the partition."""
        place = bisect_right(self._inherited, one.start, key=attrgetter("end"))
        found = self._inherited[place : place + 1]
        return any(old.start <= one.start and old.attempt == one.attempt for old in found)

    @property
    def in_hand(self) -> list[int]:
        """Flat ranges that this member holds and for which no acknowledgement is stored yet."""
        flat = [*self.handed.unsettled(), *(self.sent.acked if self.sent is not None else ())]
        wanted = self.reading.wanted if self.reading is not None else ()
        for one in (*self.failing, *wanted):
            flat += (one.start, one.end)
        if self.reading is not None and self.reading.gone_below:
            flat += (0, self.reading.gone_below)  # or it is leased and reported lost again
        return merged(flat)

    @property
    def failing(self) -> list[Failure]:
        """The failures that the coordinator has not stored yet."""
        return [*self.handed.failures, *(self.sent.failed if self.sent is not None else ())]

    @property
    def _coming(self) -> list[int]:
        """Flat ranges that this member holds or will redeliver."""
        return merged([*self.in_hand, *(at for one in self.retries for at in one[:2])])

    # -- Redeliveries: blocking first deliveries ---------------------------------------------

    @property
    def is_blocked(self) -> bool:
        """Whether first deliveries must wait until a failed record has been retried."""
        if 0 <= self.committed < self._opens_until and any(
            one.start < self._opens_until and self._is_inherited(one) for one in self.waiting()
        ):
            return True
        if self.retry_order == "continue":
            return False
        if self.retry_order == "key" and self.lines.waiting < MAX_DEFERRED:
            return self._lacks_keys
        return self._has_failure_out or not self._is_before_retries

    @property
    def _is_before_retries(self) -> bool:
        """Whether the next first delivery has a lower offset than every pending retry."""
        return not self.retries or self._is_before(self.retries[0].start)

    @property
    def _has_failure_out(self) -> bool:
        """Whether a failure is still being reported, or a retry is being read or processed."""
        comes = self.reading is not None and self.reading.wanted
        return bool(comes or self.failing or self.handed.has_open_retry)

    # -- Redeliveries: scheduling ------------------------------------------------------------

    def _inherit(self, retries: list[Due], now_ms: int) -> None:
        """Schedule the retries that an earlier owner of the partition left pending."""
        is_due = retries and retries[0].start == self.committed and retries[0].due_ms <= now_ms
        self._inherited, self._opens_until = retries, retries[0].end if is_due else 0
        for one in retries:
            self.come_again(one)
        self._look_up_keys(retries)

    def _look_up_keys(self, retries: list[Due]) -> None:
        if self.retry_order == "key" and self.reading is not None:
            for one in retries:
                self._lacks_keys = True
                self.reading.want(Wanted(one.start, one.end, LOOK))

    def _follow_order(self) -> None:
        """Switch from `block` to `key` order once nothing is in flight."""
        order = self._settings().retry_order
        if not (self._was_block and order == "key"):
            self._was_block = order == "block" and not self.is_shared
        elif self.sent is None and self.handed.is_settled and not self._has_failure_out:
            self._was_block = False
            self._look_up_keys(self.retries)

    def come_again(self, due: Due) -> None:
        """Schedule a range for redelivery, replacing any retry that overlaps it."""
        for one in self.lines.sort(due) if self.retry_order == "key" else (due,):
            if one.is_new and self.brings(one.start):
                self.stamp += 1  # it was queued but not delivered, and the fetch position covers it
                continue
            first = bisect_right(self.retries, one.start, key=attrgetter("end"))
            last = bisect_left(self.retries, one.end, key=attrgetter("start"))
            self.retries[first:last] = [one]

    def due(self, now_ms: int) -> list[Due]:
        """Return the redeliveries whose backoff has passed and that `retry_order` allows."""
        self._follow_order()
        self._learn()
        self._dissolve_lines()
        if self._lacks_keys:
            return []
        if self.retry_order == "block":
            due = [one for one in self.retries[:1] if one.due_ms <= now_ms]
            return [] if not due or self._has_failure_out or self._is_before_retries else due
        due = [one for one in self.retries if one.due_ms <= now_ms]
        if self.retry_order == "key":
            # An older record that has not been read yet may have the same key.
            due = [one for one in due if not self._is_before(one.start)]
        return [one for one in due if self.lines.is_first(one.start)] if self.lines else due

    def is_lot(self, offset: int) -> bool:
        """Return True if the redelivery of `offset` must be an isolation batch of its own."""
        return offset < self.careful_until and offset not in self._harmless

    def _note_harmless(self, failed: Iterable[Failure]) -> None:
        """Clear the suspicion on records of the isolation batch that failed without a crash."""
        for one in failed if self.lot else ():
            if one.kind in {NACK, ACK_TIMEOUT}:
                self._harmless.update(at for at in range(one.start, one.end) if at in self.lot)

    def take_due(self, now_ms: int) -> list[Due]:
        """Remove and return the due redeliveries, except those that must be isolated."""
        due = [one for one in self.due(now_ms) if not self.is_lot(one.start)]
        if taken := set(due):
            self.retries = [one for one in self.retries if one not in taken]
        return due

    def read_alone(self, offset: int, now_ms: int) -> None:
        """Pass the single record at `offset` to the range reader, if its retry is still due."""
        for one in self.due(now_ms):
            if one.start == offset and self.reading is not None:
                place = self.retries.index(one)
                self.retries[place : place + 1] = within([one], range(offset + 1, one.end))
                self.reading.want(Wanted(offset, offset + 1, one.attempt))

    def unread(self, waits: Callable[[int], bool]) -> None:
        """Move ranges back from the range reader if `waits` is true of their first offset."""
        for one in () if self.reading is None else self.reading.withdraw(waits):
            self.come_again(Due(*one, 0))
            self._held.wants_turn = True

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return the earliest future time at which a retry becomes due, or None."""
        return min((one.due_ms for one in self.retries if one.due_ms > now_ms), default=None)

    def _hasten(self, end: int, now_ms: int) -> None:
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
        if self.reading is not None and not self.is_shared:
            self.reading.keep(kept)
        coming = self._coming
        for first in self.lines.keep(kept):
            if not holds(coming, first.start):
                self.come_again(first)

    def pass_gone(self) -> None:
        """Release the key queues of redeliveries that retention has deleted."""
        if self.reading is not None and self.reading.gone:
            gone, self.reading.gone = self.reading.gone, []
            self._release(gone)

    # -- Redeliveries: order by key ----------------------------------------------------------

    def note_failures(self) -> None:
        """Make later records wait for the failed records that have the same key."""
        for failure in self.handed.failures if self.retry_order == "key" else ():
            if failure.kind != REJECT:
                self.stamp += self.lines.fail(failure.start, failure.end)
        self._line_up()

    def _line_up(self, *, is_all: bool = False) -> None:
        """Withdraw redeliveries from the range reader if they must now wait for an older one."""
        if self.retry_order != "continue" and not self.is_shared:
            is_all |= self.retry_order == "block"
            self.unread(lambda at: is_all or self.lines.is_behind(at))

    def holds_up(self, records: Iterable[Record]) -> bool:
        """Return True if any of these prefetched records must wait for a failed record."""
        if self.retry_order != "key" or self.is_blocked:
            return True
        topic, number = self.partition
        own = (one.offset for one in records if one.partition == number and one.topic == topic)
        return not all(map(self.lines.is_first, own))

    def take_overtaking(self) -> list[tuple[Block, int]]:
        """Take back the records of a poll batch that must wait for an older failed record."""
        again = (one.start for one in self.handed.failures if one.kind != REJECT)
        oldest = min(again, default=self.handed.end)
        is_key = self.retry_order == "key"
        return [
            (block, offset)
            for block, offset in self.handed.listed_behind(oldest)
            if not is_key or self.lines.is_behind(offset)
            if block.take(offset)
        ]

    def end_lines(self) -> int | None:
        """Dissolve long key queues that have no failed record left.

        Their records return to first delivery, which is faster than releasing them one at a time.

        Returns:
            The offset to rewind the fetcher to, or None if no rewind is needed.
        """
        if not self.lines or self.slot is None or self.is_sought:
            return None
        lines = [self.lines.new_from(one.start) for one in self.retries if one.is_new]
        at, careful = self.slot.position, range(self.careful_until)
        # Among suspects, dissolve short queues too, or each record would be isolated on its own.
        lines = [
            one for one in lines if one and (one[0] in careful or is_worth_going_back(one, at))
        ]
        if not lines:
            return None
        in_hand = self.in_hand
        fresh = {at for one in lines if not any(holds(in_hand, at) for at in one) for at in one}
        self.lines.through(edge for at in fresh for edge in (at, at + 1))
        self.retries = [one for one in self.retries if one.start not in fresh]
        return self._bring_back(list(fresh))

    def _learn(self) -> None:
        """Sort the inherited retries into key queues once all of their keys have been read."""
        if self._lacks_keys and self.reading is not None and not self.reading.is_looking:
            seen, self.reading.seen = self.reading.seen, []
            self.lines.note(seen)
            unsorted, self.retries, self._lacks_keys = self.retries, [], False
            for due in unsorted:
                self.come_again(due)

    def _dissolve_lines(self) -> None:
        """Release every queued record if `retry_order` is no longer `key`."""
        if self.lines and self.retry_order != "key":
            coming, waiting, self.lines = self._coming, list(self.lines.followers()), KeyLines()
            self.stamp += 1
            for due in waiting:
                if not holds(coming, due.start):
                    self.come_again(due)

    def _release(self, through: list[int]) -> None:
        """Remove finished flat ranges from the key queues and schedule the new queue heads.

        A head that is in flight, or whose acknowledgement is being sent, is not scheduled.
        """
        firsts = self.lines.through(through)
        out, gone = (self.in_hand if firsts else []), self.reading.gone_below if self.reading else 0
        for due in firsts:
            if due.start < gone or not holds(out, due.start):
                self.come_again(due)

    # -- Commits, seeks and the group's progress ---------------------------------------------

    def check_commit(self, offset: int) -> None:
        """Raise FencedMember if `offset` may refer to a deleted topic with the same name."""
        if 0 < offset <= self.handed.past.deleted_end and offset > max(self._got, self.committed):
            raise FencedMember(
                f"{self.partition} was deleted and recreated, and this member has not "
                f"received the new records below offset {offset}",
                hint="discard the records polled earlier and poll again; to skip the new "
                "records, seek past them",
            )

    def commit_row(self, offset: int, metadata: str = "") -> CommitPartition:
        """Build the request entry for an explicit commit of `offset`.

        Whether the commit may move backwards is decided here, so resending the request is safe.
        """
        goes_on = offset >= self.committed or (offset, self.committed) == self._named
        self.commits_to, self._stood_at = offset, NO_OFFSET
        return CommitPartition(
            self.partition.topic,
            *self.key,
            offset,
            metadata=metadata,
            only_forward=goes_on,
            read=self.handed.epochs.ends,
            read_before=self.handed.past.behind(offset, self._got),
        )

    @property
    def _got(self) -> int:
        """The offset that the application has reached under this grant, by reading or seeking."""
        if self.slot is None:
            return 0
        unseen = self.handed.unseen(self._held.reached())
        end = self.slot.position if self._has_sought else self.handed.end
        return min([end, self.first_unseen(self.slot.position), *unseen])

    def on_committed(self, row: CommitPartition, ledger: LedgerView, now_ms: int) -> None:
        """Apply the response to an explicit commit. The fetch position does not change."""
        # A response to later acknowledgements may have been processed before this one.
        if row.only_forward:
            ledger.committed = max(ledger.committed, self.committed)
        else:
            self._hasten(sys.maxsize, now_ms)
        has_sought = self._has_sought and self.slot is not None and row.offset <= self.slot.position
        if self._has_sought and not has_sought:
            # The seek cleared these from the skip list. Restore them, or they would be reported as
            # lost when the committed offset passes them.
            self._skip = merged([*self._skip, *ledger.settled, *ledger.parking])
        self.take_ledger(ledger, now_ms, went_on=row.only_forward)
        self._has_sought = has_sought
        self._named = row.offset, self.committed

    def take_ledger(self, ledger: LedgerView, now_ms: int, *, went_on: bool = False) -> None:
        """Adopt the coordinator's view of the group's progress in this partition.

        `went_on` is True if the view is the result of a forward commit by this member.
        """
        # A backward commit clears the state above it. A forward commit leaves that state as it is.
        has_rest = bool(ledger.settled or ledger.retries or ledger.careful_until)
        is_known = self.begun and (went_on or has_rest)
        sought_first = self.is_sought and not self.begun
        if ledger.committed < self.committed and self.slot is not None:
            self._left = range(ledger.committed, self.slot.position)
        self.committed, self.commits_to = ledger.committed, 0
        # An explicit commit acknowledges every record below its offset.
        self.handed.forget(0, ledger.committed)
        self.begun = ledger.committed != NO_OFFSET
        self.careful_until = ledger.careful_until
        self._held.be_careful(self.partition, self.is_careful)
        self.stamp += 1
        if is_known:
            self._keep_before(sys.maxsize)
            return
        self._keep_before(0 if self.slot is None else self.slot.position)
        if not self.is_shared:
            self._inherit([Due.of(one, now_ms) for one in ledger.retries], now_ms)
        waiting = [edge for one in ledger.retries for edge in (one.start, one.end)]
        self._skip = merged([*ledger.settled, *ledger.parking, *waiting])
        self._ledger_end = max(self._skip, default=0)
        self._has_sought = sought_first

    def end_care(self) -> None:
        """Stop treating records as suspects, because the coordinator has ended isolation."""
        self.careful_until, self.lot = 0, range(0)
        self._held.be_careful(self.partition, self.is_careful)
        self.stamp += 1

    @property
    def is_pinned(self) -> bool:
        """Whether a seek or commit skipped the oldest unfinished record, stalling the offset."""
        oldest = self.committed
        if oldest not in self._left or self.slot is None or oldest < self.slot.log_start:
            return False
        return not (self.is_sought or holds(self._coming, oldest))

    @property
    def is_behind(self) -> bool:
        """Whether the pending acknowledgements exceed one request. Delivery stops if they do."""
        return self.sent is not None and self.sent.has_more

    @property
    def has_own_verdicts(self) -> bool:
        """Whether any ack, nack or reject made by the application is not stored yet."""
        is_acked = self.handed.acked or (self.sent is not None and self.sent.acked)
        return bool(is_acked) or any(one.kind in {NACK, REJECT} for one in self.failing)

    @property
    def is_refused(self) -> bool:
        """Whether the coordinator refused the pending acknowledgements at the last attempt."""
        return self.most == 1 and not self.is_settled

    @property
    def is_settled(self) -> bool:
        """Whether nothing is in flight and every acknowledgement is stored."""
        return self.sent is None and self.handed.is_settled

    # -- Delivery filter ---------------------------------------------------------------------

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """Return how many of the fetched `records` are consumed, and which to deliver."""
        first, last = records[0].offset, records[-1].offset
        skip = self._skip
        is_free = (not skip or skip[-1] <= first) and self.next_offset(first) == first
        if is_free and last < self.told_end and first >= self.careful_until and not self.lot:
            return len(records), self.lines.in_turn(records) if self.lines else records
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
            is_let = offset in self.lot if self.lot else offset >= self.careful_until
            if offset >= self.told_end or not is_let:
                break
            chosen.append(record)
            passed += 1
        if not passed:
            self.shut()
        return passed, self.lines.in_turn(chosen) if self.lines else chosen

    def hand(self, records: list[Record], spoiled: list[tuple[Record, str]]) -> None:
        """Mark `records` as in flight. Those in `spoiled` failed to deserialize."""
        self._held.hand(self.handed, records)
        self._stood_at = NO_OFFSET
        self._follow_order()
        if self.retry_order == "key":
            self.lines.note(records)
        for record, why in spoiled:
            self._held.spoil(record, why)

    def tell(self, record: Record) -> None:
        """Mark a record as in flight whose deserialization error is raised to the application."""
        self.hand([record], [])
        self.handed.tell_spoiled()

    def bring_again(self, back: list[tuple[Block, int]]) -> int | None:
        """Reschedule records that were taken back before the application processed them.

        Returns:
            The offset to rewind the fetcher to, or None if no rewind is needed.
        """
        fresh: list[int] = []
        # Since it was taken back, a retry may have been rescheduled or explicitly committed.
        passed = -1, min(self._named[0], self.committed)
        known = [] if self.is_shared else merged([*passed, *self._coming])
        for block, offset in () if self.is_revoked else reversed(back):
            if self.is_sought and not block.of_ranges:
                # The fetch position belongs to the pending seek, so use the retry path instead.
                self.come_again(Due(offset, offset + 1, block.attempt, 0))
            elif not block.of_ranges or self.reading is None:
                fresh.append(offset)
            elif not holds(known, offset):
                self.reading.want_again(Wanted(offset, offset + 1, block.attempt))
        self._line_up()
        return self._bring_back(fresh)

    def landed(self) -> None:
        """End the deliveries at or after a resolved seek position, which will be repeated."""
        if self.is_sought and self.slot is not None and self.slot.position != NO_OFFSET:
            for offset, attempt in self.handed.open_retries():
                if offset >= self.slot.position:
                    self.come_again(Due(offset, offset + 1, attempt, 0))
            self.handed.forget(self.slot.position, sys.maxsize)

    @property
    def beginning(self) -> int:
        """The offset to commit once the fetch position has been resolved.

        Of consecutive seeks only the last counts, even if an earlier one was already committed.
        """
        assert self.slot is not None, "the fetch position is known"
        if not self.begun:
            return self.slot.position
        return min(self.slot.position, max(self.committed, self._stood_at))

    def begins_anew(self) -> bool:
        """Resolve a pending seek. Return True if it must move the committed offset back.

        The records after the new position must become unfinished for the group again, or the
        coordinator would ignore their failures.
        """
        self.landed()
        is_stale = self.sent or self.handed.has_verdicts or self.look_ms == 0
        if self.is_sought and self.slot is not None and not is_stale:
            self.is_sought = self.beginning != self.committed
            if self.is_sought:
                self._stood_at = max(self._stood_at, self.committed)
            else:
                # The group's progress is unchanged, so failed records keep their attempt count,
                # backoff and place in the key queue.
                waiting = (edge for one in self.lines for edge in one[:2])
                self._skip = merged([*self._skip, *self._coming, *waiting])
                self._line_up(is_all=True)
            self._keep_before(self.slot.position if self.is_sought else sys.maxsize)
            self._left = range(self._left.start, self.slot.position)
            return self.is_sought
        return False

    def sought(self, unseen: Iterable[int] = ()) -> None:
        """Start a seek. Records at the new position are delivered even if they are finished.

        `unseen` holds the offsets of the prefetched first deliveries that the seek discards.
        """
        here = 0 if self.slot is None else self.slot.position
        self._left = range(min([here, *unseen, *self._left[:1]]), sys.maxsize)
        self.is_sought = self._held.hurried = True
        self.stand()
        if holds(self._skip, self.committed):
            self.look_ms = 0  # a dead letter may have advanced the offset without notice
        self._skip.clear()
        self._has_sought = True

    def stand(self) -> None:
        """Stop all deliveries, including records already selected, until the next iteration."""
        self.stamp += 1
        self.shut()
        if self.reading is not None:
            self.reading.shut()

    # -- Acknowledgements --------------------------------------------------------------------

    def request(
        self, *, tells: bool, alone: int = NO_OFFSET, now_ms: int = 0
    ) -> SettlePartition | None:
        """Build this partition's entry for a settle request, or return None if none is due."""
        handed = self.handed
        reach = self._reach()
        if self.sent is None:
            is_due = reach > self.told_end or (self.look_ms is not None and self.look_ms <= now_ms)
            is_due |= handed.epochs.is_doubted
            if not (is_due or alone != NO_OFFSET or (tells and handed.has_verdicts)):
                return None
            self.sent = Round(merged(handed.acked), handed.failures)
            handed.acked, handed.failures = [], []
        elif self.sent.part is not None:
            return None
        self.told_end = max(self.told_end, reach)
        end = max(self.told_end, handed.end)
        handed.epochs.is_doubted = False
        return self.sent.send(self.key, end, alone, most=self.most, read=handed.epochs.ends)

    def on_lost(self) -> None:
        """Requeue the outstanding acknowledgements, because their outcome is unknown."""
        if self.sent is not None:
            self.handed.acked = merged([*self.sent.acked, *self.handed.acked])
            self.handed.failures = [*self.sent.failed, *self.handed.failures]
            self.sent = None
            # The coordinator may not have received the delivery end offset either.
            self.told_end = min(self.told_end, self.handed.end)

    def on_stored(self, result: SettleResult, now_ms: int) -> None:
        """Apply the coordinator's response to the outstanding acknowledgements.

        In `shared` mode no retries are scheduled here, because failed records return as leases.
        """
        assert self.sent is not None, "acknowledgements are outstanding"
        part = self.sent.part
        self.most = min(2 * self.most, PORTION_BYTES)
        if self.sent.pass_part():
            self.sent = None
            self.rounds += 1
        self._note_lost(result.committed)
        self.committed = result.committed
        self.is_full = result.is_full
        self.look_ms = now_ms + LOOK_MS if result.is_full else None
        if not self.is_careful:
            # Retention may have deleted the suspects while some of them are still buffered.
            self.careful_until = 0
        self._held.be_careful(self.partition, self.is_careful)
        if self.slot is None or part is None:
            return
        self._note_harmless(part.failed)
        for retry in result.retries:
            self.come_again(Due.of(retry, now_ms))
        self._hasten(self.committed, now_ms)
        if self.retries and self.retry_order != "continue":
            self.look_ms = now_ms + LOOK_MS
        skip = merged([*self._skip, *result.parking])
        passed = min(self.committed, self.slot.position)  # these differ after a seek
        self._skip = skip[2 * (bisect_right(skip, passed) // 2) :]
        self._release([*part.acked, *ended(part.failed, result.retries)])
        if gone := [one for one in self.lines.firsts() if one.start < self.committed]:
            coming = self._coming
            self._release(
                [edge for one in gone if not holds(coming, one.start) for edge in one[:2]]
            )

    def end(self, ranges: Fetcher, why: str) -> None:
        """Release the partition, warn about unfinished work and remove it from `ranges`."""
        if self.has_own_verdicts:
            log.warning("%s: acknowledged records may be redelivered: %s", self.partition, why)
        elif self.handed.has_open and not self._held.is_over:
            text = (
                "%s: unacknowledged records will be redelivered, even if they are still "
                "being processed: %s"
            )
            log.warning(text, self.partition, why)
        if self.reading is not None:
            self.reading.stop(ranges, self.partition)
        handed, ledger = self.handed, self._granted
        if handed.end and ledger is not None:
            read = [(epoch, min(end, handed.end)) for epoch, end in handed.epochs.ends]
            if ledger.log_epoch != NO_EPOCH:
                # If the grant predates a rewind of the group, its start offset may refer to lost
                # records.
                read.append((ledger.log_epoch, ledger.committed))
            handed.past.note_got(tuple(read), range(max(0, ledger.committed), self._got))

    def on_refused(self) -> None:
        """Drop the outstanding acknowledgements, which the coordinator refused permanently."""
        self.sent = self.look_ms = None
        self.rounds += 1


def not_held(partition: TopicPartition, why: str | None, group_id: str) -> RinglogError:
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


def set_gate(holding: Holding, solo: Holding | None, *, stands: bool) -> bool:
    """Enable or disable fetching and first deliveries for a partition.

    Args:
        holding: The partition.
        solo: The partition that has the active isolation batch, if any.
        stands: Whether the partition is paused or the whole consumer is suspended.

    Returns:
        True if delivery was disabled and is now enabled.
    """
    slot = holding.slot
    if slot is None:
        return False
    offset, was_shut = holding.next_offset(slot.position), slot.is_shut
    slot.ahead_until = 0 if offset < holding.careful_until else sys.maxsize
    slot.paused = (
        stands
        or holding.is_revoked
        or holding.is_blocked
        or not holding.begun  # fetching into a retention gap would shift the initial offset
        or (holding.is_at_limit(offset) if solo is None else solo is not holding)
    )
    slot.is_shut = (
        slot.paused
        or holding.is_sought
        or slot.position >= holding.told_end
        or holding.is_behind
        or (offset < holding.careful_until if solo is None else offset not in holding.lot)
    )
    return was_shut and not slot.is_shut


def holds_side_path(holding: Holding, solo: Holding | None, *, stands: bool) -> bool:
    """Return True if redeliveries must not be read now. See `set_gate` for the arguments."""
    if stands or holding.is_revoked or holding.is_sought:
        return True
    # Key lookups continue during another partition's isolation batch, because this partition cannot
    # start its own batch until the keys are known.
    only_looks = holding.reading is not None and holding.reading.only_looks
    return solo is not None and solo is not holding and not only_looks
