"""Replica placement on random clusters: rack spread, load limits, leaders and determinism."""

import itertools
import random
from collections.abc import Sequence

from hypothesis import assume, event, given
from hypothesis import strategies as st

from ringlog.registry.model import Assignment, BrokerInfo
from ringlog.registry.placement.assign import place
from ringlog.registry.placement.shares import leader_shares, load_bounds, members_of, replica_shares
from tests.unit.registry.placement_world import (
    best_rack_counts,
    broker,
    leader_bounds,
    leaders_of,
    load_of,
    rack_counts,
    slow_shares,
)

weights = st.one_of(st.just(1), st.integers(1, 5), st.integers(1, 20))


@st.composite
def clusters(draw: st.DrawFn, most: int = 9, racks: int = 5) -> list[BrokerInfo]:
    """Generate brokers with arbitrary ids, optional racks, and equal or random weights."""
    ids = draw(st.lists(st.integers(0, 10_000), min_size=1, max_size=most, unique=True))
    names = st.sampled_from(["", *"abcdefgh"[:racks]])
    heavy = draw(st.booleans())
    return [broker(one, draw(names), draw(weights) if heavy else 1) for one in ids]


def rack_total(brokers: Sequence[BrokerInfo]) -> int:
    return len({one.rack or f"only {one.broker_id}" for one in brokers})


@given(
    brokers=clusters(),
    factor=st.integers(1, 5),
    partitions=st.integers(1, 60),
    rng=st.randoms(use_true_random=False),
)
def test_new_topic_respects_racks_and_load_limits(
    brokers: list[BrokerInfo], factor: int, partitions: int, rng: random.Random
) -> None:
    assume(factor <= len(brokers))
    placed = place("topic", partitions, factor, brokers)
    rows = [assignment.replicas for assignment in placed]
    assert len(rows) == partitions
    ids = {one.broker_id for one in brokers}
    best = best_rack_counts(brokers, factor)
    for row in rows:
        assert len(set(row)) == factor
        assert set(row) <= ids
        assert rack_counts(brokers, row) == best
    load, leaders = load_of(rows), leaders_of(rows)
    most = load_bounds(members_of(brokers), ((factor, partitions),)).replicas
    for one, limit in leader_bounds(brokers, partitions).items():
        assert leaders[one] <= limit, f"leaders of broker {one}"
        assert load[one] <= most[one], f"replicas of broker {one}"
    event(f"enough racks: {factor <= rack_total(brokers)}")
    shuffled = list(brokers)
    rng.shuffle(shuffled)
    assert place("topic", partitions, factor, shuffled) == placed


@given(brokers=clusters(most=20, racks=8), factor=st.integers(1, 6))
def test_shares_follow_broker_weights(brokers: list[BrokerInfo], factor: int) -> None:
    members = members_of(brokers)
    shares = replica_shares(members, factor)
    assert sum(shares.values()) == min(factor, len(brokers))
    assert all(0 <= share <= 1 for share in shares.values())
    leaders = leader_shares(members)
    assert sum(leaders.values()) == 1
    assert all(leaders[one] <= shares[one] for one in shares)
    if factor <= rack_total(brokers):
        assert shares == slow_shares(brokers, factor)
    plain = {one: factor * leaders[one] for one in shares}
    by_rack: dict[str, list[int]] = {}
    for member in members:
        by_rack.setdefault(member.rack, []).append(member.broker_id)
    if all(sum(plain[one] for one in rack) <= 1 for rack in by_rack.values()):
        assert shares == plain, "where no rack is too heavy, a share is by weight alone"


@st.composite
def grown_topics(draw: st.DrawFn) -> tuple[list[BrokerInfo], int, list[Assignment], int]:
    """Generate brokers, a replication factor, existing partitions and a number to add.

    The existing partitions are placed arbitrarily, some on brokers that have left.
    """
    brokers = draw(clusters(most=4, racks=3))
    factor = draw(st.integers(1, min(3, len(brokers))))
    ids = [*(one.broker_id for one in brokers), 20_000, 20_001]
    row = st.permutations(ids).map(lambda order: Assignment(tuple(order[:factor])))
    return brokers, factor, draw(st.lists(row, max_size=5)), draw(st.integers(1, 3))


def keeps_bounds(
    brokers: Sequence[BrokerInfo], old: list[tuple[int, ...]], new: list[tuple[int, ...]]
) -> tuple[bool, bool]:
    """Return whether the brokers of the new partitions keep their (replica, leader) limits."""
    rows = [*old, *new]
    factor, partitions = len(new[0]), len(rows)
    most = load_bounds(members_of(brokers), ((factor, partitions),)).replicas
    leading = leader_bounds(brokers, partitions)
    load, leaders = load_of(rows), leaders_of(rows)
    added, led = load_of(new), leaders_of(new)
    return (
        all(load[one] <= most[one] for one in added),
        all(leaders[one] <= leading[one] for one in led),
    )


@given(grown_topics())
def test_added_partitions_respect_the_load_limits_if_possible(
    topic: tuple[list[BrokerInfo], int, list[Assignment], int],
) -> None:
    brokers, factor, existing, added = topic
    placed = [row.replicas for row in place("t", added, factor, brokers, existing)]
    best = best_rack_counts(brokers, factor)
    assert all(rack_counts(brokers, row) == best for row in placed)
    old = [row.replicas for row in existing]
    kept = keeps_bounds(brokers, old, placed)
    assert kept[1], "the bounds of leaders can always be kept"
    if not kept[0]:
        event("bounds of replicas passed")
        ids = [one.broker_id for one in brokers]
        sets = [r for r in itertools.combinations(ids, factor) if rack_counts(brokers, r) == best]
        choices = [
            [
                (row[0], *(one for one in found if one != row[0]))
                for found in sets
                if row[0] in found
            ]
            for row in placed
        ]
        for choice in itertools.product(*choices):
            assert not keeps_bounds(brokers, old, list(choice))[0], f"{choice} keeps them"
