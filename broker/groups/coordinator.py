"""Decides for all groups of one partition of `__groups`, for one term of leadership.

Owns which group a request is for, and when one begins and ends. Must not know what members
(`attendance`, `commits`), verdicts (`deliveries`) and administrators (`administration`) lead to.

Invariants:
    CD1 A group begins with its first member and ends when it is deleted, or when it had no member
        and no change for as long as offsets are kept. What it knows of a topic ends with that.
        One that says which dead letters were brought back stays as long as their topic does: they
        would be brought back again.
    CD2 Once dropped nothing is decided any more, and nobody waits here.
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
"""Groups of one partition of `__groups`."""

EXPIRY_EVERY_MS = 600_000


class _Seat:
    """What is volatile of one group."""

    __slots__ = ("_is_dropped", "attendance", "commits", "deliveries", "rewinds")

    def __init__(self, coordinator: "GroupCoordinator", group_id: str, group: Group) -> None:
        desk = coordinator.desk

        def on_ends(key: PartitionKey) -> None:
            if self._is_dropped:
                return
            try:
                self.rewinds.follow(key)
            except BrokerError:
                # Not appended: too much waits for its commit, or this broker leads no more.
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
        """Answer everybody who waits."""
        self._is_dropped = True
        self.attendance.drop(error)
        self.deliveries.drop(error)
        self.commits.drop(error)
        self.rewinds.drop(error)


class GroupCoordinator:
    """See the module (`broker.groups.shards.Coordinator`)."""

    def __init__(
        self, desk: Desk, retention_clock: RetentionClock, *, offsets_retention_ms: int
    ) -> None:
        """Go on where the state in `desk` stands."""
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
        """Join, stay, reconcile, leave."""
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
        """Verdicts of a member."""
        self._member_seat(request.group_id, request.member_id).deliveries.settle(request, reply)

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Leases in mode `shared`."""
        self._member_seat(request.group_id, request.member_id).deliveries.acquire(request, reply)

    def commit_offsets(self, request: CommitOffsetsRequest, reply: Reply) -> None:
        """Move committed offsets."""
        self._member_seat(request.group_id, request.member_id).commits.commit(request, reply)

    # -- administration --------------------------------------------------------------------

    def fetch_committed(self, request: FetchCommittedRequest, reply: Reply) -> None:
        """Read committed offsets; a group that is not there has none."""
        desk, group_id = self.desk, request.group_id
        teller = desk if desk.groups.get(group_id) is None else self._seat(group_id).rewinds
        teller.answer_read(
            reply, lambda: committed_offsets(desk, desk.groups.get(group_id), request)
        )

    def list_groups(self, request: ListGroupsRequest, reply: Reply) -> None:
        """All groups of this partition."""
        del request
        self.desk.answer_read(reply, lambda: list_groups(self.desk.groups, self._attendance))

    def describe(self, request: DescribeGroupRequest, reply: Reply) -> None:
        """One group."""

        def make() -> Message:
            group = self._group(request.group_id)
            seat = self._seat(request.group_id)
            return describe(self.desk, request.group_id, group, seat.attendance)

        self._seat(request.group_id).rewinds.answer_read(reply, make)

    def alter(self, request: AlterGroupRequest, reply: Reply) -> None:
        """Change settings."""
        group = self._group(request.group_id)
        self.desk.change(request.group_id, alter(self.desk, request, group))
        self._seat(request.group_id).attendance.on_altered()
        self.desk.answer(reply, Done())

    def reset(self, request: ResetGroupRequest, reply: Reply) -> None:
        """Move committed offsets of a topic, and tell whoever reads them."""
        self._seat(request.group_id).commits.reset(request, reply)

    def delete(self, request: DeleteGroupRequest, reply: Reply) -> None:
        """Forget a group."""
        group = self._group(request.group_id)
        refuse_members(request.group_id, group, "be deleted")
        self._forget(request.group_id)
        self.desk.answer(reply, Done())

    # -- events ----------------------------------------------------------------------------

    def on_topics_changed(self) -> None:
        """Topics were made, deleted, altered or have grown."""
        for seat in self._seats.values():
            seat.attendance.on_topics_changed()
            seat.deliveries.on_topics_changed()

    def drop(self, error: BrokerError) -> None:
        """Decide nothing more, and answer everybody who waits with `error`."""
        self.desk.is_dropped = True
        self.desk.parker.drop()
        if self._expiry is not None:
            self._expiry.cancel()
        seats, self._seats = self._seats, {}
        for seat in seats.values():
            seat.drop(error)

    def _on_settled(self, group_id: str) -> None:
        """A copy was stored, or its record is gone: the ledger may have room again."""
        seat = self._seats.get(group_id)
        if seat is not None:
            seat.deliveries.on_settled()

    def _on_trouble(self, group_id: str) -> None:
        """Dead letters cannot be written."""
        seat = self._seats.get(group_id)
        if seat is not None:
            seat.attendance.tell_health()

    def _on_unread(self, letter: Letter) -> None:
        """A record is not there to be copied: its log may have lost it."""
        seat = self._seats.get(letter.group_id)
        if seat is not None:
            seat.rewinds.catch_up([(letter.topic_uuid, letter.partition)])

    # -- groups ----------------------------------------------------------------------------

    def _make(self, request: GroupHeartbeatRequest) -> None:
        if len(self.desk.groups) >= MAX_GROUPS:
            raise LimitExceeded(
                f"{MAX_GROUPS} groups are kept here, which is the most",
                hint="delete those that are not used: ringlog group list, ringlog group delete",
            )
        settings = altered(Settings(), request.settings)
        self.desk.change(request.group_id, [GroupMade(settings)])

    def _check_letters(self, request: GroupHeartbeatRequest, group: Group | None) -> None:
        """Refuse a subscription whose dead letters could have no topic, before it begins.

        One to topics that the group knows goes on: `health` tells what came in the way since.
        """
        topics = set(request.topics or ())
        if group is None:
            settings = altered(Settings(), request.settings)
        elif topics <= set(group.topics.values()):
            return
        else:
            settings = group.settings
            if settings.dead_letter_topic not in {AUTO, OFF}:  # one name is for one topic
                topics |= group.membership.subscribed(but=request.member_id)
        self.desk.check_letters(request.group_id, settings.dead_letter_topic, topics)

    def _group(self, group_id: str) -> Group:
        group = self.desk.groups.get(group_id)
        if group is None:
            raise UnknownGroup(
                f"group {group_id!r} does not exist", hint="ringlog group list shows all"
            )
        return group

    def _member_seat(self, group_id: str, member_id: str) -> _Seat:
        if self.desk.groups.get(group_id) is None:
            raise UnknownMember(
                f"group {group_id!r} does not exist, and member {member_id} is not in it",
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
            # This broker leads no more, or the log is busy: whoever leads then looks again.
            _log.debug("groups are not expired now: %s", error)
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
