"""The ledger: a group's delivery state for every record of one partition.

Each record at or above the committed offset is in exactly one of these states:

    settled    finished, but an older record is not (`settled`)
    retrying   redelivered with a given attempt number after a given time (`retries`)
    parking    being dead-lettered, and unfinished until the copy is stored (`parking`)
    fresh      none of the above

Fresh and retrying records can also be leased (`leases`). In shared mode every in-flight record has
a lease. In the other modes only isolation batches do, since the assignment acts as the lease.

They can also be *held* by a transaction that has acked them (`holds`, and the module of that name).

Only `apply` changes the state. The ledger's other methods, and the modules `acks`, `holds`,
`lease_policy` and `poison_isolation`, return commands. Repeating a decision returns none.

- The committed offset passes a record only if it is finished, deleted by retention, or below an
  explicit commit.
- No state is kept below the committed offset, except for pending dead letters that an explicit
  commit has passed.
- The representation is canonical: ledgers with equal contents produce equal snapshots.
- A record's attempt number never decreases, except through an explicit commit.
- A truncation removes all state from its offset onwards and keeps the state below it.

The states follow KIP-932, and the deduplication of dead letters follows KIP-98.

An isolation batch is a small set of suspected poison records that is delivered with nothing else in
flight, so that a crash can be blamed on it (see "Isolation" in docs/reference/groups.md).
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heappush
from itertools import islice

import msgspec
from msgspec.structs import replace

from ringlog.broker.groups.state.commands import (
    AnyLedgerCommand,
    Begun,
    CareEnded,
    CopyNumbered,
    Gone,
    Held,
    HoldEnded,
    Leased,
    LedgerRestored,
    LetGo,
    OffsetCommitted,
    Parked,
    ParkingStarted,
    Retried,
    Settled,
)
from ringlog.broker.groups.state.rewinds import after_move, at_start, truncated
from ringlog.broker.groups.state.spans import Spans
from ringlog.client.admin.dead_letter_topic import REDRIVE_SUFFIX
from ringlog.client.errors import Busy, InvalidRequest
from ringlog.client.group.offset_ranges import RangeSet, pairs
from ringlog.client.protocol.groups import (
    MAX_METADATA_BYTES,
    NO_OFFSET,
    NOT_SEEN,
    STILL_WAITING,
    LedgerView,
    Retry,
    Rewinds,
)
from ringlog.client.protocol.leader_epochs import NO_EPOCH

_SPARE = 64


class RetryState(msgspec.Struct, frozen=True, gc=False):
    """The state of a record that is being retried."""

    attempt: int
    """Attempt number of the next delivery, or of the one in flight."""
    not_before_ms: int
    reason: str
    """Reason for the latest failure."""

    @property
    def is_waiting(self) -> bool:
        """Whether the record has failed without using an attempt, and was not merely returned."""
        return self.attempt == 1 and self.reason not in {"", NOT_SEEN}


class DueRetries:
    """An index of the retries whose time has come and that are not leased.

    Thousands of retries may be waiting, and a shared-mode group needs the due ones after every
    event. The index is derived from the retries and leases, is not persisted, and is built only
    when queried. Call `put` or `cut` after each change to the retries or leases.
    """

    __slots__ = ("_due", "_due_others", "_due_waiting", "_free", "_later", "_retries", "_sweep")

    def __init__(
        self, retries: Spans[RetryState], free: Callable[[int, int], Iterator[tuple[int, int]]]
    ) -> None:
        """Create the index. `free(start, end)` yields the unleased parts of a range."""
        self._retries = retries
        self._free = free
        self._due = RangeSet()
        self._due_waiting = RangeSet()
        """The part of `_due` that is `RetryState.is_waiting`."""
        self._due_others = RangeSet()
        self._later: list[tuple[int, int, int]] | None = None
        """Heap of (retry time, start, end), or None until the first query."""
        self._sweep = range(0)
        """The remaining offsets of the current sweep. `due_by` stays within them while any is due.
        """

    def put(self, start: int, end: int) -> None:
        """Index records that were scheduled for a retry or released from a lease."""
        self.cut(start, end)
        if self._later is None:
            return
        for first, last, waiting in self._retries.within(start, end):
            heappush(self._later, (waiting.not_before_ms, first, last))
        if len(self._later) > 2 * len(self._retries) + _SPARE:
            self.clear()  # the heap is mostly stale, or is no longer being queried

    def cut(self, start: int, end: int) -> None:
        """Remove records that were leased or no longer need a retry."""
        if self._due:
            for due in (self._due, self._due_waiting, self._due_others):
                due.subtract(start, end)

    def clear(self) -> None:
        """Discard the index. The next query rebuilds it."""
        for due in (self._due, self._due_waiting, self._due_others):
            due.clear()
        self._later = None

    def due_by(self, now_ms: int, *, skips_waiting: bool = False) -> Iterator[tuple[int, int]]:
        """Yield the due ranges of the current sweep in order, each with a single attempt number.

        The ledger must not change during the iteration.
        """
        self._refresh(now_ms)
        sweep = self._sweep.start, self._sweep.stop
        due = self._due_others if skips_waiting else self._due
        for start, end in due.parts(*sweep) if any(due.parts(*sweep)) else due:
            for first, last, _ in self._retries.within(start, end):
                yield first, last

    def count_waiting(self, now_ms: int, most: int) -> int:
        """Return the number of due records that are waiting, counted up to `most`."""
        self._refresh(now_ms)
        return min(most, sum(end - start for start, end in islice(self._due_waiting, most)))

    def sweep_past(self, start: int, end: int) -> None:
        """Advance the sweep past [start, end). A sweep ends after what was due when it began."""
        self._sweep = range(end, self._sweep.stop if start in self._sweep else self._due.end)

    def end_sweep(self) -> None:
        """End the current sweep."""
        self._sweep = range(0)

    def next_ms(self, now_ms: int) -> int | None:
        """Return when the next retry may become due, or None if no later retry is scheduled."""
        later = self._refresh(now_ms)
        return later[0][0] if later else None

    def _refresh(self, now_ms: int) -> list[tuple[int, int, int]]:
        if self._later is None:
            self._later = [(each.not_before_ms, start, end) for start, end, each in self._retries]
            heapify(self._later)
        while self._later and self._later[0][0] <= now_ms:
            _, start, end = heappop(self._later)
            for first, last, waiting in self._retries.within(start, end):
                if waiting.not_before_ms <= now_ms:  # otherwise it has been rescheduled
                    for free in self._free(first, last):
                        self._due.add(*free)
                        (self._due_waiting if waiting.is_waiting else self._due_others).add(*free)
        return self._later


class DeadLetterState(msgspec.Struct, frozen=True, gc=False):
    """The state of a record that is being dead-lettered."""

    attempts: int
    """Number of deliveries made."""
    reason: str
    member_id: str
    """The member that last received the record."""
    started_ms: int


class Lease(msgspec.Struct, frozen=True, gc=False):
    """A member's lease on a record. `is_alone` means that it may be a poison record under test."""

    member_id: str
    attempt: int
    is_alone: bool


class CopySequence(msgspec.Struct, frozen=True, gc=False):
    """The idempotent-producer fields that let the leader deduplicate a retried dead letter."""

    producer_id: int
    producer_epoch: int
    sequence: int


MAX_UNSETTLED = 10_000
"""Number of `Ledger.waiting_ranges` at which a partition pauses."""
_MAX_OFFSET = 2**62
_SNAPSHOT_RANGES = 4_096
"""Maximum finished ranges in one snapshot command, which keeps it below 80 KiB."""


def max_unsettled_of(group_id: str) -> int:
    """Return the number of `Ledger.waiting_ranges` at which a group's partitions pause.

    A filtered redrive leaves a gap for each dead letter that it skips, and nobody has to close it.
    Its ranges, of 16 bytes each, are bounded only by the length of the dead-letter topic.
    """
    return _MAX_OFFSET if group_id.endswith(REDRIVE_SUFFIX) else MAX_UNSETTLED


def _has_failed(command: Retried) -> bool:
    """Return False if the records were returned without a call, or their lease was never sent."""
    return command.not_before_ms > 0 and command.reason not in {"", NOT_SEEN, STILL_WAITING}


class Ledger:
    """A group's delivery state for one partition. Only `apply` may modify the stored state."""

    __slots__ = (
        "careful_until",
        "committed",
        "copies",
        "crashed",
        "due",
        "fresh_owed",
        "harmless",
        "holds",
        "leader_epoch",
        "leases",
        "log_epoch",
        "lost",
        "metadata",
        "overdue",
        "parked",
        "parking",
        "partition",
        "rejected",
        "resets",
        "retries",
        "rewinds",
        "rewound",
        "search_from",
        "settled",
        "topic_uuid",
    )

    def __init__(self, topic_uuid: bytes, partition: int) -> None:
        self.topic_uuid = topic_uuid
        self.partition = partition
        self.committed = NO_OFFSET
        self.leader_epoch = -1
        self.metadata = ""
        self.log_epoch = NO_EPOCH
        """Leader epoch of the log that the offsets refer to. `leader_epoch` is what a member sent.
        """
        self.careful_until = 0
        """Exclusive end of the suspect records, which are delivered in isolation. 0 if none."""
        self.crashed = RangeSet()
        """Records that were in flight at a crash. Another crash on them starts isolation."""
        self.parked = 0
        """Total number of records that were dead-lettered."""
        self.lost = 0
        """Total number of unfinished records that retention deleted or that were lost to damage."""
        self.rejected = 0
        """Total number of records rejected while dead letters were disabled."""
        self.rewound = 0
        """Total number of finished records that were lost in log truncations."""
        self.resets = 0
        """How often the committed offset was set, so that this is no throughput. Not persisted."""
        self.rewinds: Rewinds = ()
        """Which redriven copies to skip. See the module `rewinds`."""
        self.settled = RangeSet()
        self.retries: Spans[RetryState] = Spans()
        self.parking: Spans[DeadLetterState] = Spans()
        self.copies: dict[int, CopySequence] = {}
        self.leases: Spans[Lease] = Spans()
        self.holds: dict[int, Held] = {}
        """The hold of each producer's transaction, by producer id."""
        self.due = DueRetries(self.retries, self.leases.gaps)
        """Index of the retries by time. Not persisted."""
        self.search_from = 0
        """Search hint: no fresh, unleased record lies below this offset. Not persisted."""
        self.fresh_owed = 0
        """Number of fresh records to lease before more long-failing retries. Not persisted."""
        self.harmless = RangeSet()
        """Suspects that failed in isolation without a crash since the last crash, and so are leased
        normally. Not persisted, so a new coordinator isolates each of them once more.
        """
        self.overdue = RangeSet()
        """Leased records that isolation no longer waits for. See `isolation_limit`."""

    # -- Reading ---------------------------------------------------------------------------

    @property
    def has_offset(self) -> bool:
        """Whether the partition has a committed offset."""
        return self.committed != NO_OFFSET

    @property
    def unsettled_ranges(self) -> int:
        """The number of ranges tracked above the committed offset, not counting leases."""
        return len(self.settled) + len(self.retries) + len(self.parking)

    @property
    def failed_records(self) -> int:
        """The number of failed records that will be retried, with or without a used attempt."""
        retries = self.retries
        return sum(end - start for start, end, one in retries if one.attempt > 1 or one.is_waiting)

    @property
    def waiting_records(self) -> int:
        """The number of those that have used no attempt."""
        return sum(end - start for start, end, one in self.retries if one.is_waiting)

    @property
    def waiting_ranges(self) -> int:
        """The number of separate ranges of unfinished records that the ledger knows of.

        There is one before each finished range. A retry is usually that same range, so the two
        counts are not added.
        """
        return max(len(self.settled), len(self.retries) + len(self.parking))

    def is_full(self, max_unsettled: int = MAX_UNSETTLED) -> bool:
        """Return True if delivery must pause until the oldest records are finished."""
        return self.waiting_ranges >= max_unsettled

    def is_settled(self, start: int, end: int) -> bool:
        """Return True if every record in the non-empty range [start, end) is finished."""
        return end <= self.committed or self.settled.covers(max(start, self.committed), end)

    def attempt_of(self, offset: int) -> int:
        """Return the attempt number of a record's next or in-flight delivery."""
        waiting = self.retries.get(offset)
        return 1 if waiting is None else waiting.attempt

    def unsettled(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of [start, end) that are neither finished nor being dead-lettered."""
        for first, last in self.settled.gaps(max(start, self.committed), end):
            yield from self.parking.gaps(first, last)

    def view(self, now_ms: int) -> LedgerView:
        """Return the state to send to a new owner. `now_ms` is wall-clock time."""
        return LedgerView(
            committed=self.committed,
            leader_epoch=self.leader_epoch,
            settled=self.settled.flat(),
            retries=[
                Retry(start, end, waiting.attempt, max(0, waiting.not_before_ms - now_ms))
                for start, end, waiting in self.retries
            ],
            parking=_from(self.parking.flat(), self.committed),
            careful_until=self.careful_until,
            log_epoch=self.log_epoch,
            rewinds=self.rewinds,
        )

    def pending_dead_letters(
        self, most: int
    ) -> tuple[dict[int, DeadLetterState], CopySequence | None]:
        """Return the records to dead-letter next, in offset order, and their producer sequence.

        These are all records of a batch that has a sequence, or else up to `most` without one.
        """
        if not self.copies:
            waiting = ((at, why) for start, end, why in self.parking for at in range(start, end))
            return dict(islice(waiting, most)), None
        numbers, offsets = next(iter(self._batches().items()))
        return {at: why for at in offsets if (why := self.parking.get(at))}, numbers

    def _batches(self) -> dict[CopySequence, list[int]]:
        """Return the offsets that share each producer sequence, in order."""
        batches: dict[CopySequence, list[int]] = {}
        for offset in sorted(self.copies):
            batches.setdefault(self.copies[offset], []).append(offset)
        return batches

    def snapshot(self) -> list[AnyLedgerCommand]:
        """Return the commands that rebuild this ledger from an empty one."""
        key = (self.topic_uuid, self.partition)
        flat = self.settled.flat()
        return [
            LedgerRestored(
                *key,
                committed=self.committed,
                leader_epoch=self.leader_epoch,
                metadata=self.metadata,
                careful_until=self.careful_until,
                parked=self.parked,
                lost=self.lost,
                rejected=self.rejected,
                log_epoch=self.log_epoch,
                rewound=self.rewound,
                rewinds=self.rewinds,
            ),
            *(
                Settled(*key, flat[first : first + 2 * _SNAPSHOT_RANGES], 0, self.log_epoch)
                for first in range(0, len(flat), 2 * _SNAPSHOT_RANGES)
            ),
            *(
                Retried(*key, [start, end], value.attempt, value.not_before_ms, value.reason)
                for start, end, value in self.retries
            ),
            *(
                ParkingStarted(
                    *key, [start, end], why.attempts, why.reason, why.member_id, why.started_ms
                )
                for start, end, why in self.parking
            ),
            *(_numbered(key, offsets, numbers) for numbers, offsets in self._batches().items()),
            *(
                Leased(*key, start, end, lease.member_id, lease.attempt, lease.is_alone)
                for start, end, lease in self.leases
            ),
            *([LetGo(*key, "", 0, tuple(self.crashed.flat()))] if self.crashed else ()),
            *(self.holds[producer_id] for producer_id in sorted(self.holds)),
        ]

    def check_not_held(self) -> None:
        """Raise Busy if a transaction's outcome may still change this ledger."""
        if self.holds:
            raise Busy(
                f"a transaction has acked records of partition {self.partition} and has not ended",
                hint="try again in a moment; ringlog transaction list shows it",
            )

    # -- Deciding --------------------------------------------------------------------------

    def begin(
        self, offset: int, leader_epoch: int, *, log_epoch: int = NO_EPOCH, copies_end: int = 0
    ) -> list[AnyLedgerCommand]:
        """Return the command that sets the initial offset, unless one is already committed.

        Redriven copies for this group id may exist below `copies_end`.
        """
        _check_offset(offset)
        if self.has_offset:
            return []
        rewinds = at_start(offset, copies_end)
        return [Begun(self.topic_uuid, self.partition, offset, leader_epoch, log_epoch, rewinds)]

    def commit(
        self,
        offset: int,
        leader_epoch: int,
        metadata: str,
        *,
        keeps: bool = False,
        log_epoch: int = NO_EPOCH,
        copies_end: int | None = None,
    ) -> list[AnyLedgerCommand]:
        """Return the command that moves the committed offset forwards or backwards to `offset`.

        By default the command clears all attempts, leases and finished ranges, but not pending dead
        letters. The caller must then grant the partition in a new epoch, or late acks could finish
        records that should be redelivered. With `keeps`, a forward move leaves the state above
        `offset` unchanged.

        Pass `copies_end` as for `begin` if the group's members will read from `offset` on.

        Raises:
            InvalidRequest: The offset is out of range or the metadata is too long.
        """
        _check_offset(offset)
        size_bytes = len(metadata.encode())
        if size_bytes > MAX_METADATA_BYTES:
            raise InvalidRequest(
                f"offset commit metadata is too long: {size_bytes} bytes",
                hint=f"use at most {MAX_METADATA_BYTES} bytes",
            )
        keeps = keeps and self.has_offset and offset >= self.committed
        if not keeps:
            self.check_not_held()
        key = (self.topic_uuid, self.partition)
        command = OffsetCommitted(*key, offset, leader_epoch, metadata, keeps, log_epoch)
        if keeps or copies_end is None:
            return [command]
        if not self.has_offset:
            return [replace(command, rewinds=at_start(offset, copies_end))]
        progress = max(self.committed, self.settled.end)
        rewinds = after_move(self.rewinds, self.committed, progress, offset, copies_end)
        return [replace(command, rewinds=rewinds)]

    def skip_expired(self, log_start: int) -> list[AnyLedgerCommand]:
        """Return the command, if any, that skips records deleted below `log_start` by retention."""
        is_behind = self.has_offset and log_start > self.committed
        if is_behind or any(True for _ in self.parking.within(0, log_start)):
            return [Gone(self.topic_uuid, self.partition, log_start)]
        return []

    def set_copy_sequence(
        self, offsets: Iterable[int], numbers: CopySequence
    ) -> list[AnyLedgerCommand]:
        """Return the command that sets or replaces the producer sequence of a batch of copies."""
        new = [at for at in offsets if at in self.parking and self.copies.get(at) != numbers]
        return [_numbered((self.topic_uuid, self.partition), new, numbers)] if new else []

    def finish_copies(
        self, offsets: Iterable[int], *, is_stored: bool = True, is_lost: bool = False
    ) -> list[AnyLedgerCommand]:
        """Return the command that finishes records that were copied, or removed before that."""
        left = tuple(at for at in offsets if at in self.parking)
        if not left:
            return []
        return [Parked(self.topic_uuid, self.partition, left[0], is_stored, is_lost, left[1:])]

    def release_leases(self, member_id: str) -> list[AnyLedgerCommand]:
        """Return the command that ends a member's leases without charging an attempt."""
        if any(lease.member_id == member_id for _, _, lease in self.leases):
            return [LetGo(self.topic_uuid, self.partition, member_id, careful_until=0)]
        return []

    # -- Applying --------------------------------------------------------------------------

    def apply(self, command: AnyLedgerCommand) -> None:
        """Apply a command that was computed from this ledger's current state."""
        match command:
            case Settled():
                self._settle_all(command.ranges)
                self.rejected += command.rejected
                self.lost += command.lost
                self.log_epoch = command.log_epoch
            case Retried():
                self._retried(command)
            case Leased():
                self._leased(command)
            case LetGo():
                self._release_leases(command)
            case ParkingStarted():
                self._parking_started(command)
            case Parked():
                self._parked(command)
            case Held():
                self.holds[command.producer_id] = command
            case HoldEnded():
                self.holds.pop(command.producer_id, None)
            case _:
                self._apply_rare(command)
        self._advance()

    def _apply_rare(
        self, command: Begun | OffsetCommitted | CopyNumbered | Gone | CareEnded | LedgerRestored
    ) -> None:
        match command:
            case Begun():
                if not self.has_offset:
                    self.committed = self.search_from = command.offset
                    self.leader_epoch = command.leader_epoch
                    self.log_epoch = command.log_epoch
                    self.rewinds = command.rewinds
            case OffsetCommitted():
                self._offset_committed(command)
            case CopyNumbered():
                numbers = CopySequence(
                    command.producer_id, command.producer_epoch, command.sequence
                )
                offsets = (command.offset, *command.others)
                self.copies.update((at, numbers) for at in offsets if at in self.parking)
            case Gone():
                self._skip_expired(command)
            case CareEnded():
                self.careful_until = 0
            case LedgerRestored():
                self._restored(command)

    def _offset_committed(self, command: OffsetCommitted) -> None:
        self.leader_epoch = command.leader_epoch
        self.metadata = command.metadata
        self.log_epoch = command.log_epoch
        if command.cut is not None:
            self._truncate(command.cut)
            return
        if command.keeps:
            self._settle(self.committed, command.offset)
            return
        self.resets += 1
        self.committed = self.search_from = command.offset
        self.rewinds = command.rewinds
        self.careful_until = 0
        self.crashed.clear()
        self.settled.clear()
        self.retries.clear()
        self.leases.clear()
        self.due.clear()

    def _truncate(self, cut: int) -> None:
        self.rewound += max(0, self.committed - cut) + self.settled.record_count
        self.settled.subtract(cut, _MAX_OFFSET)
        self.rewound -= self.settled.record_count
        self._stop_delivery(cut, _MAX_OFFSET)
        self.parking.cut(cut, _MAX_OFFSET)
        self.copies = {at: numbers for at, numbers in self.copies.items() if at < cut}
        self.committed = self.search_from = min(self.committed, cut)
        self.careful_until = min(self.careful_until, cut)
        self.crashed.subtract(cut, _MAX_OFFSET)
        self.rewinds = truncated(self.rewinds, cut)
        for producer_id, hold in self.holds.items():
            kept = [edge for part in RangeSet(hold.ranges).parts(0, cut) for edge in part]
            commit = hold.commit and replace(hold.commit, offset=min(hold.commit.offset, cut))
            self.holds[producer_id] = replace(hold, ranges=kept, commit=commit)

    def _leased(self, command: Leased) -> None:
        lease = Lease(command.member_id, command.attempt, command.is_alone)
        self.leases.put(command.start, command.end, lease)
        self.due.cut(command.start, command.end)
        if self.overdue:
            self.overdue.subtract(command.start, command.end)

    def _retried(self, command: Retried) -> None:
        waiting = RetryState(command.attempt, command.not_before_ms, command.reason)
        for start, end in pairs(command.ranges):
            for first, last, lease in self.leases.within(start, end):
                if lease.is_alone and (command.attempt > lease.attempt or _has_failed(command)):
                    self.harmless.add(first, last)  # after a crash, `LetGo` clears this
            self.retries.put(start, end, waiting)
            self.leases.cut(start, end)
            self.due.put(start, end)

    def _parking_started(self, command: ParkingStarted) -> None:
        why = DeadLetterState(
            command.attempts, command.reason, command.member_id, command.started_ms
        )
        for start, end in pairs(command.ranges):
            self.parking.put(start, end, why)
            self._stop_delivery(start, end)

    def _parked(self, command: Parked) -> None:
        for offset in (command.offset, *command.others):
            if offset in self.parking:
                self.parking.cut(offset, offset + 1)
                self.copies.pop(offset, None)
                self.parked += command.is_stored
                self.lost += command.is_lost
                self._settle(offset, offset + 1)

    def _skip_expired(self, command: Gone) -> None:
        end = command.log_start
        outlived = self.parking.within(0, min(end, self.committed))
        self.lost += sum(last - first for first, last, _ in outlived)
        if end > self.committed and self.has_offset:
            self.lost += self.settled.count_gaps(self.committed, end)  # with pending dead letters
        if end > 0:
            self.parking.cut(0, end)
        self.copies = {at: numbers for at, numbers in self.copies.items() if at >= end}
        if self.has_offset:
            self._settle(self.committed, end)

    def _release_leases(self, command: LetGo) -> None:
        held = [
            (start, end)
            for start, end, lease in self.leases
            if lease.member_id == command.member_id
        ]
        for start, end in held:
            self.leases.cut(start, end)
            self.due.put(start, end)
            self.search_from = min(self.search_from, start)
        self.careful_until = max(self.careful_until, command.careful_until)
        for start, end in pairs(command.crashed):
            self.crashed.add(start, end)
        if command.careful_until:
            self.harmless.clear()

    def _restored(self, command: LedgerRestored) -> None:
        self.committed = self.search_from = command.committed
        self.leader_epoch = command.leader_epoch
        self.metadata = command.metadata
        self.careful_until = command.careful_until
        self.parked = command.parked
        self.lost = command.lost
        self.rejected = command.rejected
        self.log_epoch = command.log_epoch
        self.rewound = command.rewound
        self.rewinds = command.rewinds

    def _settle_all(self, ranges: list[int]) -> None:
        if len(self.settled) < MAX_UNSETTLED or not ranges:
            for start, end in pairs(ranges):
                self._settle(start, end)
            return
        # A redrive group can have megabytes of ranges, which `_settle` would move for each ack.
        for start, end in pairs(ranges):
            self._stop_delivery(start, end)
        self.settled.add_sorted(ranges)

    def _settle(self, start: int, end: int) -> None:
        """Mark [start, end) as finished, ignoring offsets below the committed offset."""
        start = max(start, self.committed)
        if start < end:
            self._stop_delivery(start, end)
            if start == self.committed:
                self.committed = end
                self._advance()
            else:
                self.settled.add(start, end)

    def _advance(self) -> None:
        """Move the committed offset past finished records, and drop the state that it passes."""
        if self.settled:
            self.committed = self.settled.first_gap(self.committed)
            self.settled.drop_below(self.committed)
        if self.crashed:
            self.crashed.drop_below(self.committed)
        if self.rewinds:
            self.rewinds = tuple(one for one in self.rewinds if one[2] > self.committed)
        if self.overdue:
            self.overdue.drop_below(self.committed)
        if self.careful_until and self.careful_until <= self.committed:
            self.careful_until = 0

    def _stop_delivery(self, start: int, end: int) -> None:
        """Remove the retries and leases of [start, end)."""
        if self.retries:
            self.retries.cut(start, end)
            self.due.cut(start, end)
        self.leases.cut(start, end)


def _numbered(key: tuple[bytes, int], offsets: list[int], numbers: CopySequence) -> CopyNumbered:
    producer = (numbers.producer_id, numbers.producer_epoch, numbers.sequence)
    return CopyNumbered(*key, offsets[0], *producer, tuple(offsets[1:]))


def _check_offset(offset: int) -> None:
    if not 0 <= offset <= _MAX_OFFSET:
        raise InvalidRequest(f"{offset} is not a valid offset", hint="offsets start at 0")


def _from(flat: list[int], lowest: int) -> list[int]:
    """Return the flat ranges with all offsets below `lowest` removed."""
    return [
        bound for start, end in pairs(flat) if end > lowest for bound in (max(start, lowest), end)
    ]
