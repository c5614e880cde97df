"""A mutable copy of the replica assignments, used to compute a reassignment plan.

A *row* is the list of one partition's broker ids, with the preferred leader first. The per-broker
replica and leader counts are updated whenever a row changes. Topics that are being deleted are left
out.

A broker that holds replicas but is not registered counts as a member with weight 1 and an unknown
rack and host. It never receives replicas.
"""

from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction

from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.placement.assign import loads, sizes
from ringlog.registry.placement.shares import (
    Bounds,
    Crowding,
    Member,
    leader_shares,
    load_bounds,
    members_of,
    on_host_of,
    placeholder_rack,
    shared_hosts,
    topic_share,
)
from ringlog.registry.plan import Move

Members = tuple[Member, ...]


class TopicLayout:
    """The replica lists of one topic's partitions, with per-broker counts."""

    __slots__ = ("leaders", "load", "replicas", "rows", "sizes", "topic")

    def __init__(self, topic: TopicInfo) -> None:
        self.topic = topic
        self.rows = [list(partition.replicas) for partition in topic.partitions]
        self.load, self.leaders = loads(self.rows)
        self.sizes = sizes(len(row) for row in self.rows)
        self.replicas = sum(len(row) for row in self.rows)

    def bounds(self, members: Members) -> Bounds:
        """Return each member's maximum number of replicas and leaders of this topic."""
        return load_bounds(members, self.sizes)

    def share(self, members: Members, broker_id: int) -> Fraction:
        """Return a broker's share of the topic's replicas, allowing for weights and racks."""
        return topic_share(members, self.sizes, broker_id)

    def plain_share(self, members: Members, broker_id: int) -> Fraction:
        """Return a broker's share of the topic's replicas by weight alone, ignoring racks."""
        return self.replicas * leader_shares(members)[broker_id]

    def leader_share(self, members: Members, broker_id: int) -> Fraction:
        """Return a broker's share of the topic's preferred leaders by weight."""
        return len(self.rows) * leader_shares(members)[broker_id]

    def moves(self) -> Iterable[Move]:
        """Yield a move for each partition whose replicas differ from the stored assignment."""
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
    """The layouts of all topics, sorted by name. `load` and `leaders` count across topics."""

    def __init__(
        self,
        state: RegistryState,
        brokers: Sequence[BrokerInfo],
        racks: Mapping[int, str] | None = None,
    ) -> None:
        """`racks` has those that are known of brokers which are not registered."""
        self.topics = [
            TopicLayout(topic)
            for _, topic in sorted(state.topics.items())
            if topic.state is not TopicState.DELETING
        ]
        self.load, self.leaders = loads(row for topic in self.topics for row in topic.rows)
        self.replicas = sum(topic.replicas for topic in self.topics)
        self.registered: Members = members_of(brokers)
        known = {member.broker_id for member in self.registered}
        absent = (
            Member(other, (racks or {}).get(other) or placeholder_rack(other), 1)
            for other in self.load
            if other not in known
        )
        self.members: Members = tuple(sorted((*self.registered, *absent)))
        self._racks = {member.broker_id: member.rack for member in self.members}
        self._hosts = shared_hosts(self.members)

    def rack(self, broker_id: int) -> str:
        """Return the rack of a member."""
        return self._racks[broker_id]

    def in_rack_of(self, row: Sequence[int], broker_id: int, *, without: int) -> int:
        """Count the brokers in `row`, excluding `without`, that are in the rack of `broker_id`."""
        rack = self._racks[broker_id]
        return sum(self._racks[other] == rack for other in row if other != without)

    def crowding(self, row: Sequence[int], broker_id: int, *, without: int) -> Crowding:
        """Like `in_rack_of`, for both the rack and the host."""
        in_rack = self.in_rack_of(row, broker_id, without=without)
        return Crowding(in_rack, on_host_of(self._hosts, row, broker_id, without))

    def set_row(self, topic: TopicLayout, number: int, after: Sequence[int]) -> None:
        """Replace one partition's replica list and update the counts."""
        before = topic.rows[number]
        for load in (self.load, topic.load):
            _count(load, before, -1)
            _count(load, after, 1)
        for leaders in (self.leaders, topic.leaders):
            _count(leaders, before[:1], -1)
            _count(leaders, after[:1], 1)
        topic.rows[number] = list(after)

    def moves(self) -> tuple[Move, ...]:
        """Return a move for each changed partition, ordered by topic and partition."""
        return tuple(move for topic in self.topics for move in topic.moves())


def without(members: Members, broker_id: int) -> Members:
    """Return `members` without the given broker."""
    return tuple(member for member in members if member.broker_id != broker_id)


def with_weight(members: Members, broker_id: int, weight: int) -> Members:
    """Return `members` with the given broker's weight replaced."""
    return tuple(
        member._replace(weight=weight) if member.broker_id == broker_id else member
        for member in members
    )


def load_keys(
    members: Members, topic_load: Mapping[int, int], total_load: Mapping[int, int]
) -> dict[int, tuple[float, float, int]]:
    """Return a sort key for each broker that puts the least loaded first.

    Brokers are ordered by load per unit of weight within the topic, then overall, then by id.
    """
    return {
        member.broker_id: (
            topic_load.get(member.broker_id, 0) / member.weight,
            total_load.get(member.broker_id, 0) / member.weight,
            member.broker_id,
        )
        for member in members
    }


def _count(counts: dict[int, int], brokers: Iterable[int], step: int) -> None:
    for broker in brokers:
        counts[broker] = counts.get(broker, 0) + step
