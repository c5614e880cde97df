"""Verdicts and leases of one group while this broker coordinates it.

Owns who may say what about a partition, and the wait for ends that are not known yet. Must not know
sessions, what a verdict leads to (`broker.groups.state.acks`), nor who gets which lease
(`broker.groups.lease_handler`).

Invariants:
    DV1 A verdict counts only from the owner of the partition, since its grant or later; in mode
        `shared` only from who holds a lease of all it is about.
    DV2 What members claim beyond the high watermark, as a leader tells it, is not taken: a request
        that goes beyond what is known waits for the leader to say more. If that takes too long the
        member is told so, and sends it again: an answer without an error means that all is taken.
        Leases and lots need no leader: a member could take no others while one is away.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.heartbeats import Attendance
from ringlog.broker.groups.lease_handler import Lending, isolating
from ringlog.broker.groups.state.acks import Judge, not_held, settle, verdicts_end
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import Command, ParkingStarted
from ringlog.broker.groups.state.lease_policy import end_care, held_alone, hold_alone
from ringlog.broker.groups.state.ledger import Ledger
from ringlog.broker.groups.state.poison_isolation import Lots
from ringlog.broker.groups.truncation import Rewinds
from ringlog.broker.runtime.interface import Reply, Timer
from ringlog.client.errors import BrokerError, Busy, FencedMember, InvalidRequest
from ringlog.client.protocol.groups import (
    NO_CARE,
    NO_LOT,
    NO_OFFSET,
    AcquireRequest,
    Retry,
    SettlePartition,
    SettleRequest,
    SettleResponse,
    SettleResult,
)

ENDS_PATIENCE_MS = 500
"""How long verdicts wait for the leader of their partition to tell its high watermark. Less than a
client's shortest attempt, or it would never hear why they are not taken."""


class _Early(msgspec.Struct):
    """Verdicts that wait for ends."""

    request: SettleRequest
    reply: Reply
    due_ms: int
    timer: Timer | None = None


class Deliveries:
    """See the module."""

    def __init__(
        self,
        desk: Desk,
        attendance: Attendance,
        rewinds: Rewinds,
        park: Callable[[PartitionKey], None],
    ) -> None:
        """Begin with what the ledgers hold. `park` is called where records wait for copies."""
        self._desk = desk
        self._attendance = attendance
        self._park = park
        self._rewinds = rewinds
        self.group_id = attendance.group_id
        self.group = attendance.group
        self._early: list[_Early] = []
        self._lots = Lots()
        self._lending = Lending(desk, attendance, self._lots)
        self.on_topics_changed()

    # -- verdicts --------------------------------------------------------------------------

    def settle(self, request: SettleRequest, reply: Reply) -> None:
        """Take verdicts, once it is known that the records they are about are there."""
        self._attendance.check(request.member_id, request.member_epoch)
        due_ms = self._desk.shell.monotonic_ms() + ENDS_PATIENCE_MS
        self._settle_or_wait(_Early(request, reply, due_ms))

    def _settle_or_wait(self, early: _Early) -> None:
        shell, request = self._desk.shell, early.request
        if any(map(self._is_early, request.partitions)) and shell.monotonic_ms() < early.due_ms:
            self._early.append(early)
            if early.timer is None:
                early.timer = shell.call_at(early.due_ms, self._look_at_early)
            return
        if early.timer is not None:
            early.timer.cancel()
        try:
            self._rewinds.hear(request.member_id, request.member_epoch, request.partitions)
            self._attendance.check(request.member_id, request.member_epoch)
            results = [self._settle_one(request, row) for row in request.partitions]
            self._desk.answer(early.reply, SettleResponse(results))
        except BrokerError as error:
            early.reply.fail(error)
        self._lending.feed()

    def _is_early(self, row: SettlePartition) -> bool:
        ledger = self.group.ledger((row.topic_uuid, row.partition))
        return self._desk.sure_end(ledger) < _end_of(row)

    def _look_at_early(self) -> None:
        early, self._early = self._early, []
        for each in early:
            self._settle_or_wait(each)

    def _settle_one(self, request: SettleRequest, row: SettlePartition) -> SettleResult:
        key = (row.topic_uuid, row.partition)
        ledger = self.group.ledger(key)
        try:
            self._refuse_stranger(request.member_id, request.member_epoch, ledger, row)
            end = self._desk.sure_end(ledger)
            self._attendance.note_handed(request.member_id, key, row.handed_end)
            if row.acked or row.failed:
                settlement = settle(
                    ledger,
                    row.acked,
                    row.failed,
                    member_id=request.member_id,
                    high_watermark=end,
                    judge=self._judge(),
                )
                # What is taken at the limit makes room: it counts before the rest is refused.
                self._change(settlement.commands)
                if settlement.is_refused:
                    raise Busy(
                        f"{ledger.unsettled_ranges} unsettled ranges wait behind offset "
                        f"{ledger.committed}, which is the most",
                        hint=f"settle the record at offset {ledger.committed}",
                    )
            self._name_lot(ledger, request, row.alone, end)
            if end < _end_of(row):
                # The leader has died, say, and the next one has not told of its end yet.
                trouble = self._desk.ends.trouble(key)
                raise Busy(
                    f"{self.group.name_of(key)}: verdicts go to offset {_end_of(row)}, and its "
                    "leader has not told the coordinator that its log goes so far"
                    + (f": {trouble.cause}" if trouble else ""),
                    hint="they are sent again; see ringlog cluster status for the partition",
                )
        except BrokerError as error:
            return SettleResult(ledger.committed, [], [], ledger.is_full(), error.info())
        return self._result(ledger, request.member_id, row)

    def _name_lot(
        self, ledger: Ledger, request: SettleRequest, offset: int, high_watermark: int
    ) -> None:
        """`offset` is `SettlePartition.alone`."""
        member_id, key = request.member_id, (ledger.topic_uuid, ledger.partition)
        if offset == NO_LOT:
            self._change(ledger.let_go(member_id))
        elif offset == NO_CARE:
            ledgers = isolating(self.group, member_id)
            if ledgers and self._lots.waive(key, ledger.committed):
                for each in ledgers:
                    self._change(end_care(each, member_id, is_shared=self._is_shared))
        elif offset != NO_OFFSET:
            now_ms = self._desk.shell.monotonic_ms()
            most = self._lots.size(key, now_ms, request.handlers)
            hold = hold_alone(ledger, member_id, offset, high_watermark=high_watermark, most=most)
            if hold:
                self._lots.given(key, now_ms, member_id)
                self._change(hold)

    def _result(self, ledger: Ledger, member_id: str, row: SettlePartition) -> SettleResult:
        now_ms = self._desk.log.now_ms()
        retries: list[Retry] = []
        parking: list[int] = []
        for failure in row.failed:
            retries += (
                Retry(start, end, waiting.attempt, max(0, waiting.not_before_ms - now_ms))
                for start, end, waiting in ledger.retries.within(failure.start, failure.end)
            )
            for start, end, _ in ledger.parking.within(failure.start, failure.end):
                parking += (start, end)
        lots = held_alone(ledger, member_id) if row.alone != NO_OFFSET else []
        alone_end = lots[-1][1] if lots and lots[0][0] == row.alone else NO_OFFSET
        keeps_care = row.alone == NO_CARE and bool(isolating(self.group, member_id))
        return SettleResult(
            ledger.committed, retries, parking, ledger.is_full(), None, alone_end, keeps_care
        )

    def _refuse_stranger(
        self, member_id: str, epoch: int, ledger: Ledger, row: SettlePartition
    ) -> None:
        if not self._is_shared:
            key = (row.topic_uuid, row.partition)
            name = self.group.name_of(key)
            self.group.membership.check_owner(member_id, epoch, key, name=name)
            return
        missing = not_held(ledger, member_id, row.acked, row.failed)
        if missing is not None:
            start, end = missing
            raise FencedMember(
                f"member {member_id} has no lease of offsets {start} to {end} (exclusive)",
                hint="drop the records: they are delivered again",
            )

    # -- leases ----------------------------------------------------------------------------

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Lease records to a member; wait while there are none."""
        for key in self.group.ledgers:
            self._rewinds.follow(key)
        self._attendance.check(request.member_id, request.member_epoch)
        if not self._is_shared:
            raise InvalidRequest(
                f"group {self.group_id!r} is {self.group.settings.group_mode}, records are "
                f"acquired in mode shared only"
            )
        if request.max_records < 1:
            raise InvalidRequest("max_records is below 1")
        self._lending.acquire(request, reply)

    # -- what happens elsewhere ------------------------------------------------------------

    def on_ends(self, key: PartitionKey) -> None:
        """A leader told where a partition begins and ends now."""
        self._pass_gone(key)
        self._look_at_early()
        self._lending.feed_soon()  # a leader tells of many partitions at once

    def _pass_gone(self, key: PartitionKey) -> None:
        """Nobody waits for what retention took."""
        ledger = self.group.ledger(key)
        ends = self._desk.ends_for(ledger)
        # Until an owner was told the offset it stays: a reader that begins there meets the gap.
        is_met = self._is_shared or self._attendance.is_told(key)
        if ends is None or not is_met:
            return
        gone = ledger.gone(ends.log_start)
        missed = ledger.unsettled(0, ends.log_start) if gone and self._is_shared else ()
        gaps = [gap for start, end in missed for gap in ledger.leases.gaps(start, end)]
        with suppress(BrokerError):  # what cannot be logged now is noticed again later
            self._change(gone)
            for gap in gaps:
                self._lending.tell_gap(key, *gap)

    def on_topics_changed(self) -> None:
        """What is to be copied may have a topic again, as far as this broker sees."""
        for key, ledger in self.group.ledgers.items():
            if ledger.parking:
                self._park(key)

    def on_settled(self) -> None:
        """A dead letter was written: there may be more to hand out."""
        self._lending.feed()

    def on_moved(self, keys: Iterable[PartitionKey]) -> None:
        """Offsets were moved, perhaps below what there is."""
        for key in keys:
            self._pass_gone(key)
        self._lending.feed()

    def drop(self, error: BrokerError) -> None:
        """Answer everybody who waits with `error`; no timer calls any more."""
        self._lending.drop(error)
        early, self._early = self._early, []
        for each in early:
            if each.timer is not None:
                each.timer.cancel()
            each.reply.fail(error)

    # -- details ---------------------------------------------------------------------------

    @property
    def _is_shared(self) -> bool:
        return self.group.settings.group_mode == "shared"

    def _judge(self) -> Judge:
        return Judge(self.group.settings, self._desk.log.now_ms(), self._desk.rng)

    def _change(self, commands: Iterable[Command]) -> None:
        rows = list(commands)
        self._desk.change(self.group_id, rows)
        for row in rows:
            if isinstance(row, ParkingStarted):
                self._park((row.topic_uuid, row.partition))


def _end_of(row: SettlePartition) -> int:
    """Exclusive end of all that a row is about; 0: it is about no record."""
    return max(verdicts_end(row.acked, row.failed), row.alone + 1)
