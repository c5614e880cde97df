"""What became of every record of one partition in one group.

Owns the state and what each command does to it, and the decisions that take no judgement: begin,
explicit commits, retention, copies. Must not know members' sessions, settings of the group, clocks
or the log. Verdicts are judged in `verdicts`, records are given out in `leasing`, and who is to
blame when a member is lost is decided in `losses`: all three only return commands.

A record from `committed` on is in one of these states:

    settled    done with, waits for older records: `settled`
    retrying   comes again with attempt n, not before a time: `retries`, until it is settled
    parking    on its way to the dead-letter topic: `parking`, unsettled until its copy is stored
    fresh      none of these

A lease (`leases`) lies over fresh and retrying records. In mode `shared` every record that is out
is leased; in the others only one that is handed out alone, because the assignment is the lease.

Invariants:
    LG1 `committed` passes a record only when it is settled, was lost by retention, or is below
        an explicit commit.
    LG2 Settled, retrying and parking records are disjoint; leases touch neither settled nor
        parking ones. All are at or above `committed`, except copies that outlive a commit.
    LG3 State follows from the commands alone, and has one shape: ledgers with equal contents are
        equal, and their images too.
    LG4 A decision about something that was decided before returns no command: repeated verdicts,
        copies and losses change nothing.
    LG5 The attempts of a record never shrink before it is settled, explicit commits aside.
    LG6 A cut leaves nothing from its offset on, and all below as it was.

Source: KIP-932 (share-partition states), KIP-98 (numbers that make a copy stored once).

Which retrying records may be given out by now, and when the next ones may.

Owns an index of one ledger's retries by time: thousands may wait, and each event of a group in mode
`shared` asks for those that are due. Must not know who holds records, nor what became of them.

Invariants:
    DU1 A record is due when it is retrying, its time has come, and nobody holds it.
    DU2 It follows from retries and leases, and is no state. Where nobody asks nothing is kept.

What a ledger keeps about records that are out, or on their way to the dead letters.

Owns these values. Must not know the ledger.
"""

from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from itertools import chain, islice

import msgspec

from ringlog.broker.groups.state.commands import (
    AnyLedgerCommand,
    Begun,
    CareEnded,
    CopyNumbered,
    Gone,
    Leased,
    LedgerRestored,
    LetGo,
    OffsetCommitted,
    Parked,
    ParkingStarted,
    Retried,
    Settled,
)
from ringlog.broker.groups.state.spans import Spans
from ringlog.client.errors import InvalidRequest
from ringlog.client.group.offset_ranges import RangeSet, pairs
from ringlog.client.protocol.groups import MAX_METADATA_BYTES, NO_OFFSET, LedgerView, Retry
from ringlog.client.protocol.leader_epochs import NO_EPOCH

_SPARE = 64


class Waiting(msgspec.Struct, frozen=True, gc=False):
    """State of a retrying record."""

    attempt: int
    """Number of the next delivery, or of the one that is out."""
    not_before_ms: int
    reason: str
    """Of the latest failure."""


class DueRetries:
    """See the module. Whoever changes retries or leases says so, after the change."""

    __slots__ = ("_due", "_free", "_later", "_retries", "_sweep")

    def __init__(
        self, retries: Spans[Waiting], free: Callable[[int, int], Iterator[tuple[int, int]]]
    ) -> None:
        """`free(start, end)`: the parts that nobody holds."""
        self._retries = retries
        self._free = free
        self._due = RangeSet()
        self._later: list[tuple[int, int, int]] | None = None
        """Heap of (not before, start, end). None: nobody has asked yet."""
        self._sweep = range(0)
        """What is left of the sweep under way: `by` keeps to that while any of it is due."""

    def put(self, start: int, end: int) -> None:
        """Records began to wait, or came back from who held them."""
        self.cut(start, end)
        if self._later is None:
            return
        for first, last, waiting in self._retries.within(start, end):
            heappush(self._later, (waiting.not_before_ms, first, last))
        if len(self._later) > 2 * len(self._retries) + _SPARE:
            self.clear()  # most of it is outdated, or nobody asks any more

    def cut(self, start: int, end: int) -> None:
        """Records were given out, or retry no more."""
        if self._due:
            self._due.subtract(start, end)

    def clear(self) -> None:
        """Begin anew when somebody asks."""
        self._due.clear()
        self._later = None

    def by(self, now_ms: int) -> Iterator[tuple[int, int]]:
        """What is due in this sweep, in order, in ranges of one attempt.

        The ledger must not change meanwhile.
        """
        self._look(now_ms)
        sweep = self._sweep.start, self._sweep.stop
        for start, end in self._due.parts(*sweep) if any(self._due.parts(*sweep)) else self._due:
            for first, last, _ in self._retries.within(start, end):
                yield first, last

    def sweep_past(self, start: int, end: int) -> None:
        """These are about to be given out. A sweep ends behind what was due when it began."""
        self._sweep = range(end, self._sweep.stop if start in self._sweep else self._due.end)

    def end_sweep(self) -> None:
        """Nothing more of it is due."""
        self._sweep = range(0)

    def next_ms(self, now_ms: int) -> int | None:
        """When to look again for more than is due now; None: nothing waits."""
        later = self._look(now_ms)
        return later[0][0] if later else None

    def _look(self, now_ms: int) -> list[tuple[int, int, int]]:
        if self._later is None:
            self._later = [(each.not_before_ms, start, end) for start, end, each in self._retries]
            heapify(self._later)
        while self._later and self._later[0][0] <= now_ms:
            _, start, end = heappop(self._later)
            for first, last, waiting in self._retries.within(start, end):
                if waiting.not_before_ms <= now_ms:  # else it was put again since
                    for free in self._free(first, last):
                        self._due.add(*free)
        return self._later


class Doomed(msgspec.Struct, frozen=True, gc=False):
    """State of a parking record."""

    attempts: int
    """Deliveries made."""
    reason: str
    member_id: str
    """Who had it last."""
    started_ms: int


class Lease(msgspec.Struct, frozen=True, gc=False):
    """Who has a record."""

    member_id: str
    attempt: int
    is_alone: bool


class CopyNumbers(msgspec.Struct, frozen=True, gc=False):
    """What makes a repeated copy the same one."""

    producer_id: int
    producer_epoch: int
    sequence: int


class Copy(msgspec.Struct, frozen=True):
    """A record that is to be copied; `numbers` None: not numbered yet."""

    offset: int
    why: Doomed
    numbers: CopyNumbers | None


MAX_UNSETTLED = 10_000
"""Ranges past the committed offset at which a partition pauses."""
_MAX_OFFSET = 2**62
_IMAGE_RANGES = 4_096
"""Settled ranges of one command of an image: below 80 KiB."""


class Ledger:
    """See the module. Attributes are for reading; only `apply` changes them."""

    __slots__ = (
        "careful_until",
        "committed",
        "copies",
        "due",
        "fresh_owed",
        "harmless",
        "leader_epoch",
        "leases",
        "log_epoch",
        "lost",
        "metadata",
        "parked",
        "parking",
        "partition",
        "rejected",
        "retries",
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
        """Epoch of the leader in whose log these offsets are; `leader_epoch` is a member's word."""
        self.careful_until = 0
        """Exclusive end of the records that are handed out alone; 0: none are."""
        self.parked = 0
        """Records whose copy was stored, ever."""
        self.lost = 0
        """Records that retention took unsettled, ever."""
        self.rejected = 0
        """Records rejected while there was no dead-letter topic, ever."""
        self.rewound = 0
        """Settled records that their log has lost, ever."""
        self.settled = RangeSet()
        self.retries: Spans[Waiting] = Spans()
        self.parking: Spans[Doomed] = Spans()
        self.copies: dict[int, CopyNumbers] = {}
        self.leases: Spans[Lease] = Spans()
        self.due = DueRetries(self.retries, self.leases.gaps)
        """Retries by time. Follows from the rest, no state."""
        self.search_from = 0
        """Nothing below is free: where `leasing` looks first. Follows from the rest, no state."""
        self.fresh_owed = 0
        """Fresh records whose turn it is in `leasing`. No state: another coordinator owes none."""
        self.harmless = RangeSet()
        """Careful records that have failed in a lot since the last loss, and killed nobody: they
        are no lots in `leasing`. No state: another coordinator tries each once more."""

    # -- Reading ---------------------------------------------------------------------------

    @property
    def has_begun(self) -> bool:
        """Whether there is a committed offset."""
        return self.committed != NO_OFFSET

    @property
    def unsettled_ranges(self) -> int:
        """Ranges kept past the committed offset; leases come and go and do not count."""
        return len(self.settled) + len(self.retries) + len(self.parking)

    def is_full(self, max_unsettled: int = MAX_UNSETTLED) -> bool:
        """Whether nothing more may be handed out until the oldest records are settled."""
        return self.unsettled_ranges >= max_unsettled

    def is_settled(self, start: int, end: int) -> bool:
        """Whether all of [start, end), which is not empty, is done with."""
        return end <= self.committed or self.settled.covers(max(start, self.committed), end)

    def attempt_of(self, offset: int) -> int:
        """Number of a record's next delivery, or of the one that is out."""
        waiting = self.retries.get(offset)
        return 1 if waiting is None else waiting.attempt

    def unsettled(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Parts of [start, end) that are neither settled nor parking, in order."""
        for first, last in self.settled.gaps(max(start, self.committed), end):
            yield from self.parking.gaps(first, last)

    def view(self, now_ms: int) -> LedgerView:
        """What a new owner is told. `now_ms` is the wall clock."""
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
        )

    def to_copy(self, most: int) -> list[Copy]:
        """The first `most` records that wait for their copy.

        Numbered ones come first: a leader knows a copy again only while few have followed it.
        """
        numbered = (
            Copy(offset, why, numbers)
            for offset, numbers in sorted(self.copies.items())
            for _start, _end, why in self.parking.within(offset, offset + 1)
        )
        others = (
            Copy(offset, why, None)
            for start, end, why in self.parking
            for offset in range(start, end)
            if offset not in self.copies
        )
        return list(islice(chain(numbered, others), most))

    def image(self) -> list[AnyLedgerCommand]:
        """Commands that make an equal ledger from a new one."""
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
            ),
            *(
                Settled(*key, flat[first : first + 2 * _IMAGE_RANGES], 0, self.log_epoch)
                for first in range(0, len(flat), 2 * _IMAGE_RANGES)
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
            *(
                CopyNumbered(
                    *key, offset, numbers.producer_id, numbers.producer_epoch, numbers.sequence
                )
                for offset, numbers in sorted(self.copies.items())
            ),
            *(
                Leased(*key, start, end, lease.member_id, lease.attempt, lease.is_alone)
                for start, end, lease in self.leases
            ),
        ]

    # -- Deciding --------------------------------------------------------------------------

    def begin(
        self, offset: int, leader_epoch: int, *, log_epoch: int = NO_EPOCH
    ) -> list[AnyLedgerCommand]:
        """Start at `offset`, unless there is a committed offset already. Raises InvalidRequest."""
        _check_offset(offset)
        if self.has_begun:
            return []
        return [Begun(self.topic_uuid, self.partition, offset, leader_epoch, log_epoch)]

    def commit(
        self,
        offset: int,
        leader_epoch: int,
        metadata: str,
        *,
        keeps: bool = False,
        log_epoch: int = NO_EPOCH,
    ) -> list[AnyLedgerCommand]:
        """Go on at `offset`, below or above: attempts and what is settled above are forgotten.

        Records that are parking are copied all the same. Leases end: whoever has records is to
        be told (a new grant epoch), or its verdicts settle what was to be seen again.
        `keeps`: unless it goes back, it settles what lies below and leaves all else as it is.
        Raises InvalidRequest: no offset, or longer metadata than a ledger keeps.
        """
        _check_offset(offset)
        size_bytes = len(metadata.encode())
        if size_bytes > MAX_METADATA_BYTES:
            raise InvalidRequest(
                f"metadata of a committed offset has {size_bytes} bytes",
                hint=f"at most {MAX_METADATA_BYTES} are kept",
            )
        keeps = keeps and self.has_begun and offset >= self.committed
        key = (self.topic_uuid, self.partition)
        return [OffsetCommitted(*key, offset, leader_epoch, metadata, keeps, log_epoch)]

    def gone(self, log_start: int) -> list[AnyLedgerCommand]:
        """Retention took everything below `log_start`."""
        is_behind = self.has_begun and log_start > self.committed
        if is_behind or any(True for _ in self.parking.within(0, log_start)):
            return [Gone(self.topic_uuid, self.partition, log_start)]
        return []

    def number_copy(
        self, offset: int, producer_id: int, producer_epoch: int, sequence: int
    ) -> list[AnyLedgerCommand]:
        """Fix the numbers of a copy, before it is sent with them; anew if those were refused."""
        numbers = CopyNumbers(producer_id, producer_epoch, sequence)
        if offset not in self.parking or self.copies.get(offset) == numbers:
            return []
        return [
            CopyNumbered(
                self.topic_uuid, self.partition, offset, producer_id, producer_epoch, sequence
            )
        ]

    def copied(self, offset: int) -> list[AnyLedgerCommand]:
        """The copy is stored."""
        if offset not in self.parking:
            return []
        return [Parked(self.topic_uuid, self.partition, offset)]

    def let_go(self, member_id: str) -> list[AnyLedgerCommand]:
        """A member leaves cleanly, or gives the partition back: no attempt counts."""
        if any(lease.member_id == member_id for _, _, lease in self.leases):
            return [LetGo(self.topic_uuid, self.partition, member_id, careful_until=0)]
        return []

    # -- Applying --------------------------------------------------------------------------

    def apply(self, command: AnyLedgerCommand) -> None:
        """Change what the command says: of this partition, decided against this very state."""
        match command:
            case Settled():
                for start, end in pairs(command.ranges):
                    self._settle(start, end)
                self.rejected += command.rejected
                self.log_epoch = command.log_epoch
            case Retried():
                self._retried(command)
            case Leased():
                lease = Lease(command.member_id, command.attempt, command.is_alone)
                self.leases.put(command.start, command.end, lease)
                self.due.cut(command.start, command.end)
            case LetGo():
                self._let_go(command)
            case ParkingStarted():
                self._parking_started(command)
            case Parked():
                self._parked(command)
            case _:
                self._apply_rare(command)
        self._advance()

    def _apply_rare(
        self, command: Begun | OffsetCommitted | CopyNumbered | Gone | CareEnded | LedgerRestored
    ) -> None:
        match command:
            case Begun():
                if not self.has_begun:
                    self.committed = self.search_from = command.offset
                    self.leader_epoch = command.leader_epoch
                    self.log_epoch = command.log_epoch
            case OffsetCommitted():
                self._offset_committed(command)
            case CopyNumbered():
                if command.offset in self.parking:
                    self.copies[command.offset] = CopyNumbers(
                        command.producer_id, command.producer_epoch, command.sequence
                    )
            case Gone():
                self._gone(command)
            case CareEnded():
                self.careful_until = 0
            case LedgerRestored():
                self._restored(command)

    def _offset_committed(self, command: OffsetCommitted) -> None:
        self.leader_epoch = command.leader_epoch
        self.metadata = command.metadata
        self.log_epoch = command.log_epoch
        if command.cut is not None:
            self._cut(command.cut)
            return
        if command.keeps:
            self._settle(self.committed, command.offset)
            return
        self.committed = self.search_from = command.offset
        self.careful_until = 0
        self.settled.clear()
        self.retries.clear()
        self.leases.clear()
        self.due.clear()

    def _cut(self, cut: int) -> None:
        self.rewound += max(0, self.committed - cut) + self.settled.record_count
        self.settled.subtract(cut, _MAX_OFFSET)
        self.rewound -= self.settled.record_count
        self._end(cut, _MAX_OFFSET)
        self.parking.cut(cut, _MAX_OFFSET)
        self.copies = {at: numbers for at, numbers in self.copies.items() if at < cut}
        self.committed = self.search_from = min(self.committed, cut)
        self.careful_until = min(self.careful_until, cut)

    def _retried(self, command: Retried) -> None:
        waiting = Waiting(command.attempt, command.not_before_ms, command.reason)
        for start, end in pairs(command.ranges):
            for first, last, lease in self.leases.within(start, end):
                if lease.is_alone and command.attempt > lease.attempt:
                    self.harmless.add(first, last)  # where a loss counted it, `LetGo` follows
            self.retries.put(start, end, waiting)
            self.leases.cut(start, end)
            self.due.put(start, end)

    def _parking_started(self, command: ParkingStarted) -> None:
        why = Doomed(command.attempts, command.reason, command.member_id, command.started_ms)
        for start, end in pairs(command.ranges):
            self.parking.put(start, end, why)
            self._end(start, end)

    def _parked(self, command: Parked) -> None:
        offset = command.offset
        if offset in self.parking:
            self.parking.cut(offset, offset + 1)
            self.copies.pop(offset, None)
            self.parked += 1
            self._settle(offset, offset + 1)

    def _gone(self, command: Gone) -> None:
        end = command.log_start
        outlived = self.parking.within(0, min(end, self.committed))
        self.lost += sum(last - first for first, last, _ in outlived)
        if end > self.committed and self.has_begun:
            gaps = self.settled.gaps(self.committed, end)  # whatever is parking there included
            self.lost += sum(last - first for first, last in gaps)
        if end > 0:
            self.parking.cut(0, end)
        self.copies = {at: numbers for at, numbers in self.copies.items() if at >= end}
        if self.has_begun:
            self._settle(self.committed, end)

    def _let_go(self, command: LetGo) -> None:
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

    def _settle(self, start: int, end: int) -> None:
        """Records [start, end) are done with, as far as they are not below `committed`."""
        start = max(start, self.committed)
        if start < end:
            self._end(start, end)
            if start == self.committed:
                self.committed = end
                self._advance()
            else:
                self.settled.add(start, end)

    def _advance(self) -> None:
        """Pass what is settled; forget what only concerned records that are passed."""
        if self.settled:
            self.committed = self.settled.first_gap(self.committed)
            self.settled.drop_below(self.committed)
        if self.careful_until and self.careful_until <= self.committed:
            self.careful_until = 0

    def _end(self, start: int, end: int) -> None:
        """Records [start, end) are not delivered any more."""
        if self.retries:
            self.retries.cut(start, end)
            self.due.cut(start, end)
        self.leases.cut(start, end)


def _check_offset(offset: int) -> None:
    if not 0 <= offset <= _MAX_OFFSET:
        raise InvalidRequest(f"{offset} is no offset", hint="offsets count from 0")


def _from(flat: list[int], lowest: int) -> list[int]:
    """Flat ranges without what is below `lowest`."""
    return [
        bound for start, end in pairs(flat) if end > lowest for bound in (max(start, lowest), end)
    ]
