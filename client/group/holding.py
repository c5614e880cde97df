"""One partition that a member holds: what its ledger lets through, and what waits to be settled.

Owns which records of a partition are handed out, and the verdicts on their way. It is the gate of
the partition's slot in modes `ordered` and `exclusive`; in mode `shared` records come by leases
alone. Must not know requests, other partitions or threads.

Invariants:
    HD1 Nothing is handed out that is settled, waits for another attempt, or is on its way to the
        dead letters.
    HD2 Nothing is handed out before the coordinator was sent how far that may go (`told_end`).
    HD3 Below `careful_until` only `lot` is handed out, after the coordinator knows it, and while
        there is one nothing else is.
    HD4 A verdict stays until the coordinator said that it is stored, or that it came too late.
"""

import logging
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterable

from ringlog.client.epochs import NO_EPOCH
from ringlog.client.errors import FencedMember, InvalidArgument, RinglogError
from ringlog.client.fetcher import Fetcher
from ringlog.client.group.flat import ended, holds, merged
from ringlog.client.group.handed import Block, Handed
from ringlog.client.group.held import Held
from ringlog.client.group.key_lines import Due
from ringlog.client.group.member import Key
from ringlog.client.group.ranges import Wanted
from ringlog.client.group.round import Round
from ringlog.client.group.side_path import SidePath
from ringlog.client.group_messages import (
    NACK,
    NO_OFFSET,
    REJECT,
    CommitPartition,
    Grant,
    GroupSettings,
    LedgerView,
    SettlePartition,
    SettleResult,
)
from ringlog.client.portions import PORTION_BYTES
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

LOOK_MS = 500
"""How often a ledger that holds records up is asked: dead letters and retention move it too."""


class Holding(SidePath):
    """See the module. Guarded by the lock of the consumer."""

    most = PORTION_BYTES
    """Verdicts that may go at once; beyond a request's size it says nothing."""
    refusal: RinglogError | None = None
    """Why its verdicts were not taken, if the last answer said that."""
    look_ms: int | None = None
    """When to ask the coordinator, though there is nothing to tell."""
    _named = NO_OFFSET, NO_OFFSET
    """The last commit by name, and the committed offset that it led to."""
    _stood_at = NO_OFFSET
    """The committed offset before seeks moved it back, while nothing has come of them."""

    def __init__(
        self, grant: Grant, handed: Handed, held: Held, settings: Callable[[], GroupSettings]
    ) -> None:
        """Begin with what was granted; `start` says where.

        Args:
            grant: what came from the coordinator.
            handed: the partition's part of `held`.
            held: what is handed out of all partitions.
            settings: gives those of the group that are in force.
        """
        super().__init__(handed, held, settings)
        self.key = Key(grant.topic_uuid, grant.partition)
        self._granted = grant.ledger
        self.revoked_ms = 0
        self.rounds = 0
        """How many rounds of verdicts were stored, or came too late."""
        self.awaited_rounds = 0
        """Up to so many somebody waits for them: those are sent without a pause."""

    def check_commit(self, offset: int) -> None:
        """Raise FencedMember where a commit may be of the deleted topic of this name (PST2)."""
        if 0 < offset <= self.handed.past.deleted_end and offset > max(self._got, self.committed):
            raise FencedMember(
                f"{self.partition} was deleted and made again, and this member has not got its "
                f"new records below offset {offset}",
                hint="drop what was polled before, and poll; to pass the new ones, seek there",
            )

    def commit_row(self, offset: int, metadata: str = "") -> CommitPartition:
        """The application commits by name. Whether that goes back is decided here, and once."""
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
        """How far the application has evidently got under this grant, or has gone by a seek."""
        if self.slot is None:
            return 0
        unseen = self.handed.unseen(self._held.reached())
        end = self.slot.position if self._has_sought else self.handed.end
        return min([end, self.first_unseen(self.slot.position), *unseen])

    def on_committed(self, row: CommitPartition, ledger: LedgerView, now_ms: int) -> None:
        """That is stored; what is read goes on where it is."""
        # The answer to later verdicts may have been taken in first.
        if row.only_forward:
            ledger.committed = max(ledger.committed, self.committed)
        else:
            self._hasten(sys.maxsize, now_ms)
        has_sought = self._has_sought and self.slot is not None and row.offset <= self.slot.position
        if self._has_sought and not has_sought:
            # The seek made it forget these: the group would pass them, and they would seem lost.
            self._skip = merged([*self._skip, *ledger.settled, *ledger.parking])
        self.take_ledger(ledger, now_ms, went_on=row.only_forward)
        self._has_sought = has_sought
        self._named = row.offset, self.committed

    def take_ledger(self, ledger: LedgerView, now_ms: int, *, went_on: bool = False) -> None:
        """Know what became of the partition so far; `went_on`: by a commit of this member."""
        # A commit that went back leaves nothing above it; one that went on changed nothing there.
        has_rest = bool(ledger.settled or ledger.retries or ledger.careful_until)
        is_known = self.begun and (went_on or has_rest)
        sought_first = self.is_sought and not self.begun
        if ledger.committed < self.committed and self.slot is not None:
            self._left = range(ledger.committed, self.slot.position)
        self.committed, self.commits_to = ledger.committed, 0
        # What a commit by name passed has its verdict.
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
        """The coordinator has nothing of it handed out in lots any more."""
        self.careful_until, self.lot = 0, range(0)
        self._held.be_careful(self.partition, self.is_careful)
        self.stamp += 1

    @property
    def is_pinned(self) -> bool:
        """Whether a seek or a commit has left the oldest unsettled record behind the main path."""
        oldest = self.committed
        if oldest not in self._left or self.slot is None or oldest < self.slot.log_start:
            return False
        return not (self.is_sought or holds(self._coming, oldest))

    @property
    def is_behind(self) -> bool:
        """Whether there are more verdicts than one request takes: nothing adds to them then."""
        return self.sent is not None and self.sent.has_more

    @property
    def has_own_verdicts(self) -> bool:
        """Whether the application has given verdicts that are not stored."""
        is_acked = self.handed.acked or (self.sent is not None and self.sent.acked)
        return bool(is_acked) or any(one.kind in {NACK, REJECT} for one in self.failing)

    @property
    def is_refused(self) -> bool:
        """Whether it has verdicts that the coordinator did not take when they were last sent."""
        return self.most == 1 and not self.is_settled

    @property
    def is_settled(self) -> bool:
        """Whether every verdict is stored, and nothing is open."""
        return self.sent is None and self.handed.is_settled

    # -- The gate ----------------------------------------------------------------------------

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        """See `fetch_slot.Gate`."""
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
        """See `fetch_slot.Gate`."""
        self._held.hand(self.handed, records)
        self._stood_at = NO_OFFSET
        self._follow_order()
        if self.retry_order == "key":
            self.lines.note(records)
        for record, why in spoiled:
            self._held.spoil(record, why)

    def tell(self, record: Record) -> None:
        """See `fetch_slot.Gate`."""
        self.hand([record], [])
        self.handed.tell_spoiled()

    def bring_again(self, back: list[tuple[Block, int]]) -> int | None:
        """Records were taken back; returns where the main path is to go back to, if it has to."""
        fresh: list[int] = []
        # Since it was taken back, a retry may have got its turn anew, or been committed by name.
        passed = -1, min(self._named[0], self.committed)
        known = [] if self.is_shared else merged([*passed, *self._coming])
        for block, offset in () if self.is_revoked else reversed(back):
            if self.is_sought and not block.of_ranges:
                # The place of the main path is the seek's until that is through (MPA2).
                self.come_again(Due(offset, offset + 1, block.attempt, 0))
            elif not block.of_ranges or self.reading is None:
                fresh.append(offset)
            elif not holds(known, offset):
                self.reading.want_again(Wanted(offset, offset + 1, block.attempt))
        self._line_up()
        return self._bring_back(fresh)

    def landed(self) -> None:
        """A seek has found its place: deliveries from there on are over, for they come anew."""
        if self.is_sought and self.slot is not None and self.slot.position != NO_OFFSET:
            for offset, attempt in self.handed.open_retries():
                if offset >= self.slot.position:
                    self.come_again(Due(offset, offset + 1, attempt, 0))
            self.handed.forget(self.slot.position, sys.maxsize)

    @property
    def beginning(self) -> int:
        """What the committed offset is to be, once the main path has its place.

        Of seeks in a row the last one counts, however far the others had got by then.
        """
        assert self.slot is not None, "its place is known"
        if not self.begun:
            return self.slot.position
        return min(self.slot.position, max(self.committed, self._stood_at))

    def begins_anew(self) -> bool:
        """Whether a seek has to move the committed offset, its place being known.

        What lies behind it is the group's work again: else a failure would count for nothing.
        """
        self.landed()
        is_stale = self.sent or self.handed.has_verdicts or self.look_ms == 0
        if self.is_sought and self.slot is not None and not is_stale:
            self.is_sought = self.beginning != self.committed
            if self.is_sought:
                self._stood_at = max(self._stood_at, self.committed)
            else:
                # The ledger stands: what has failed keeps its attempts, its time and its line.
                waiting = (edge for one in self.lines for edge in one[:2])
                self._skip = merged([*self._skip, *self._coming, *waiting])
                self._line_up(is_all=True)
            self._keep_before(self.slot.position if self.is_sought else sys.maxsize)
            self._left = range(self._left.start, self.slot.position)
            return self.is_sought
        return False

    def sought(self, unseen: Iterable[int] = ()) -> None:
        """The application goes elsewhere: it gets what lies there, settled or not.

        `unseen`: offsets that the main path had taken out for it.
        """
        here = 0 if self.slot is None else self.slot.position
        self._left = range(min([here, *unseen, *self._left[:1]]), sys.maxsize)
        self.is_sought = self._held.hurried = True
        self.stand()
        if holds(self._skip, self.committed):
            self.look_ms = 0  # a dead letter may have been written since: nobody tells of that
        self._skip.clear()
        self._has_sought = True

    def stand(self) -> None:
        """Neither path hands out anything, not even what it has chosen, until the next turn."""
        self.stamp += 1
        self.shut()
        if self.reading is not None:
            self.reading.shut()

    # -- Verdicts ----------------------------------------------------------------------------

    def request(
        self, *, tells: bool, alone: int = NO_OFFSET, now_ms: int = 0
    ) -> SettlePartition | None:
        """The verdicts to be sent now; None: none, and nothing to tell."""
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
        """What became of the verdicts on their way is not known: they are sent again."""
        if self.sent is not None:
            self.handed.acked = merged([*self.sent.acked, *self.handed.acked])
            self.handed.failures = [*self.sent.failed, *self.handed.failures]
            self.sent = None
            # It may not know how far this goes.
            self.told_end = min(self.told_end, self.handed.end)

    def on_stored(self, result: SettleResult, now_ms: int) -> None:
        """The part under way is stored; what failed of shared leases comes again by a lease."""
        assert self.sent is not None, "it was sent"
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
            # Retention may have taken the careful ones, and left some of them in the buffer.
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
        passed = min(self.committed, self.slot.position)  # after a seek these differ
        self._skip = skip[2 * (bisect_right(skip, passed) // 2) :]
        self._release([*part.acked, *ended(part.failed, result.retries)])
        if gone := [one for one in self.lines.firsts() if one.start < self.committed]:
            coming = self._coming
            self._release(
                [edge for one in gone if not holds(coming, one.start) for edge in one[:2]]
            )

    def end(self, ranges: Fetcher, why: str) -> None:
        """It is held no more; `ranges` has read what came again."""
        if self.has_own_verdicts:
            log.warning(
                "%s: records may come again despite their verdicts: %s", self.partition, why
            )
        elif self.handed.has_open and not self._held.is_over:
            text = "%s: records without a verdict come again, also if still at work here: %s"
            log.warning(text, self.partition, why)
        if self.reading is not None:
            self.reading.stop(ranges, self.partition)
        handed, ledger = self.handed, self._granted
        if handed.end and ledger is not None:
            read = [(epoch, min(end, handed.end)) for epoch, end in handed.epochs.ends]
            if ledger.log_epoch != NO_EPOCH:
                # Granted before the group went back, it began behind records that nobody has got.
                read.append((ledger.log_epoch, ledger.committed))
            handed.past.note_got(tuple(read), range(max(0, ledger.committed), self._got))

    def on_refused(self) -> None:
        """The verdicts on their way came too late; so does all that was handed out before."""
        self.sent = self.look_ms = None
        self.rounds += 1


def not_held(partition: TopicPartition, why: str | None, group_id: str) -> RinglogError:
    """What is said of a partition that is not held; `why` no more, None: it never was."""
    if why is not None:
        return FencedMember(
            f"{partition} is this member's no more: {why}",
            hint=f"drop its records, they come again; `ringlog group describe {group_id}` shows "
            "who has it",
        )
    return InvalidArgument(
        f"{partition} is not assigned to this member",
        hint="commit what is in `assignment`; `ringlog group reset` moves the others",
    )
