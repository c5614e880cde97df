"""A model of a consumer group: a coordinator around the real membership code, and members.

Members follow the contract of `client.protocol.groups`. They keep the partitions assigned to them,
and first stop and later release the others. Requests may be repeated or delayed, and responses may
be lost. A removed member learns of its removal only from a response.
"""

from collections.abc import Iterator, Sequence

import msgspec

from ringlog.broker.groups.reconciler import Reconciler
from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.commands import (
    LEFT,
    REVOCATION_OVERDUE,
    SESSION_ENDED,
    MembershipCommand,
    decode_commands,
    encode_commands,
)
from ringlog.broker.groups.state.membership import Membership
from ringlog.broker.groups.state.settings import Settings
from ringlog.client.errors import UnknownMember


def membership_commands(value: bytes) -> Iterator[MembershipCommand]:
    for command in decode_commands(value):
        assert isinstance(command, MembershipCommand)
        yield command


class Request(msgspec.Struct, frozen=True):
    member_id: str
    epoch: int
    owned: frozenset[PartitionKey]
    number: int


class Response(msgspec.Struct, frozen=True):
    epoch: int
    assignment: frozenset[PartitionKey] | None


class Member:
    """The client side of the membership protocol."""

    def __init__(self, member_id: str) -> None:
        self.member_id = member_id
        self.epoch = 1
        self.holding: set[PartitionKey] = set()
        """Partitions that the member consumes, or has stopped but not yet released."""
        self.revoking: set[PartitionKey] = set()
        self.made = 0
        self.answered: set[int] = set()

    def request(self) -> Request:
        """Return the next heartbeat. Responses to earlier heartbeats are ignored from now on."""
        self.made += 1
        return Request(self.member_id, self.epoch, frozenset(self.holding), self.made)

    def on_response(self, request: Request, answer: Response) -> None:
        if request.number != self.made or request.number in self.answered:
            return
        self.answered.add(request.number)
        self.epoch = answer.epoch
        if answer.assignment is not None:
            self.revoking = self.holding - answer.assignment
            self.holding |= answer.assignment

    def release(self) -> None:
        self.holding -= self.revoking
        self.revoking = set()


class Group:
    """The coordinator side of the protocol, with a replica that only replays the log."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.topics: dict[str, TopicShape] = {}
        self.settings = Settings()
        self.log: list[bytes] = []
        self.image = encode_commands([])
        self.image_at = 0
        self.membership = Membership()
        self.replica = Membership()
        self.reconciler = Reconciler(self.membership)
        self.revoked: dict[str, set[PartitionKey]] = {}
        self.wake()

    def run(self, commands: Sequence[MembershipCommand]) -> None:
        if not commands:
            return
        value = encode_commands(commands)
        self.log.append(value)
        for command in commands:
            self.membership.apply(command)
        for command in membership_commands(value):
            self.replica.apply(command)
        assert list(self.replica.snapshot()) == list(self.membership.snapshot())

    def wake(self) -> None:
        """Mark the group as changed, and run all work that is due."""
        self.reconciler.note_change(self.now_ms)
        self.tick()

    def tick(self) -> None:
        before = {name: self.assigned(name) for name in self.membership.members}
        self.reconciler.on_deadline(self.topics, self.settings, self.now_ms)
        self.revoked = {
            name: taken for name in before if (taken := before[name] - self.assigned(name))
        }
        self.run(self.reconciler.reconcile())
        assert self.reconciler.reconcile() == []

    def assigned(self, member_id: str) -> set[PartitionKey]:
        grants = self.reconciler.assignment(member_id)
        return {(grant.topic_uuid, grant.partition) for grant in grants or ()}

    def change(self, commands: list[MembershipCommand]) -> None:
        self.run(commands)
        self.reconciler.note_change(self.now_ms)
        self.run(self.reconciler.reconcile())

    def join(self, member_id: str, topics: tuple[str, ...]) -> None:
        self.change(self.membership.join(member_id, "client", topics, exclusive=False))

    def remove(self, member_id: str, reason: int = SESSION_ENDED) -> None:
        self.change(self.membership.leave(member_id, reason))

    def leave(self, member_id: str) -> None:
        self.remove(member_id, LEFT)

    def remove_overdue(self) -> list[str]:
        late = self.reconciler.overdue(self.now_ms)
        for member_id in late:
            self.remove(member_id, REVOCATION_OVERDUE)
        return late

    def heartbeat(self, request: Request) -> Response | None:
        """Handle a heartbeat and return the response, or None if the member is unknown."""
        try:
            self.membership.check(request.member_id, request.epoch)
        except UnknownMember:
            return None
        self.run(self.membership.release_missing(request.member_id, request.epoch, request.owned))
        self.run(self.reconciler.reconcile())
        self.reconciler.note_heartbeat(request.member_id, request.epoch, request.owned)
        news = self.reconciler.has_unsent_assignment(request.member_id)
        if news or not self.reconciler.is_confirmed(request.member_id):
            grants = self.reconciler.assignment(request.member_id)
            if grants is not None:
                self.reconciler.note_sent(request.member_id)
                keys = frozenset((grant.topic_uuid, grant.partition) for grant in grants)
                return Response(self.membership.members[request.member_id].epoch, keys)
        return Response(self.membership.members[request.member_id].epoch, None)

    def take_snapshot(self) -> None:
        self.image = encode_commands(list(self.membership.snapshot()))
        self.image_at = len(self.log)

    def fail_over(self) -> None:
        """Simulate a new coordinator, which replays the log and has no in-memory state."""
        expected = list(self.membership.snapshot())
        self.membership = Membership()
        for value in [self.image, *self.log[self.image_at :]]:
            for command in membership_commands(value):
                self.membership.apply(command)
        assert list(self.membership.snapshot()) == expected
        self.reconciler = Reconciler(self.membership)
        self.wake()
