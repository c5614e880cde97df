"""Handles the Settle (ack, nack, reject) and Acquire requests of one group.

This module validates the requests. `broker.groups.state.acks` decides what an acknowledgement
changes, and `broker.groups.lease_handler` chooses the records to lease.

- An acknowledgement is accepted only from the partition's owner, with a member epoch at or after
  its grant. In shared mode the member must hold a lease on every affected record.
- Acknowledgements beyond the known high watermark are not applied. The request waits briefly for
  the partition leader to report a higher one. If that times out, the member gets an error and
  retries, so a response without an error means that everything was applied.
- Leased records and suspected poison records are known to exist, so they can be acknowledged while
  their leader is down. Otherwise they would block the member from getting other records.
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
"""Maximum time that acknowledgements wait for the partition leader to report its high watermark.

This must be less than a client's shortest request timeout, so that the client receives the error.
"""


class _Early(msgspec.Struct):
    """A Settle request that is waiting for a higher high watermark."""

    request: SettleRequest
    reply: Reply
    due_ms: int
    timer: Timer | None = None


class Deliveries:
    """Validates and applies the acknowledgements and lease requests of one group."""

    def __init__(
        self,
        desk: Desk,
        attendance: Attendance,
        rewinds: Rewinds,
        park: Callable[[PartitionKey], None],
    ) -> None:
        """Resume from the group's ledgers.

        `start_dead_letters` is called for each partition that has pending dead letters.
        """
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

    # -- acknowledgements ------------------------------------------------------------------

    def settle(self, request: SettleRequest, reply: Reply) -> None:
        """Apply a member's acknowledgements once their records are known to exist."""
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
                # Apply the accepted part before rejecting the rest, because it shrinks a full
                # ledger.
                self._change(settlement.commands)
                if settlement.is_refused:
                    raise Busy(
                        f"{ledger.unsettled_ranges} offset ranges are waiting for the "
                        f"unfinished record at offset {ledger.committed}, which is the "
                        "limit",
                        hint=f"ack, nack or reject the record at offset {ledger.committed}",
                    )
            self._name_lot(ledger, request, row.alone, end)
            if end < _end_of(row):
                # For example, the leader died and the new one has not reported its end offset yet.
                trouble = self._desk.ends.trouble(key)
                raise Busy(
                    f"{self.group.name_of(key)}: acknowledgements reach offset "
                    f"{_end_of(row)}, but the partition leader has not confirmed that "
                    "its log is that long" + (f": {trouble.cause}" if trouble else ""),
                    hint="the client retries automatically; check the partition with "
                    "ringlog cluster status",
                )
        except BrokerError as error:
            return SettleResult(ledger.committed, [], [], ledger.is_full(), error.info())
        return self._result(ledger, request.member_id, row)

    def _name_lot(
        self, ledger: Ledger, request: SettleRequest, offset: int, high_watermark: int
    ) -> None:
        """Start or end an isolation batch, or end isolation, as `SettlePartition.alone` asks."""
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
                f"member {member_id} does not hold a lease on offsets {start} to {end} (exclusive)",
                hint="discard these records; they will be redelivered",
            )

    # -- leases ----------------------------------------------------------------------------

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Lease records to a member, waiting if none are available."""
        for key in self.group.ledgers:
            self._rewinds.follow(key)
        self._attendance.check(request.member_id, request.member_epoch)
        if not self._is_shared:
            raise InvalidRequest(
                f"group {self.group_id!r} is in {self.group.settings.group_mode} mode, "
                "but records can be acquired only in shared mode"
            )
        if request.max_records < 1:
            raise InvalidRequest("max_records must be at least 1")
        self._lending.acquire(request, reply)

    # -- events ----------------------------------------------------------------------------

    def on_ends(self, key: PartitionKey) -> None:
        """Handle a new log start offset or high watermark reported by a partition leader."""
        self._pass_gone(key)
        self._look_at_early()
        self._lending.feed_soon()  # one response may report many partitions

    def _pass_gone(self, key: PartitionKey) -> None:
        """Move the committed offset past records that retention has deleted."""
        ledger = self.group.ledger(key)
        ends = self._desk.ends_for(ledger)
        # Wait until an owner has been sent the old offset, so that it notices the gap when it
        # fetches.
        is_met = self._is_shared or self._attendance.is_told(key)
        if ends is None or not is_met:
            return
        gone = ledger.gone(ends.log_start)
        missed = ledger.unsettled(0, ends.log_start) if gone and self._is_shared else ()
        gaps = [gap for start, end in missed for gap in ledger.leases.gaps(start, end)]
        with suppress(BrokerError):  # if the append fails, a later call tries again
            self._change(gone)
            for gap in gaps:
                self._lending.tell_gap(key, *gap)

    def on_topics_changed(self) -> None:
        """Resume pending dead letters, whose source topic may have become visible again."""
        for key, ledger in self.group.ledgers.items():
            if ledger.parking:
                self._park(key)

    def on_settled(self) -> None:
        """Serve waiting lease requests after a stored dead letter has freed ledger space."""
        self._lending.feed()

    def on_moved(self, keys: Iterable[PartitionKey]) -> None:
        """Handle moved committed offsets, which may now be below the log start offset."""
        for key in keys:
            self._pass_gone(key)
        self._lending.feed()

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error` and cancel all timers."""
        self._lending.drop(error)
        early, self._early = self._early, []
        for each in early:
            if each.timer is not None:
                each.timer.cancel()
            each.reply.fail(error)

    # -- helpers ---------------------------------------------------------------------------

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
    """Return the exclusive end of the offsets that `row` refers to, or 0 if there are none."""
    return max(verdicts_end(row.acked, row.failed), row.alone + 1)
