"""The rebalances of one classic Kafka group, in which a member computes the assignment.

    Empty -> PreparingRebalance -> CompletingRebalance -> Stable
             JoinGroup waits for   SyncGroup waits for
             all members           the leader's

A member that joins, leaves or changes its metadata takes the group back to PreparingRebalance.

- Members are stored like native ones, and `HeartbeatHandler` keeps their sessions. A session does
  not expire while its member waits for a response.
- SyncGroup is answered once every member's assignment has committed. A new coordinator that finds
  one whole generation is Stable at once, and otherwise starts a rebalance.
- A static member that returns gets a new member id and its old assignment, without a rebalance.
- The leader's assignment is copied to the group's partition owners for display only. If it gives a
  partition to several members, the first is shown.
- KIP-848 members take part as guests, which the leader sees as eager classic members. They are told
  to give up all partitions while the group prepares, and the join completes once they have. They
  then get what the leader assigns. When no classic member is left, the coordinator assigns again.
- Topics that are being restored are *withheld*: removed from the leader's assignments. The group
  rebalances when one of them opens. See `broker.groups.restore_hold`.
"""

import enum
from collections import Counter
from typing import Any

from msgspec.structs import replace

from ringlog.broker.groups.context import CoordinatorContext
from ringlog.broker.groups.heartbeats import MAX_MEMBERS, RETRY_MS, HeartbeatHandler
from ringlog.broker.groups.state.commands import (
    CLASSIC,
    KafkaMember,
    MemberJoined,
    MemberSubscribed,
    PartitionsGranted,
    PartitionsReleased,
)
from ringlog.broker.groups.state.membership import FIRST_EPOCH, Member, by_topic
from ringlog.broker.kafka.errors import Code, Refused
from ringlog.broker.kafka.groups.consumer_protocol import (
    PLAIN_ASSIGNORS,
    PROTOCOL_TYPE,
    assigned_partitions,
    encode_subscription,
    without_topics,
)
from ringlog.broker.kafka.groups.coordinators import after_commit, find_member
from ringlog.broker.kafka.messages import groups as kafka
from ringlog.broker.runtime.coroutines import Pending
from ringlog.broker.runtime.interface import Timer
from ringlog.client.errors import BrokerError, own_copy

SKIP_ASSIGNMENT_VERSION = 9
"""The first JoinGroup version that can tell a leader not to assign (KIP-814)."""

GUEST_VERSION = 3
"""The version of a guest's subscription. Version 0 crashes librdkafka's sticky assignor."""


class Phase(enum.StrEnum):
    """The state of a classic group, under Kafka's name."""

    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


def classic_group(context: CoordinatorContext, heartbeats: HeartbeatHandler) -> ClassicGroup:
    """Return the state machine of a group, and create it at its first use in this term."""
    if not isinstance(heartbeats.classic, ClassicGroup):
        heartbeats.classic = ClassicGroup(context, heartbeats)
    return heartbeats.classic


class ClassicGroup:
    """Implements `heartbeats.ClassicRebalances`. Requests may raise Refused or BrokerError."""

    def __init__(self, context: CoordinatorContext, heartbeats: HeartbeatHandler) -> None:
        self._context = context
        self._heartbeats = heartbeats
        self._membership = heartbeats.group.membership
        self._waiting: dict[str, Pending[Any]] = {}
        """Each member's JoinGroup or SyncGroup, depending on the phase."""
        self._offered_ids: dict[str, None] = {}
        self._timer: Timer | None = None
        members = self._members()
        newest = max(members.values(), key=lambda one: one.generation, default=KafkaMember(CLASSIC))
        self.generation = newest.generation
        self.protocol = newest.assignor
        self._leader = next((one for one, stored in members.items() if stored.is_leader), "")
        self.phase = Phase.STABLE if members else Phase.EMPTY
        self._guest_topics: dict[str, tuple[str, ...]] = {}
        """The subscription of each guest of this generation."""
        self._withheld = self._unassigned_topics()
        """The topics that were removed from the assignments of this generation."""
        if members and (self._guests() or not self._membership.is_one_generation):
            self._enter(Phase.PREPARING)

    # -- requests --------------------------------------------------------------------------

    def offer(self, member_id: str) -> None:
        """Let a client join with this new id, so that a repeated join adds no second member."""
        self._offered_ids[member_id] = None
        if len(self._offered_ids) > MAX_MEMBERS:
            del self._offered_ids[next(iter(self._offered_ids))]

    def join(self, joined: MemberJoined, version: int) -> Pending[kafka.JoinGroupResponse]:
        """Add or update a member, whose id must be known or offered, and answer after the join."""
        member_id, wanted = joined.member_id, joined.kafka
        assert wanted is not None
        replaced = ""
        if member_id in self._offered_ids:
            replaced = self._membership.with_instance_id(wanted.instance_id)
        else:
            _, known = find_member(self._heartbeats.group, CLASSIC, member_id, wanted.instance_id)
            wanted = replace(wanted, instance_id=known.instance_id)
        members = self._members()
        before = members.pop(replaced or member_id, None)
        if not _common_protocols([wanted, *members.values()]):
            raise Refused(Code.INCONSISTENT_GROUP_PROTOCOL)
        stays = before is not None and self._stays_in_generation(joined, before, replaced)
        if before is not None:
            wanted = replace(
                wanted,
                assignor=before.assignor,
                generation=before.generation,
                generation_size=before.generation_size if stays else 0,
                is_leader=before.is_leader,
                assignment=before.assignment,
            )
        self._heartbeats.put_kafka_member(replace(joined, kafka=wanted), replaces=replaced)
        self._offered_ids.pop(member_id, None)
        self._refuse_waiting(replaced, Code.FENCED_INSTANCE_ID)
        if replaced and replaced == self._leader:
            self._leader = member_id
        if stays:
            return after_commit(self._context, self._rejoined(member_id, replaced, version))
        self._enter(Phase.PREPARING)
        pending = self._wait(member_id)
        self._complete_join_if_all_wait()
        return pending

    def sync(self, request: kafka.SyncGroupRequest) -> Pending[kafka.SyncGroupResponse]:
        """Answer with the member's assignment, once the leader has sent it."""
        member_id = request.member_id
        stored = self.check(member_id, request.group_instance_id, request.generation_id)
        is_same_type = request.protocol_type in {None, stored.protocol_type}
        if not is_same_type or request.protocol_name not in {None, self.protocol}:
            raise Refused(Code.INCONSISTENT_GROUP_PROTOCOL)
        if self.phase is Phase.PREPARING:
            raise Refused(Code.REBALANCE_IN_PROGRESS)
        if self.phase is Phase.COMPLETING:
            if member_id != self._leader:
                return self._wait(member_id)
            self._store_generation({row.member_id: row.assignment for row in request.assignments})
            self._answer_waiting({one: self._synced(one) for one in self._waiting})
            self._enter(Phase.STABLE)
        return after_commit(self._context, self._synced(member_id))

    def check(self, member_id: str, instance_id: str | None, generation: int) -> KafkaMember:
        """Check that a member is in the current generation, and renew its session."""
        _, stored = find_member(self._heartbeats.group, CLASSIC, member_id, instance_id)
        if generation != self.generation:
            raise Refused(Code.ILLEGAL_GENERATION)
        self._heartbeats.check(member_id, FIRST_EPOCH)
        return stored

    # -- events ----------------------------------------------------------------------------

    def is_waiting(self, member_id: str) -> bool:
        """Return True if the member waits for a response, and so sends no heartbeats."""
        return member_id in self._waiting

    def on_removed(self, member_id: str) -> None:
        """Rebalance after a member left or was expelled."""
        self._refuse_waiting(member_id, Code.UNKNOWN_MEMBER_ID)
        self._enter(Phase.PREPARING if self._membership.protocol == CLASSIC else Phase.EMPTY)
        self._complete_join_if_all_wait()

    def on_guest(self, member_id: str) -> None:
        """Rebalance if a guest is new or has other topics, and go on if it has released all."""
        if self._guest_topics.get(member_id) != self._membership.members[member_id].topics:
            self._enter(Phase.PREPARING)
        self._complete_join_if_all_wait()

    def rebalance_if_opened(self) -> None:
        """Start a rebalance if the restore of a withheld topic has ended."""
        if self.phase is Phase.STABLE and not self._withheld <= self._context.restoring():
            self._enter(Phase.PREPARING)

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error` and cancel the timer."""
        self._set_timer(None)
        waiting, self._waiting = self._waiting, {}
        for pending in waiting.values():
            pending.complete(None, own_copy(error))

    def _on_timeout(self) -> None:
        """Expel the members that did not join or sync in time. Static ones may miss a join."""
        is_joining = self.phase is Phase.PREPARING
        late = [
            member_id
            for member_id, stored in self._members().items()
            if member_id not in self._waiting and not (is_joining and stored.instance_id)
        ]
        late += [one for one, guest in self._guests().items() if is_joining and guest.owned]
        self._set_timer(self._rebalance_timeout_ms())
        try:
            for member_id in late:
                self._heartbeats.remove_member(member_id)
        except BrokerError:
            self._set_timer(RETRY_MS)  # the log is busy, or leadership is about to end
            return
        if self.phase is Phase.PREPARING and self._waiting:
            self._complete_join()

    # -- phases ----------------------------------------------------------------------------

    def _enter(self, phase: Phase) -> None:
        if phase is not self.phase:
            self.phase = phase
            for member_id in list(self._waiting):
                self._refuse_waiting(member_id, Code.REBALANCE_IN_PROGRESS)
            is_rebalancing = phase in {Phase.PREPARING, Phase.COMPLETING}
            self._set_timer(self._rebalance_timeout_ms() if is_rebalancing else None)

    def _stays_in_generation(
        self, joined: MemberJoined, before: KafkaMember, replaced: str
    ) -> bool:
        """Return True if a member that joins again needs no rebalance."""
        assert joined.kafka is not None
        if replaced:
            return (
                self.phase is Phase.STABLE
                and self.protocol in dict(joined.kafka.protocols)
                and joined.topics == self._membership.members[replaced].topics
            )
        # The leader of a stable group joins again when it sees new topics or partitions.
        is_follower = self.phase is Phase.STABLE and joined.member_id != self._leader
        is_same = joined.kafka.protocols == before.protocols
        return is_same and (is_follower or self.phase is Phase.COMPLETING)

    def _complete_join_if_all_wait(self) -> None:
        if self.phase is Phase.PREPARING:
            released = sum(not guest.owned for guest in self._guests().values())
            if len(self._waiting) + released == len(self._membership):
                self._complete_join()

    def _complete_join(self) -> None:
        members = list(self._members().values())
        common = _common_protocols(members)
        votes = Counter(
            next(name for name, _ in one.protocols if name in common) for one in members
        )
        self.protocol = votes.most_common(1)[0][0]
        self.generation += 1
        self._guest_topics = {one: guest.topics for one, guest in self._guests().items()}
        if self._leader not in self._waiting:
            self._leader = next(iter(self._waiting))
        self._answer_waiting({one: self._joined(one) for one in self._waiting})
        self._enter(Phase.COMPLETING)

    def _store_generation(self, assignments: dict[str, bytes]) -> None:
        """Log the assignments, one member at a time because each may be large."""
        context, membership, group_id = self._context, self._membership, self._heartbeats.group_id
        assignments = self._withhold_closed_topics(assignments)
        for member_id, member in membership.members.items():
            if member.owned:
                context.change(group_id, [PartitionsReleased(member_id, by_topic(member.owned))])
        members = self._members()
        for member_id, before in members.items():
            member, assignment = membership.members[member_id], assignments.get(member_id, b"")
            stored = replace(
                before,
                assignor=self.protocol,
                generation=self.generation,
                generation_size=len(members),
                is_leader=member_id == self._leader,
                assignment=assignment,
            )
            updated = MemberSubscribed(member_id, member.topics, stored)
            granted = self._grant(member_id, stored.protocol_type, assignment)
            context.change(group_id, [updated, granted])
        for member_id in self._guest_topics:
            granted = self._grant(member_id, PROTOCOL_TYPE, assignments.get(member_id, b""))
            context.change(group_id, [granted])

    def _withhold_closed_topics(self, assignments: dict[str, bytes]) -> dict[str, bytes]:
        """Return the assignments without the topics that are being restored, and note those.

        Refusing their offsets is not enough. librdkafka retries a refused OffsetFetch only until
        the next rebalance, and then never reads the partitions that it had asked about.
        """
        self._withheld = set()
        if self.protocol not in PLAIN_ASSIGNORS or not self._context.restoring():
            return assignments
        kept = {}
        for member_id, member in self._membership.members.items():
            closed = self._heartbeats.restore_hold.closed_to(member_id).intersection(member.topics)
            kept[member_id] = without_topics(assignments.get(member_id, b""), closed)
            self._withheld |= closed
        return kept

    def _unassigned_topics(self) -> set[str]:
        """Return the topics that an earlier coordinator may have withheld."""
        if self.protocol not in PLAIN_ASSIGNORS:
            return set()
        topics, restoring = self._context.topics(), self._context.restoring()
        owned = {topic_uuid for topic_uuid, _ in self._membership.owners}
        return {
            name
            for name in self._membership.subscribed()
            if name in restoring or (name in topics and topics[name].topic_uuid not in owned)
        }

    def _grant(self, member_id: str, protocol_type: str, assignment: bytes) -> PartitionsGranted:
        keys = assigned_partitions(protocol_type, assignment, self._context.topics())
        free = by_topic(key for key in keys if key not in self._membership.owners)
        return PartitionsGranted(member_id, self._membership.members[member_id].epoch + 1, free)

    # -- responses -------------------------------------------------------------------------

    def _joined(self, member_id: str) -> kafka.JoinGroupResponse:
        rows = [
            kafka.JoinGroupResponseMember(one, row.instance_id, dict(row.protocols)[self.protocol])
            for one, row in (self._members() if member_id == self._leader else {}).items()
        ]
        rows += [
            kafka.JoinGroupResponseMember(one, None, encode_subscription(topics, GUEST_VERSION))
            for one, topics in (self._guest_topics if member_id == self._leader else {}).items()
        ]
        return kafka.JoinGroupResponse(
            generation_id=self.generation,
            protocol_type=self._stored(member_id).protocol_type,
            protocol_name=self.protocol,
            leader=self._leader,
            member_id=member_id,
            members=rows,
        )

    def _rejoined(self, member_id: str, replaced: str, version: int) -> kafka.JoinGroupResponse:
        """Return the current generation. A static leader that returns must not assign again."""
        response = self._joined(member_id)
        if not replaced or member_id != self._leader:
            return response
        if version >= SKIP_ASSIGNMENT_VERSION:
            return replace(response, skip_assignment=True)
        return replace(response, leader=replaced, members=())

    def _synced(self, member_id: str) -> kafka.SyncGroupResponse:
        stored = self._stored(member_id)
        return kafka.SyncGroupResponse(
            0, Code.NONE, stored.protocol_type, self.protocol, stored.assignment
        )

    def _wait(self, member_id: str) -> Pending[Any]:
        self._refuse_waiting(member_id, Code.REBALANCE_IN_PROGRESS)
        pending = self._waiting[member_id] = Pending()
        return pending

    def _answer_waiting(self, responses: dict[str, Any]) -> None:
        for member_id, response in responses.items():
            self._heartbeats.check(member_id, FIRST_EPOCH)
            after_commit(self._context, response, self._waiting.pop(member_id))

    def _refuse_waiting(self, member_id: str, code: Code) -> None:
        if (pending := self._waiting.pop(member_id, None)) is not None:
            if member_id in self._membership:
                self._heartbeats.check(member_id, FIRST_EPOCH)
            pending.complete(None, Refused(code))

    # -- helpers ---------------------------------------------------------------------------

    def _stored(self, member_id: str) -> KafkaMember:
        return find_member(self._heartbeats.group, CLASSIC, member_id, None)[1]

    def _members(self) -> dict[str, KafkaMember]:
        return {
            member_id: member.kafka
            for member_id, member in self._membership.members.items()
            if member.kafka is not None and member.kafka.protocol == CLASSIC
        }

    def _guests(self) -> dict[str, Member]:
        return {
            member_id: member
            for member_id, member in self._membership.members.items()
            if member.kafka is not None and member.kafka.protocol != CLASSIC
        }

    def _rebalance_timeout_ms(self) -> int:
        members = self._membership.members.values()
        return max(one.kafka.rebalance_timeout_ms for one in members if one.kafka)

    def _set_timer(self, delay_ms: int | None) -> None:
        runtime = self._context.runtime
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if delay_ms is not None:
            self._timer = runtime.call_at(runtime.monotonic_ms() + delay_ms, self._on_timeout)


def _common_protocols(members: list[KafkaMember]) -> set[str]:
    """Return the names of the protocols that all these members support."""
    if len({stored.protocol_type for stored in members}) != 1:
        return set()
    return set.intersection(*({name for name, _ in stored.protocols} for stored in members))
