"""Test data builders and brute-force reference calculations for placement tests."""

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from math import ceil

import msgspec

from ringlog.registry.model import Assignment, BrokerInfo, RegistryState, TopicInfo, TopicState
from ringlog.registry.plan import Plan

Rows = Sequence[Sequence[int]]


def broker(broker_id: int, rack: str = "", weight: int = 1) -> BrokerInfo:
    return BrokerInfo(broker_id, f"host{broker_id}:5555", rack=rack, weight=weight)


def brokers_in(racks: str, weights: Sequence[int] = ()) -> list[BrokerInfo]:
    """Return one broker per letter, in the rack of that name. `aabb` is two racks of two."""
    given = itertools.chain(weights, itertools.repeat(1))
    return [broker(number, rack, next(given)) for number, rack in enumerate(racks)]


def topic_of(name: str, rows: Rows, state: TopicState = TopicState.ONLINE) -> TopicInfo:
    return TopicInfo(
        name=name,
        topic_uuid=name.encode().ljust(16, b"."),
        state=state,
        config={},
        partitions=tuple(Assignment(tuple(row), generation=3) for row in rows),
        created_ms=1,
    )


def state_of(*topics: TopicInfo) -> RegistryState:
    return RegistryState(version=7, topics={topic.name: topic for topic in topics})


def rows_of(state: RegistryState) -> dict[str, list[tuple[int, ...]]]:
    return {
        name: [partition.replicas for partition in topic.partitions]
        for name, topic in state.topics.items()
    }


def applied(plan: Plan, state: RegistryState) -> RegistryState:
    """Return the registry state after all of the plan's moves have completed."""
    topics = dict(state.topics)
    for move in plan.moves:
        topic = topics[move.topic]
        partitions = list(topic.partitions)
        assert partitions[move.partition].replicas == move.before
        assert partitions[move.partition].generation == move.generation
        partitions[move.partition] = Assignment(move.after, move.generation + 1)
        topics[move.topic] = msgspec.structs.replace(topic, partitions=tuple(partitions))
    return msgspec.structs.replace(state, version=state.version + 1, topics=topics)


def moved(plan: Plan) -> list[tuple[str, int, int, int]]:
    """Return (topic, partition, source, destination) for each replica that the plan moves."""
    found = []
    for move in plan.moves:
        (gone, come) = (set(move.before) - set(move.after), set(move.after) - set(move.before))
        assert len(gone) == len(come) <= 1, "a plan moves at most one replica of a partition"
        found += [(move.topic, move.partition, gone.pop(), come.pop()) for _ in tuple(gone)]
    return found


def load_of(rows: Iterable[Sequence[int]]) -> Counter[int]:
    return Counter(itertools.chain.from_iterable(rows))


def leaders_of(rows: Iterable[Sequence[int]]) -> Counter[int]:
    return Counter(row[0] for row in rows)


def rack_of(brokers: Iterable[BrokerInfo], broker_id: int) -> str:
    """Return a broker's rack, or a unique placeholder if its rack is unknown."""
    known = {one.broker_id: one.rack for one in brokers}
    return known.get(broker_id) or f"only {broker_id}"


def rack_counts(brokers: Sequence[BrokerInfo], row: Sequence[int]) -> list[int]:
    """Return the number of the row's replicas in each rack, largest first."""
    return sorted(Counter(rack_of(brokers, one) for one in row).values(), reverse=True)


def best_rack_counts(brokers: Sequence[BrokerInfo], factor: int) -> list[int]:
    """Return the most even rack counts possible, found by brute force."""
    ids = [one.broker_id for one in brokers]
    return min(rack_counts(brokers, row) for row in itertools.combinations(ids, factor))


def slow_shares(brokers: Sequence[BrokerInfo], factor: int) -> Mapping[int, Fraction]:
    """Compute one partition's replica shares by repeatedly capping racks that exceed one.

    `factor` must not exceed the number of racks, so that each rack has at most one replica.
    """
    racks: dict[str, list[BrokerInfo]] = {}
    for one in brokers:
        racks.setdefault(rack_of(brokers, one.broker_id), []).append(one)
    assert factor <= len(racks)
    weight = {rack: sum(one.weight for one in members) for rack, members in racks.items()}
    full: set[str] = set()
    while True:
        free = sum(weight[rack] for rack in racks if rack not in full)
        left = factor - len(full)
        over = {r for r in racks if r not in full and Fraction(weight[r] * left, free) > 1}
        if not over:
            break
        full |= over
    return {
        one.broker_id: (1 if rack in full else Fraction(weight[rack] * left, free))
        * Fraction(one.weight, weight[rack])
        for rack, members in racks.items()
        for one in members
    }


def bound(share: Fraction) -> int:
    return ceil(share * 5 / 4)


def leader_bounds(brokers: Sequence[BrokerInfo], partitions: int) -> dict[int, int]:
    total = sum(one.weight for one in brokers)
    return {one.broker_id: bound(Fraction(partitions * one.weight, total)) for one in brokers}
