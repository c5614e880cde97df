"""The coordinator of all groups in one `__groups` partition, for one leadership term.

The coordinator creates and deletes groups, and routes each request to the group's handlers.

A group is created when its first member joins. It is removed when it is deleted, or when it has
been empty for longer than the offset retention time. A group does not expire while it has pending
dead letters. Its state for a topic is removed after that topic is deleted. A redrive group does not
expire while its dead-letter topic exists, or the same dead letters would be redriven again.

After `drop`, the coordinator makes no more changes and no request is left waiting.
"""

import logging
from collections.abc import Iterator

from ringlog.broker.groups.ack_handler import Deliveries
from ringlog.broker.groups.admin import (
    alter,
    committed_offsets,
    describe,
    list_groups,
    refuse_members,
)
from ringlog.broker.groups.context import Desk
from ringlog.broker.groups.dead_letter_handler import Letters
from ringlog.broker.groups.dead_letter_writer import Letter
from ringlog.broker.groups.heartbeats import AGAIN_MS, Attendance
from ringlog.broker.groups.offset_commits import Commits
from ringlog.broker.groups.state.assignors import PartitionKey
from ringlog.broker.groups.state.commands import GroupDeleted, GroupMade, TopicForgotten
from ringlog.broker.groups.state.group import Group
from ringlog.broker.groups.state.settings import AUTO, OFF, Settings, altered
from ringlog.broker.groups.truncation import Rewinds
from ringlog.broker.replicas.retention_clock import RetentionClock
from ringlog.broker.runtime.interface import Reply, Timer
from ringlog.client.admin.dead_letter_topic import REDRIVE_SUFFIX
from ringlog.client.errors import BrokerError, LimitExceeded, UnknownGroup, UnknownMember
from ringlog.client.protocol.group_admin import (
    AlterGroupRequest,
    DeleteGroupRequest,
    DescribeGroupRequest,
    ListGroupsRequest,
    ResetGroupRequest,
)
from ringlog.client.protocol.groups import (
    FAILING,
    JOINING,
    LEAVING,
    AcquireRequest,
    CommitOffsetsRequest,
    FetchCommittedRequest,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    SettleRequest,
)
from ringlog.client.protocol.messages import Done, Message

_log = logging.getLogger(__name__)

MAX_GROUPS = 10_000
"""Maximum number of groups in one partition of `__groups`."""

EXPIRY_EVERY_MS = 600_000


class _Seat:
    """The request handlers of one group. Their state is not persisted."""

    __slots__ = ("_is_dropped", "attendance", "commits", "deliveries", "rewinds")

    def __init__(self, coordinator: "GroupCoordinator", group_id: str, group: Group) -> None:
        desk = coordinator.desk

        def on_ends(key: PartitionKey) -> None:
            if self._is_dropped:
                return
            try:
                self.rewinds.follow(key)
            except BrokerError:
                # The append failed because of uncommitted backlog or lost leadership. Retry later.
                desk.shell.call_at(desk.shell.monotonic_ms() + AGAIN_MS, lambda: on_ends(key))
            else:
                self.deliveries.on_ends(key)

        def park(key: PartitionKey) -> None:
            desk.parker.look(coordinator.letters, group_id, *key)

        self._is_dropped = False
        self.attendance = Attendance(desk, group_id, group, on_ends, park)
        self.rewinds = Rewinds(desk, self.attendance, park)
        self.deliveries = Deliveries(desk, self.attendance, self.rewinds, park)
        self.commits = Commits(desk, self.attendance, self.rewinds, self.deliveries.on_moved)

    def drop(self, error: BrokerError) -> None:
        """Fail all waiting requests with `error`."""
        self._is_dropped = True
        self.attendance.drop(error)
        self.deliveries.drop(error)
        self.commits.drop(error)
        self.rewinds.drop(error)


class GroupCoordinator:
    """Serves the groups of one `__groups` partition. Implements `shards.Coordinator`."""

    def __init__(
        self, desk: Desk, retention_clock: RetentionClock, *, offsets_retention_ms: int
    ) -> None:
        """Resume from the replayed state in `context`."""
        self.desk = desk
        self._retention_clock = retention_clock
        self.letters = Letters(desk, self._on_settled, self._on_trouble, self._on_unread)
        self._offsets_retention_ms = offsets_retention_ms
        self._seats: dict[str, _Seat] = {}
        self._expiry: Timer | None = None
        for group_id in desk.groups:
            group = desk.groups.get(group_id)
            assert group is not None
            if group.membership.members or any(each.parking for each in group.ledgers.values()):
                self._seat(group_id).attendance.step_later()
        self._expire_later()

    # -- members ---------------------------------------------------------------------------

    def heartbeat(self, request: GroupHeartbeatRequest, reply: Reply) -> None:
        """Handle a heartbeat, which joins, renews or leaves a membership."""
        group = self.desk.groups.get(request.group_id)
        is_leaving = request.member_epoch in {LEAVING, FAILING}
        if is_leaving and group is None:
            self.desk.answer(reply, GroupHeartbeatResponse(LEAVING, 0, Settings().wire(), []))
            return
        if request.topics:
            self._check_letters(request, group)
        if request.member_epoch == JOINING:
            if group is None:
                self._make(request)
            self._seat(request.group_id).attendance.join(request, reply)
            return
        seat = self._member_seat(request.group_id, request.member_id)
        if is_leaving:
            seat.attendance.leave(request, reply)
        else:
            seat.attendance.heartbeat(request, reply)

    def settle(self, request: SettleRequest, reply: Reply) -> None:
        """Handle a member's acks, nacks and rejects."""
        self._member_seat(request.group_id, request.member_id).deliveries.settle(request, reply)

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Lease records to a member of a shared-mode group."""
        self._member_seat(request.group_id, request.member_id).deliveries.acquire(request, reply)

    def commit_offsets(self, request: CommitOffsetsRequest, reply: Reply) -> None:
        """Commit a member's offsets."""
        self._member_seat(request.group_id, request.member_id).commits.commit(request, reply)

    # -- administration --------------------------------------------------------------------

    def fetch_committed(self, request: FetchCommittedRequest, reply: Reply) -> None:
        """Reply with a group's committed offsets. An unknown group has none."""
        desk, group_id = self.desk, request.group_id
        teller = desk if desk.groups.get(group_id) is None else self._seat(group_id).rewinds
        teller.answer_read(
            reply, lambda: committed_offsets(desk, desk.groups.get(group_id), request)
        )

    def list_groups(self, request: ListGroupsRequest, reply: Reply) -> None:
        """List the groups in this partition of `__groups`."""
        del request
        self.desk.answer_read(reply, lambda: list_groups(self.desk.groups, self._attendance))

    def describe(self, request: DescribeGroupRequest, reply: Reply) -> None:
        """Describe one group."""

        def make() -> Message:
            group = self._group(request.group_id)
            seat = self._seat(request.group_id)
            return describe(self.desk, request.group_id, group, seat.attendance)

        self._seat(request.group_id).rewinds.answer_read(reply, make)

    def alter(self, request: AlterGroupRequest, reply: Reply) -> None:
        """Change a group's settings."""
        group = self._group(request.group_id)
        self.desk.change(request.group_id, alter(self.desk, request, group))
        self._seat(request.group_id).attendance.on_altered()
        self.desk.answer(reply, Done())

    def reset(self, request: ResetGroupRequest, reply: Reply) -> None:
        """Reset a group's offsets in one topic and notify the affected members."""
        self._seat(request.group_id).commits.reset(request, reply)

    def delete(self, request: DeleteGroupRequest, reply: Reply) -> None:
        """Delete an empty group."""
        group = self._group(request.group_id)
        refuse_members(request.group_id, group, "be deleted")
        self._forget(request.group_id)
        self.desk.answer(reply, Done())

    # -- events ----------------------------------------------------------------------------

    def on_topics_changed(self) -> None:
        """Notify all groups that topics were created, deleted, altered or given more partitions."""
        for seat in self._seats.values():
            seat.attendance.on_topics_changed()
            seat.deliveries.on_topics_changed()

    def drop(self, error: BrokerError) -> None:
        """Stop coordinating and fail all waiting requests with `error`."""
        self.desk.is_dropped = True
        self.desk.parker.drop()
        if self._expiry is not None:
            self._expiry.cancel()
        seats, self._seats = self._seats, {}
        for seat in seats.values():
            seat.drop(error)

    def _on_settled(self, group_id: str) -> None:
        """Handle a dead letter that was stored or whose record expired, freeing ledger space."""
        seat = self._seats.get(group_id)
        if seat is not None:
            seat.deliveries.on_settled()

    def _on_trouble(self, group_id: str) -> None:
        """Notify a group's members that its dead letters cannot be written."""
        seat = self._seats.get(group_id)
        if seat is not None:
            seat.attendance.tell_health()

    def _on_unread(self, letter: Letter) -> None:
        """Check for log truncation, because the record to dead-letter could not be read."""
        seat = self._seats.get(letter.group_id)
        if seat is not None:
            seat.rewinds.catch_up([(letter.topic_uuid, letter.partition)])

    # -- groups ----------------------------------------------------------------------------

    def _make(self, request: GroupHeartbeatRequest) -> None:
        if len(self.desk.groups) >= MAX_GROUPS:
            raise LimitExceeded(
                f"this coordinator has reached the limit of {MAX_GROUPS} groups",
                hint="delete unused groups with ringlog group list and ringlog group delete",
            )
        settings = altered(Settings(), request.settings)
        self.desk.change(request.group_id, [GroupMade(settings)])

    def _check_letters(self, request: GroupHeartbeatRequest, group: Group | None) -> None:
        """Reject a new subscription if its dead-letter topics could not be created.

        Topics that the group already reads are always accepted. Conflicts that have appeared since
        then are reported in the group's health.
        """
        topics = set(request.topics or ())
        if group is None:
            settings = altered(Settings(), request.settings)
        elif topics <= set(group.topics.values()):
            return
        else:
            settings = group.settings
            if settings.dead_letter_topic not in {AUTO, OFF}:  # an explicit name serves one topic
                topics |= group.membership.subscribed(but=request.member_id)
        self.desk.check_letters(request.group_id, settings.dead_letter_topic, topics)

    def _group(self, group_id: str) -> Group:
        group = self.desk.groups.get(group_id)
        if group is None:
            raise UnknownGroup(
                f"group {group_id!r} does not exist", hint="list the groups with ringlog group list"
            )
        return group

    def _member_seat(self, group_id: str, member_id: str) -> _Seat:
        if self.desk.groups.get(group_id) is None:
            raise UnknownMember(
                f"group {group_id!r} does not exist, so member {member_id} is unknown",
                hint="join again as a new member",
            )
        return self._seat(group_id)

    def _seat(self, group_id: str) -> _Seat:
        seat = self._seats.get(group_id)
        if seat is None:
            seat = self._seats[group_id] = _Seat(self, group_id, self._group(group_id))
        return seat

    def _attendance(self, group_id: str) -> Attendance | None:
        seat = self._seats.get(group_id)
        return seat.attendance if seat is not None else None

    def _forget(self, group_id: str) -> None:
        self.desk.change(group_id, [GroupDeleted()])
        self.desk.parker.forget(group_id)
        seat = self._seats.pop(group_id, None)
        if seat is not None:
            seat.drop(UnknownGroup(f"group {group_id!r} was deleted"))

    # -- expiry ----------------------------------------------------------------------------

    def _expire_later(self) -> None:
        shell = self.desk.shell
        self._expiry = shell.call_at(shell.monotonic_ms() + EXPIRY_EVERY_MS, self._expire)

    def _expire(self) -> None:
        try:
            for group_id in list(self._expired()):
                self._forget(group_id)
            for group_id in self.desk.groups:
                left = self._group(group_id).left_of(self.desk.is_deleted)
                self.desk.change(group_id, [TopicForgotten(topic_uuid) for topic_uuid in left])
        except BrokerError as error:
            # Leadership was lost or the log is busy. The next expiry check tries again.
            _log.debug("postponing group expiry: %s", error)
        self._expire_later()

    def _expired(self) -> Iterator[str]:
        oldest_ms = self._retention_clock.now_ms() - self._offsets_retention_ms
        for group_id in self.desk.groups:
            group = self.desk.groups.get(group_id)
            if group is None or group.empty_since_ms is None or group.empty_since_ms >= oldest_ms:
                continue
            is_parking = any(ledger.parking for ledger in group.ledgers.values())
            has_marks = group_id.endswith(REDRIVE_SUFFIX) and group.ledgers
            if not is_parking and not has_marks:
                yield group_id
