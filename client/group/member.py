"""What one consumer does in its group: the core behind the façades.

Owns the order of things between membership, holdings, verdicts and what is read: who is asked
what, and when a partition is let through. Sans-IO: `turn` gives the requests that are due, each
takes its own answer. Must not know threads, sockets, or how records reach the application.
Guarded by the lock of the consumer, as the fetchers are.

Invariants:
    GC1 A partition is read from where its ledger says; where there is none yet, the beginning is
        stored before a record of it is handed out.
    GC2 A revoked partition is given back when all that was handed out of it is settled and
        stored, or after `REVOKE_PATIENCE_MS` at most; its records that nobody saw go back at once.
    GC3 While a lot is handed out alone, nothing else is, of any partition.
    GC4 Nothing is handed out while the session may have ended, nor after `stop`.
    GC5 A topic that is subscribed to no more stands as if it were paused, until it is revoked.
"""

from collections.abc import Iterable, Sequence

from ringlog.client.errors import CoordinatorNotReady, RinglogError, UnknownTopic
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.ack_sender import Settling, await_rounds, unflushed
from ringlog.client.group.assigned_partition import Holding, holds_side_path, not_held, set_gate
from ringlog.client.group.coordinator_client import Ask, Line
from ringlog.client.group.groups_topic import Preparation
from ringlog.client.group.in_flight import Held
from ringlog.client.group.in_flight_blocks import Block
from ringlog.client.group.initial_offsets import Beginnings, look_for_beginning
from ringlog.client.group.leases import Leases
from ringlog.client.group.membership import AllLost, Granted, Key, Member, MemberState, Revoked
from ringlog.client.group.poison_isolation import Solo
from ringlog.client.group.poll_timeout import Listing
from ringlog.client.group.processing_limits import MAX_PROCESSING_MS
from ringlog.client.group.range_reader import Reading, Wanted
from ringlog.client.group.rebalance_listener import Notice, Notices
from ringlog.client.group.retry_priority import Precedence
from ringlog.client.network.requests import Answer
from ringlog.client.protocol.groups import Grant, GroupHeartbeatResponse, LedgerView
from ringlog.client.protocol.messages import EARLIEST
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition

TICK_MS = 50
"""How long an ack may wait for others to be sent with."""

ACK_TIMEOUT_MS = 30_000
"""Until the coordinator says what is in force."""

REVOKE_PATIENCE_MS = 10_000


class GroupCore:
    """See the module."""

    subscribers = 0
    """Calls that wait for a subscription: a refusal is theirs to raise, and else a poll's."""

    def __init__(
        self,
        member: Member,
        fetcher: Fetcher,
        ranges: Fetcher,
        *,
        reset_ms: int,
        request_timeout_ms: int,
    ) -> None:
        """Outside the group.

        Args:
            member: the membership.
            fetcher: reads partitions from where their ledgers say; its slots are this core's.
            ranges: reads what comes again and what is leased; likewise.
            reset_ms: where to begin without a ledger: EARLIEST or LATEST.
            request_timeout_ms: for all that is not held back.
        """
        self.member = member
        self.held = Held()
        self.holdings: dict[TopicPartition, Holding] = {}
        self._gone: dict[TopicPartition, str] = {}
        """Why what was held is not any more."""
        self._topic_of: dict[bytes, str] = {}
        self.attention = False
        """Whether there is something to attend to."""
        self.paused: set[TopicPartition] = set()
        self.pauses_all = False
        self.known: dict[bytes, int] = {}
        """Partition counts when the topics were subscribed to, by UUID: what came later, topics
        that were made again too, begins at its start."""
        self.woke = False
        """Whether a record or an event may be there for somebody who waits."""
        self._fetcher = fetcher
        self._ranges = ranges
        self._reset_ms = reset_ms
        self.line = Line(member, request_timeout_ms)
        self._beginnings = Beginnings(self.line, self._on_ledger)
        self._settling = Settling(self.line, self._on_settled, self._on_late, self._on_care)
        self._leases = Leases(self.line, self.held, ranges.lost.append)
        self.stock = self._leases.stock
        self._preparation = Preparation(member, request_timeout_ms)
        self._solo = Solo(self.held)
        self.notices, self._precedence = Notices(), Precedence()
        self._tick_ms = 0
        self._give_back: set[TopicPartition] = set()
        self._stopped = self._was_in = self._was_lapsed = False
        self._failure: RinglogError | None = None

    # -- Commands ----------------------------------------------------------------------------

    def join(self, topics: Sequence[str], counts: dict[bytes, int]) -> None:
        """Subscribe, instead of what was subscribed to before.

        Args:
            topics: their names.
            counts: how many partitions each has, by UUID.
        """
        self.known.update(counts)
        self._stopped = False
        self.notices.drop_errors()
        self._preparation.start(topics)

    def stop(self) -> None:
        """Hand out nothing more."""
        self._stopped = True
        self._open_and_shut(0, set())

    @property
    def is_shared(self) -> bool:
        """Whether records come by leases."""
        return self.member.in_force.group_mode == "shared"

    @property
    def is_idle(self) -> bool:
        """Whether nothing is subscribed to, and the application has been told why."""
        is_due = self._preparation.is_under_way or self.attention or self._has_new_failure
        return self.member.state is MemberState.OUT and not is_due

    @property
    def _has_new_failure(self) -> bool:
        return self.member.failure not in (None, self._failure)

    @property
    def is_joined(self) -> bool:
        """Whether the member is in, with the subscription it wants."""
        return self.member.is_subscribed and not self._preparation.is_under_way

    def may_begin(self, now_ms: int) -> bool:
        """Whether the application may begin with what was taken out for it.

        Not while there is something to attend to: some of that may have to go back.
        """
        return not (self.attention or self.is_still(now_ms))

    @property
    def is_in_sequence(self) -> bool:
        """Whether a record may wait for any other of its partition, should that fail."""
        return self.member.in_force.retry_order == "block" and not self.is_shared

    @property
    def max_processing_ms(self) -> int:
        """Time for a handler of `run`, and for a list once a record of it took too long."""
        return self.member.in_force.max_processing_ms or MAX_PROCESSING_MS

    @property
    def assignment(self) -> set[TopicPartition]:
        """What is held, and not on its way to another."""
        return {one.partition for one in self.holdings.values() if not one.is_revoked}

    @property
    def unwanted(self) -> set[TopicPartition]:
        """What is held and not to be handed out: paused, or of a topic that was left (GC5)."""
        topics = set(() if self.pauses_all else self.member.topics)
        return {one for one in self.holdings if one.topic not in topics or one in self.paused}

    def shut(self, ahead: Ahead) -> None:
        """What is `unwanted` is handed out no more, from now on: what nobody saw goes back."""
        unwanted = self.unwanted
        self.give_back(ahead.drop(unwanted))
        for partition in unwanted:
            self.holdings[partition].stand()

    def sought(self, partition: TopicPartition, dropped: Iterable[Record]) -> None:
        """The application goes elsewhere in a partition; `dropped` was taken out for it."""
        back = self.held.take_back(dropped)
        self._bring_again([one for one in back if one[0].of_ranges])
        if partition in self.holdings:
            self.holdings[partition].sought(at for block, at in back if not block.of_ranges)

    @property
    def ack_timeout_ms(self) -> int:
        """Time from a hand-out to its verdict."""
        return self.member.in_force.ack_timeout_ms or ACK_TIMEOUT_MS

    def flush(self, now_ms: int) -> dict[TopicPartition, int]:
        """Send what is given so far; `is_flushed` says when it is stored."""
        self._collect(now_ms)
        self.held.hurried = True
        return await_rounds(self.holdings.values())

    def is_flushed(self, wanted: dict[TopicPartition, int]) -> bool:
        """Whether all of that is stored; what was lost meanwhile is not waited for."""
        return not unflushed(self.holdings, wanted)

    def failed(self, record: Record) -> None:
        """A record was just told to have failed: what has to wait for it is taken back."""
        if holding := self.holdings.get(TopicPartition(record.topic, record.partition)):
            self._note_failures(holding)

    def give_back(self, records: Iterable[Record]) -> None:
        """Records were taken out and nobody saw them: they come again, in order."""
        self._bring_again(self.held.take_back(records))

    def give_back_list(self, listing: Listing, ahead: Ahead) -> None:
        """A `poll` was interrupted: the same with what it had taken out."""
        if back := self.held.take_back_list(listing):
            self._bring_again([*back, *self.held.take_back(ahead.drop(self.holdings))])
            self.held.wants_turn = True

    def _bring_again(self, back: list[tuple[Block, int]]) -> None:
        for partition in {block.partition for block, _ in back}:
            holding = self.holdings[partition]
            own = [one for one in back if one[0].partition == partition]
            if holding.slot is not None:
                self._fetcher.turns.take_back(holding.slot, sum(not at.of_ranges for at, _ in own))
            self._go_back(holding, holding.bring_again(own))

    def _go_back(self, holding: Holding, first: int | None) -> None:
        if first is not None and holding.slot is not None:
            # What the group has passed may be deleted: only a fetch would tell of that loss.
            go = self._fetcher.seek if first < holding.committed else self._fetcher.rewind
            go(holding.slot, first)
            self.woke = True

    # -- Notices -----------------------------------------------------------------------------

    def take_notice(self, ahead: Ahead) -> Notice | None:
        """The next thing to tell; what nobody saw of partitions that stand still goes back."""
        if self._give_back:
            self.give_back(ahead.drop(self._give_back))
            self._give_back.clear()
        self.give_back(self._precedence.in_the_way(ahead))
        notice = self.notices.take()
        self.attention = bool(self.notices)
        if notice is not None and notice.revoked:
            self.give_back(ahead.drop({one.partition for one in notice.revoked}))
        return notice

    def _notify(self, notice: Notice) -> None:
        self.notices.add(notice)
        self.woke = self.attention = True

    # -- The turn ----------------------------------------------------------------------------

    def turn(self, now_ms: int) -> list[Ask]:
        """Requests that are due; each counts as being under way."""
        asks = [Ask(*row) for row in self._preparation.turn()]
        self._heartbeat(asks, now_ms)
        self._follow_member(now_ms)
        is_due = now_ms >= self._tick_ms or self.held.hurried
        if is_due:
            self._tick_ms = now_ms + TICK_MS
            self.held.hurried = False
            self._collect(now_ms)
            for holding in self.holdings.values():
                if holding.handed.failures:
                    self._note_failures(holding)
            waits = bool(self.stock.ahead) and self._ranges.has_records and not self.is_shared
            if self._precedence.is_due(now_ms, waits=waits, is_out=self.held.has_open_retry):
                self.woke = self.attention = True
        if self.member.state is not MemberState.IN:
            return asks
        self.woke |= self._beginnings.turn(asks, self.holdings, now_ms)
        unwanted = self.unwanted
        for holding in self.holdings.values():
            self._read_again(holding, now_ms, unwanted)
        is_open = not self.is_still(now_ms)
        alone = self._solo.turn(self.holdings, unwanted, now_ms, is_open=is_open)
        self._settling.turn(asks, self.holdings, alone, now_ms, tells=is_due)
        self._release(now_ms)
        if self.is_shared and is_open:
            self.woke |= self._leases.turn(asks, self.holdings, now_ms, unwanted)
        self._open_and_shut(now_ms, unwanted)
        self.line.on_turn_ended(now_ms, has_sent_all=is_due)
        return asks

    def _collect(self, now_ms: int) -> None:
        self.held.timing.is_isolating = self._solo.is_active or self.held.is_isolating
        self.held.collect(now_ms, self.ack_timeout_ms, self.max_processing_ms)

    def next_deadline_ms(self, now_ms: int) -> int | None:
        """When there is something due without an answer in between."""
        waits = [self.member.next_deadline_ms(now_ms), self.line.not_before_ms, self.stock.due_ms]
        waits += self._solo.slices.break_until_ms, self._solo.slices.rest_until_ms
        for holding in self.holdings.values():
            if holding.retries:
                waits.append(holding.next_due_ms(now_ms))
            if holding.look_ms is not None:
                waits.append(holding.look_ms)
            if not holding.handed.is_settled:
                waits.append(self._tick_ms)
            if holding.is_revoked:
                waits.append(holding.revoked_ms + self._revoke_patience_ms)
        return min((when for when in waits if when is not None and when > now_ms), default=None)

    def _heartbeat(self, asks: list[Ask], now_ms: int) -> None:
        due = None if self._preparation.is_under_way else self.member.due(now_ms)
        if due is None:
            return
        number, body = due

        def on_answer(answer: Answer, now_ms: int) -> None:
            error = answer.error
            if isinstance(error, UnknownTopic):
                # The topic of all groups is not there (any more): it is made again, and asked then.
                self._preparation.again(now_ms)
                error = CoordinatorNotReady(error.cause, hint=error.hint)
            said = error or answer.body
            assert isinstance(said, RinglogError | GroupHeartbeatResponse), "what it is asked for"
            self.member.on_answer(number, said, now_ms)
            self.woke = True

        asks.append(self.line.ask(body, on_answer, held_ms=body.wait_ms))

    # -- What is held ------------------------------------------------------------------------

    def holding_of(self, partition: TopicPartition) -> Holding:
        """That of a partition that is held.

        Raises:
            FencedMember: it was held, and is another's by now.
            InvalidArgument: it never was.
        """
        if (holding := self.holdings.get(partition)) is None:
            raise not_held(partition, self._gone.get(partition), self.member.group_id)
        return holding

    def _follow_member(self, now_ms: int) -> None:
        for event in self.member.take_events():
            match event:
                case Granted(grant):
                    self._on_granted(grant, now_ms)
                case Revoked(key):
                    self._on_revoked(key, now_ms)
                case AllLost(why):
                    self._on_all_lost(why)
        is_in = self.member.state is MemberState.IN
        if self._has_new_failure:
            self._failure = self.member.failure
            self._notify(Notice([], [], self._failure))
        if self.member.refusal is not None and not self.subscribers:
            self._notify(Notice([], [], self.member.refusal))
            self.member.refusal = None
        self.woke |= is_in != self._was_in or bool(self.member.failure or self.member.refusal)
        is_lapsed = self.member.is_lapsed(now_ms)
        if is_lapsed and not self._was_lapsed and self.holdings:
            self._give_back.update(self.holdings)  # GC4: an iteration looks at no clock
            self.attention = True
        self._was_in, self._was_lapsed = is_in, is_lapsed

    def _on_granted(self, grant: Grant, now_ms: int) -> None:
        partition = TopicPartition(grant.topic, grant.partition)
        if (before := self.holdings.get(partition)) is not None:
            # Of the topic that was deleted before this one was made, or its offsets were reset.
            self._drop(before, "it is granted anew")
            if before.key.topic_uuid != grant.topic_uuid:
                self.member.release([before.key])
        self._gone.pop(partition, None)
        self._topic_of[grant.topic_uuid] = grant.topic
        holding = self.holdings[partition] = Holding(
            grant,
            self.held.hold(partition, grant.topic_uuid),
            self.held,
            lambda: self.member.in_force,
        )
        holding.reading = Reading(holding.handed, self.held, grant.topic_uuid)
        assert grant.ledger is not None, "granted with its ledger"
        holding.take_ledger(grant.ledger, now_ms)
        slot = holding.slot = self._fetcher.add(partition, grant.topic_uuid)
        slot.is_shut = True
        slot.gate, slot.generation_of = holding, holding.handed.past.generation_of
        slot.epochs = holding.handed.epochs
        if holding.begun:
            slot.start_at(holding.next_offset(holding.committed))
            self._on_begun(holding)
        else:
            is_new = grant.partition >= self.known.get(grant.topic_uuid, 0)
            look_for_beginning(slot, grant, EARLIEST if is_new else self._reset_ms)

    def _on_ledger(self, holding: Holding, ledger: LedgerView, now_ms: int) -> None:
        """Where a partition begins is stored, by this member or another."""
        if self.holdings.get(holding.partition) is not holding or holding.slot is None:
            return
        is_first = not holding.begun
        holding.take_ledger(ledger, now_ms)
        if holding.begun and is_first:
            first = holding.next_offset(holding.committed)
            if first != holding.slot.position and not holding.is_sought:
                self._fetcher.rewind(holding.slot, first)
            self._on_begun(holding)

    def _on_settled(self, holding: Holding, lot: range) -> None:
        """Verdicts of a partition are stored, and what is to be handed out alone."""
        self._solo.on_named(holding, lot)
        self._fetcher.lost += holding.lost
        holding.lost.clear()
        self.woke = True

    def _on_care(self, *, is_kept: bool) -> None:
        """The coordinator has answered an application that is starved."""
        self._solo.on_care(self.holdings.values(), is_kept=is_kept)
        self.held.is_isolating &= is_kept

    def _on_late(self, holding: Holding) -> None:
        """Verdicts were refused: outside mode `shared` the partition is another's by now."""
        if not self.is_shared and self.holdings.get(holding.partition) is holding:
            self._on_revoked(holding.key, -REVOKE_PATIENCE_MS)

    def _on_begun(self, holding: Holding) -> None:
        if self.is_shared:
            self._fetcher.remove(holding.partition)
            holding.slot = None
        if not holding.is_revoked:
            self._notify(Notice([holding.partition], []))

    def _on_revoked(self, key: Key, now_ms: int) -> None:
        holding = self.holdings.get(TopicPartition(self._topic_of[key.topic_uuid], key.partition))
        if holding is not None and holding.key == key:
            holding.is_revoked, holding.revoked_ms = True, now_ms
            holding.stamp += 1
            self._notify(Notice([], [holding]))

    def _on_all_lost(self, why: str) -> None:
        lost = list(self.holdings.values())
        for holding in lost:
            holding.is_revoked = True
            self._drop(holding, why)
        self._leases.forget()
        if lost:
            self._notify(Notice([], lost))

    def _drop(self, holding: Holding, why: str) -> None:
        del self.holdings[holding.partition]
        self._gone[holding.partition] = why
        holding.end(self._ranges, why)
        self.held.drop(holding.partition)
        self._fetcher.remove(holding.partition)

    @property
    def _revoke_patience_ms(self) -> int:
        """Less than the coordinator's: that takes who is overdue for lost, and blames records."""
        session_ms = self.member.in_force.session_timeout_ms or 0
        return min(REVOKE_PATIENCE_MS, self.max_processing_ms + session_ms // 2)

    def _release(self, now_ms: int) -> None:
        for holding in [one for one in self.holdings.values() if one.is_revoked]:
            is_through = holding.is_reported and holding.is_settled
            if is_through or now_ms - holding.revoked_ms >= self._revoke_patience_ms:
                self._drop(holding, "the group gave it to another member")
                self.member.release([holding.key])
                self.held.hurried = True

    # -- What is read ------------------------------------------------------------------------

    def _read_again(self, holding: Holding, now_ms: int, unwanted: set[TopicPartition]) -> None:
        reading = holding.reading
        if reading is None or not (holding.retries or reading.is_used):
            return  # one of thousands, perhaps: most of them have nothing that comes again
        self._go_back(holding, holding.end_lines())
        if not (self.is_shared or (self._solo.holding is holding and holding.is_careful)):
            reading.want_in_order([Wanted(*due[:3]) for due in holding.take_due(now_ms)])
        if self.is_shared and holding.partition in unwanted:
            reading.give_away()
        stands = self.is_still(now_ms) or holding.partition in unwanted
        reading.is_held_back = holds_side_path(holding, self._solo.holding, stands=stands)
        reading.turn(self._ranges, holding.partition, now_ms)
        holding.pass_gone()

    def is_still(self, now_ms: int) -> bool:
        """Whether nothing at all is handed out."""
        return self._stopped or self.member.is_lapsed(now_ms)

    def _open_and_shut(self, now_ms: int, unwanted: set[TopicPartition]) -> None:
        """Let through what may be handed out, and nothing else."""
        is_still, solo = self.is_still(now_ms), self._solo.holding
        for partition, holding in self.holdings.items():
            self.woke |= set_gate(holding, solo, stands=is_still or partition in unwanted)
        self.woke |= self._ranges.has_records or bool(self._ranges.lost)

    def _note_failures(self, holding: Holding) -> None:
        if holding.retry_order != "continue" and holding.slot is not None:
            holding.note_failures()
            self._bring_again(holding.take_overtaking())
            holding.stamp += 1
            if holding.holds_up(self.stock.ahead.waiting):
                self._give_back.add(holding.partition)
                self.woke = self.attention = True
            if holding.is_blocked:
                holding.shut()
