"""Group membership under joins, crashes, slow members, retries, lost responses and failovers."""

import random

from hypothesis import given
from hypothesis import strategies as st

from ringlog.broker.groups.reconciler import RETARGET_MS
from ringlog.broker.groups.state.assignors import PartitionKey, TopicShape
from ringlog.broker.groups.state.membership import FIRST_EPOCH
from ringlog.broker.groups.state.settings import Settings
from tests.property.group_members import Group, Member, Request, Response

NAMES = ("orders", "payments", "users")
STEPS = {
    "join": 10,
    "subscribe": 2,
    "leave": 1,
    "die": 1,
    "fall silent": 1,
    "topic": 1,
    "alter": 1,
    "snapshot": 1,
    "fail over": 1,
    "put out overdue": 1,
    "retarget": 16,
    "give back": 16,
    "say": 16,
    "talk": 24,
    "request": 12,
    "request again": 6,
    "request, answer lost": 6,
    "answer": 16,
}
"""The possible steps and their relative weights."""


class World:
    """A group, its members, and the messages in transit between them."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.equal = rng.random() < 0.5
        """True if all members subscribe to the same topics."""
        self.group = Group()
        self.members: dict[str, Member] = {}
        """Live members that believe they are in the group."""
        self.requests: list[Request] = []
        self.responses: list[tuple[Request, Response | None]] = []
        self.made = 0
        self.epochs: dict[str, int] = {}
        self.revocations = 0
        for name in NAMES:
            self.topic(name, 4)

    def step(self) -> None:
        """Take one random step and check the invariants."""
        (kind,) = self.rng.choices(list(STEPS), list(STEPS.values()))
        if kind == "join" and len(self.members) < 6:
            self.join()
        elif kind in {"leave", "die", "fall silent", "say", "talk", "give back", "subscribe"}:
            if self.members:
                self.act(kind, self.members[self.rng.choice(sorted(self.members))])
        elif kind.startswith("request"):
            if self.requests:
                self.deliver(kind, self.rng.randrange(len(self.requests)))
        elif kind == "answer":
            if self.responses:
                self.receive_response(*self.responses.pop(self.rng.randrange(len(self.responses))))
        else:
            self.coordinate(kind)
        self.check_holders()
        self.check_ownership()

    # -- Members ---------------------------------------------------------------------------

    def random_subscription(self) -> tuple[str, ...]:
        if self.equal:
            return NAMES[:2]
        return tuple(self.rng.sample(NAMES, self.rng.randint(1, 3)))

    def join(self) -> None:
        self.made += 1
        member_id = f"{self.made * 7919 % 1000:032x}"
        topics = self.random_subscription()
        self.group.join(member_id, topics)
        self.group.join(member_id, topics)
        self.members[member_id] = Member(member_id)

    def act(self, kind: str, member: Member) -> None:
        member_id = member.member_id
        if kind == "say":
            self.requests.append(member.request())
        elif kind == "talk":
            request = member.request()
            self.receive_response(request, self.group.heartbeat(request))
        elif kind == "give back":
            member.release()
        elif kind == "subscribe":
            if member_id in self.group.membership:
                self.group.change(
                    self.group.membership.subscribe(member_id, self.random_subscription())
                )
        elif kind == "leave":
            self.group.leave(member_id)
            del self.members[member_id]
        else:
            self.group.remove(member_id)
            if kind == "die":
                del self.members[member_id]

    # -- Network -----------------------------------------------------------------------------

    def deliver(self, kind: str, place: int) -> None:
        again = kind == "request again"
        request = self.requests[place] if again else self.requests.pop(place)
        answer = self.group.heartbeat(request)
        if kind != "request, answer lost":
            self.responses.append((request, answer))

    def receive_response(self, request: Request, answer: Response | None) -> None:
        member = self.members.get(request.member_id)
        if member is None:
            return
        if answer is None:
            del self.members[request.member_id]
        else:
            member.on_response(request, answer)

    # -- Coordinator -------------------------------------------------------------------------

    def coordinate(self, kind: str) -> None:
        if kind == "retarget":
            self.retarget()
        elif kind == "topic":
            self.topic(self.rng.choice(NAMES), self.rng.randint(0, 9))
        elif kind == "alter":
            self.group.settings = Settings(assignor=self.rng.choice(["sticky", "roundrobin"]))
            self.group.reconciler.note_change(self.group.now_ms)
        elif kind == "snapshot":
            self.group.take_snapshot()
        elif kind == "fail over":
            self.group.fail_over()
        elif kind == "put out overdue":
            self.remove_overdue()

    def topic(self, name: str, partitions: int) -> None:
        """Create or grow a topic, or delete it if `partitions` is 0."""
        shape = self.group.topics.get(name)
        if not partitions:
            self.group.topics.pop(name, None)
        elif shape is None:
            self.made += 1
            self.group.topics[name] = TopicShape(self.made.to_bytes(16, "big"), partitions)
        else:
            self.group.topics[name] = shape._replace(partitions=max(shape.partitions, partitions))
        self.group.reconciler.note_change(self.group.now_ms)

    def remove_overdue(self) -> None:
        self.group.now_ms += 400_000
        owing = {
            name: set(member.owned) - self.group.assigned(name)
            for name, member in self.group.membership.members.items()
        }
        late = self.group.remove_overdue()
        assert late == sorted(name for name, owed in owing.items() if owed & self.existing())

    def retarget(self) -> None:
        """Recompute the target assignment, and check that it revokes no more than necessary.

        With equal subscriptions and the sticky assignor, a member within its share loses nothing.
        """
        self.group.now_ms += RETARGET_MS
        promised = dict(self.group.membership.owners) | (self.group.reconciler._target or {})
        self.group.tick()
        members = self.group.membership.members
        wants = {member.topics for member in members.values()}
        if len(wants) != 1 or self.group.reconciler._settings.assignor != "sticky":
            return
        target = self.group.reconciler._target
        assert target is not None
        least = len(target) // len(members)
        for member_id, taken in self.group.revoked.items():
            had = [key for key in target if promised.get(key) == member_id]
            self.revocations += len(taken)
            assert len(had) > least or not taken & target.keys()

    # -- Invariants --------------------------------------------------------------------------

    def check_holders(self) -> None:
        """Assert that a member consumes only partitions that the coordinator says it owns."""
        existing = self.existing()
        for member_id, member in self.members.items():
            if member_id in self.group.membership:
                for key in member.holding & existing:
                    assert self.group.membership.owners.get(key) == member_id

    def existing(self) -> set[PartitionKey]:
        """Return the partitions of the topics that the coordinator currently knows."""
        shapes = self.group.reconciler._topics.values()
        return {(shape.topic_uuid, n) for shape in shapes for n in range(shape.partitions)}

    def check_ownership(self) -> None:
        """Assert that ownership is consistent, epochs only grow, and assignments are owned."""
        membership = self.group.membership
        pairs = [
            (key, member_id)
            for member_id, member in membership.members.items()
            for key in member.owned
        ]
        assert len(pairs) == len(membership.owners)
        assert dict(pairs) == membership.owners
        for member_id, member in membership.members.items():
            assert all(FIRST_EPOCH < epoch <= member.epoch for epoch in member.owned.values())
            assert self.group.assigned(member_id) <= member.owned.keys()
            assert member.epoch >= self.epochs.get(member_id, FIRST_EPOCH)
            self.epochs[member_id] = member.epoch

    def check_after_quiet(self) -> None:
        """Stop all faults, and assert that every partition ends up assigned and confirmed."""
        for member_id in list(self.group.membership.members):
            if member_id not in self.members:
                self.group.remove(member_id)
        self.group.now_ms += RETARGET_MS
        self.group.wake()
        for _round in range(4):
            for member in list(self.members.values()):
                self.act("talk", member)
                member.release()
        membership, reconciler = self.group.membership, self.group.reconciler
        wanted = {name for member in membership.members.values() for name in member.topics}
        shapes = [shape for name, shape in self.group.topics.items() if name in wanted]
        everything = {(shape.topic_uuid, n) for shape in shapes for n in range(shape.partitions)}
        assert membership.owners.keys() == everything
        assert reconciler.state == ("stable" if membership.members else "empty")
        assert self.members.keys() == membership.members.keys()
        for member_id, member in self.members.items():
            assert member.holding == membership.members[member_id].owned.keys()
            assert reconciler.is_confirmed(member_id)
            assert not reconciler.has_unsent_assignment(member_id)
        self.group.now_ms += 400_000
        assert reconciler.overdue(self.group.now_ms) == []
        self.group.tick()
        assert reconciler.next_deadline_ms() is None


@given(seed=st.integers(0, 2**64))
def test_ownership_is_exclusive_and_sticky_and_the_group_converges(seed: int) -> None:
    rng = random.Random(seed)
    world = World(rng)
    for _step in range(rng.randint(10, 250)):
        world.step()
    world.check_after_quiet()
