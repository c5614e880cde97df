"""The stored assignments as a working copy that a plan is made on.

Owns rows and counts, and what changed. Must not know why a replica moves.

Invariants:
    LY1 Counts are those of the rows at any time.
    LY2 Topics that are being deleted are left out.
    LY3 A broker that is not registered but holds replicas is a member as well: weight 1, its rack
        unknown. It is given nothing.
"""

from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction

from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.assign import loads, sizes
from ringlog.registry.placement.shares import (
    Bounds,
    Member,
    leader_shares,
    load_bounds,
    lone_rack,
    members_of,
    topic_share,
)
from ringlog.registry.plan import Move

Members = tuple[Member, ...]


class TopicLayout:
    """The rows of one topic: the brokers of each partition, the first the preferred leader."""

    __slots__ = ("leaders", "load", "replicas", "rows", "sizes", "topic")

    def __init__(self, topic: TopicInfo) -> None:
        self.topic = topic
        self.rows = [list(partition.replicas) for partition in topic.partitions]
        self.load, self.leaders = loads(self.rows)
        self.sizes = sizes(len(row) for row in self.rows)
        self.replicas = sum(len(row) for row in self.rows)

    def bounds(self, members: Members) -> Bounds:
        """The most that each member may hold of this topic."""
        return load_bounds(members, self.sizes)

    def share(self, members: Members, broker_id: int) -> Fraction:
        """What the racks allow a member to hold, in proportion to its weight."""
        return topic_share(members, self.sizes, broker_id)

    def plain_share(self, members: Members, broker_id: int) -> Fraction:
        """Replicas x weight / all weights."""
        return self.replicas * leader_shares(members)[broker_id]

    def leader_share(self, members: Members, broker_id: int) -> Fraction:
        """Partitions x weight / all weights."""
        return len(self.rows) * leader_shares(members)[broker_id]

    def moves(self) -> Iterable[Move]:
        """The rows that are not as they are stored."""
        for number, (row, stored) in enumerate(zip(self.rows, self.topic.partitions, strict=True)):
            after = tuple(row)
            if after != stored.replicas:
                yield Move(
                    topic=self.topic.name,
                    topic_uuid=self.topic.topic_uuid,
                    partition=number,
                    before=stored.replicas,
                    after=after,
                    generation=stored.generation,
                )


class Layout:
    """All topics. `topics` are by name; `load` and `leaders` count over all of them (LY1)."""

    def __init__(self, state: RegistryState, brokers: Sequence[BrokerInfo]) -> None:
        self.topics = [
            TopicLayout(topic)
            for _, topic in sorted(state.topics.items())
            if topic.state is not TopicState.DELETING
        ]
        self.load, self.leaders = loads(row for topic in self.topics for row in topic.rows)
        self.replicas = sum(topic.replicas for topic in self.topics)
        self.registered: Members = members_of(brokers)
        known = {member.broker_id for member in self.registered}
        absent = (Member(other, lone_rack(other), 1) for other in self.load if other not in known)
        self.members: Members = tuple(sorted((*self.registered, *absent)))
        self._racks = {member.broker_id: member.rack for member in self.members}

    def rack(self, broker_id: int) -> str:
        """The rack of a member."""
        return self._racks[broker_id]

    def in_rack_of(self, row: Sequence[int], broker_id: int, *, without: int) -> int:
        """How many of `row` but `without` are in the rack of `broker_id`."""
        rack = self._racks[broker_id]
        return sum(self._racks[other] == rack for other in row if other != without)

    def set_row(self, topic: TopicLayout, number: int, after: Sequence[int]) -> None:
        """Replace one row; the counts follow (LY1)."""
        before = topic.rows[number]
        for load in (self.load, topic.load):
            _count(load, before, -1)
            _count(load, after, 1)
        for leaders in (self.leaders, topic.leaders):
            _count(leaders, before[:1], -1)
            _count(leaders, after[:1], 1)
        topic.rows[number] = list(after)

    def moves(self) -> tuple[Move, ...]:
        """All rows that changed, by topic and partition."""
        return tuple(move for topic in self.topics for move in topic.moves())


def without(members: Members, broker_id: int) -> Members:
    """All members but one."""
    return tuple(member for member in members if member.broker_id != broker_id)


def with_weight(members: Members, broker_id: int, weight: int) -> Members:
    """The members, one of them with another weight."""
    return tuple(
        member._replace(weight=weight) if member.broker_id == broker_id else member
        for member in members
    )


def fullness(
    members: Members, near: Mapping[int, int], far: Mapping[int, int]
) -> dict[int, tuple[float, float, int]]:
    """A key by broker that sorts the least loaded first: in its topic, then overall, then by id."""
    return {
        member.broker_id: (
            near.get(member.broker_id, 0) / member.weight,
            far.get(member.broker_id, 0) / member.weight,
            member.broker_id,
        )
        for member in members
    }


def _count(counts: dict[int, int], brokers: Iterable[int], step: int) -> None:
    for broker in brokers:
        counts[broker] = counts.get(broker, 0) + step
