"""The state machine of one group member, shared by the blocking and asyncio consumers.

`GroupCore` coordinates membership, assigned partitions, acknowledgements and fetching. It does no
I/O: `step` returns the requests that are due, each with a callback for its response. Like the
fetchers, it is guarded by the consumer's lock.

- A partition is read from the group's committed offset. If there is none, an initial offset is
  stored before any record is delivered.
- A revoked partition is released once its in-flight records are acknowledged and stored, or after
  `REVOKE_TIMEOUT_MS` at most. Its prefetched records are taken back at once.
- While an isolation batch is active, nothing else is delivered from any partition.
- Nothing is delivered while the session may have expired, or after `stop`.
- A topic that is no longer subscribed to is treated as paused until it is revoked.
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
"""How long an ack may be delayed so that it can be sent together with others."""

ACK_TIMEOUT_MS = 30_000
"""The default that applies until the coordinator sends the group's settings."""

REVOKE_PATIENCE_MS = 10_000


class GroupCore:
    """The group state of one consumer."""

    subscribers = 0
    """The number of `subscribe` calls waiting. If there is none, `poll` raises a refusal."""

    def __init__(
        self,
        member: Member,
        fetcher: Fetcher,
        ranges: Fetcher,
        *,
        reset_ms: int,
        request_timeout_ms: int,
    ) -> None:
        """Create a member that has not joined yet.

        Args:
            member: The membership state machine.
            fetcher: Fetches first deliveries. This object adds and removes its partitions.
            ranges: Fetches retries and leases. This object manages its partitions too.
            reset_ms: Where to start without a committed offset: EARLIEST or LATEST.
            request_timeout_ms: The timeout for requests that are not long polls.
        """
        self.member = member
        self.held = Held()
        self.holdings: dict[TopicPartition, Holding] = {}
        self._gone: dict[TopicPartition, str] = {}
        """The reason why each previously assigned partition was lost."""
        self._topic_of: dict[bytes, str] = {}
        self.attention = False
        """Whether there is an event for the polling thread to handle."""
        self.paused: set[TopicPartition] = set()
        self.pauses_all = False
        self.known: dict[bytes, int] = {}
        """Partition counts by topic UUID, as of the subscription.

        Partitions added later, and recreated topics, are read from their beginning.
        """
        self.woke = False
        """Whether waiting threads should be woken because a record or event may be available."""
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
        """Replace the subscription, joining the group if necessary.

        Args:
            topics: The topic names.
            counts: The partition count of each topic, by UUID.
        """
        self.known.update(counts)
        self._stopped = False
        self.notices.drop_errors()
        self._preparation.start(topics)

    def stop(self) -> None:
        """Stop delivering records."""
        self._stopped = True
        self._open_and_shut(0, set())

    @property
    def is_shared(self) -> bool:
        """Whether the group is in `shared` mode, where records arrive through leases."""
        return self.member.in_force.group_mode == "shared"

    @property
    def is_idle(self) -> bool:
        """Whether the member has no subscription and no error left to report."""
        is_due = self._preparation.is_under_way or self.attention or self._has_new_failure
        return self.member.state is MemberState.OUT and not is_due

    @property
    def _has_new_failure(self) -> bool:
        return self.member.failure not in (None, self._failure)

    @property
    def is_joined(self) -> bool:
        """Whether the member has joined and its latest subscription has been accepted."""
        return self.member.is_subscribed and not self._preparation.is_under_way

    def may_begin(self, now_ms: int) -> bool:
        """Return True if the application may start on a prefetched record.

        Pending events must be handled first, because they may take prefetched records back.
        """
        return not (self.attention or self.is_still(now_ms))

    @property
    def is_in_sequence(self) -> bool:
        """Whether each partition must be processed one record at a time (`retry_order="block"`)."""
        return self.member.in_force.retry_order == "block" and not self.is_shared

    @property
    def max_processing_ms(self) -> int:
        """The time limit for a handler, and for a poll batch after one of its records times out."""
        return self.member.in_force.max_processing_ms or MAX_PROCESSING_MS

    @property
    def assignment(self) -> set[TopicPartition]:
        """The assigned partitions, excluding those that are being revoked."""
        return {one.partition for one in self.holdings.values() if not one.is_revoked}

    @property
    def unwanted(self) -> set[TopicPartition]:
        """The assigned partitions that are paused or whose topic is no longer subscribed to."""
        topics = set(() if self.pauses_all else self.member.topics)
        return {one for one in self.holdings if one.topic not in topics or one in self.paused}

    def shut(self, ahead: Ahead) -> None:
        """Stop delivering from the `inactive_partitions` and take back their prefetched records."""
        unwanted = self.unwanted
        self.give_back(ahead.drop(unwanted))
        for partition in unwanted:
            self.holdings[partition].stand()

    def sought(self, partition: TopicPartition, dropped: Iterable[Record]) -> None:
        """Start a seek in a partition, taking back its prefetched records, `dropped`."""
        back = self.held.take_back(dropped)
        self._bring_again([one for one in back if one[0].of_ranges])
        if partition in self.holdings:
            self.holdings[partition].sought(at for block, at in back if not block.of_ranges)

    @property
    def ack_timeout_ms(self) -> int:
        """The time allowed between the delivery of a record and its acknowledgement."""
        return self.member.in_force.ack_timeout_ms or ACK_TIMEOUT_MS

    def flush(self, now_ms: int) -> dict[TopicPartition, int]:
        """Request that all acknowledgements be sent now. Pass the result to `is_flushed`."""
        self._collect(now_ms)
        self.held.hurried = True
        return await_rounds(self.holdings.values())

    def is_flushed(self, wanted: dict[TopicPartition, int]) -> bool:
        """Return True if a flush has completed, ignoring partitions that were lost since."""
        return not unflushed(self.holdings, wanted)

    def failed(self, record: Record) -> None:
        """Take back the records that `retry_order` makes wait for the failed `record`."""
        if holding := self.holdings.get(TopicPartition(record.topic, record.partition)):
            self._note_failures(holding)

    def give_back(self, records: Iterable[Record]) -> None:
        """Take back records that the application never received, to deliver them again in order."""
        self._bring_again(self.held.take_back(records))

    def give_back_list(self, listing: Listing, ahead: Ahead) -> None:
        """Take back the records that an interrupted `poll` had collected."""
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
            # Records below the committed offset may be deleted, which only a new fetch detects.
            go = self._fetcher.seek if first < holding.committed else self._fetcher.rewind
            go(holding.slot, first)
            self.woke = True

    # -- Events for the application ----------------------------------------------------------

    def take_notice(self, ahead: Ahead) -> Notice | None:
        """Take back prefetched records that must not be delivered, and return the next event."""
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

    # -- The I/O loop ------------------------------------------------------------------------

    def turn(self, now_ms: int) -> list[Ask]:
        """Advance the state machine and return the requests that the caller must now send."""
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
        """Return when `step` must next run if no response arrives first, or None."""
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
                # The `__groups` topic is missing. Recreate it and then retry the heartbeat.
                self._preparation.again(now_ms)
                error = CoordinatorNotReady(error.cause, hint=error.hint)
            said = error or answer.body
            assert isinstance(said, RinglogError | GroupHeartbeatResponse), (
                "a heartbeat gets an error or a heartbeat response"
            )
            self.member.on_answer(number, said, now_ms)
            self.woke = True

        asks.append(self.line.ask(body, on_answer, held_ms=body.wait_ms))

    # -- Assigned partitions -----------------------------------------------------------------

    def holding_of(self, partition: TopicPartition) -> Holding:
        """Return the state of an assigned partition.

        Raises:
            FencedMember: The partition is no longer assigned to this member.
            InvalidArgument: The partition was never assigned to this member.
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
            self._give_back.update(self.holdings)  # iteration does not check the session itself
            self.attention = True
        self._was_in, self._was_lapsed = is_in, is_lapsed

    def _on_granted(self, grant: Grant, now_ms: int) -> None:
        partition = TopicPartition(grant.topic, grant.partition)
        if (before := self.holdings.get(partition)) is not None:
            # Either the topic was deleted and recreated, or the group's offsets were reset.
            self._drop(
                before, "the partition was assigned again after an offset reset or topic recreation"
            )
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
        assert grant.ledger is not None, "a new grant includes the group's progress"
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
        """Apply a starting offset that was stored by this member or by another."""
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
        """Handle stored acknowledgements and any isolation batch that the response confirms."""
        self._solo.on_named(holding, lot)
        self._fetcher.lost += holding.lost
        holding.lost.clear()
        self.woke = True

    def _on_care(self, *, is_kept: bool) -> None:
        """Handle the coordinator's response to a request to end isolation."""
        self._solo.on_care(self.holdings.values(), is_kept=is_kept)
        self.held.is_isolating &= is_kept

    def _on_late(self, holding: Holding) -> None:
        """Handle refused acknowledgements. Outside `shared` mode, the partition has been lost."""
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
        """The time allowed for finishing a revoked partition.

        It is shorter than the coordinator's limit, after which the member is treated as crashed and
        its records are charged an attempt.
        """
        session_ms = self.member.in_force.session_timeout_ms or 0
        return min(REVOKE_PATIENCE_MS, self.max_processing_ms + session_ms // 2)

    def _release(self, now_ms: int) -> None:
        for holding in [one for one in self.holdings.values() if one.is_revoked]:
            is_through = holding.is_reported and holding.is_settled
            if is_through or now_ms - holding.revoked_ms >= self._revoke_patience_ms:
                self._drop(holding, "the group reassigned the partition to another member")
                self.member.release([holding.key])
                self.held.hurried = True

    # -- Fetching ----------------------------------------------------------------------------

    def _read_again(self, holding: Holding, now_ms: int, unwanted: set[TopicPartition]) -> None:
        reading = holding.reading
        if reading is None or not (holding.retries or reading.is_used):
            return  # fast exit: there may be thousands of partitions, most without retries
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
        """Return True if all delivery is suspended, by `stop` or a possibly expired session."""
        return self._stopped or self.member.is_lapsed(now_ms)

    def _open_and_shut(self, now_ms: int, unwanted: set[TopicPartition]) -> None:
        """Enable or disable delivery for each partition according to the current state."""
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
