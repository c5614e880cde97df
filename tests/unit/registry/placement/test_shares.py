"""Tests for replica shares and bounds with weights and racks."""

from fractions import Fraction

import pytest

from ringlog.registry.placement.shares import leader_shares, load_bounds, members_of, replica_shares
from tests.unit.registry.placement_world import broker, brokers_in

HALF, THIRD = Fraction(1, 2), Fraction(1, 3)


@pytest.mark.parametrize(
    ("racks", "weights", "factor", "expected"),
    [
        ("abc", (), 1, [THIRD, THIRD, THIRD]),
        ("abc", (), 3, [1, 1, 1]),
        ("abcd", (1, 1, 1, 3), 1, [Fraction(1, 6), Fraction(1, 6), Fraction(1, 6), HALF]),
        # A broker has at most one replica whatever its weight, and the others share the rest.
        ("abc", (1, 1, 98), 2, [HALF, HALF, 1]),
        # A rack also has at most one replica, which its brokers share.
        ("aab", (1, 1, 1), 2, [HALF, HALF, 1]),
        ("aab", (1, 3, 1), 2, [Fraction(1, 4), Fraction(3, 4), 1]),
        # With too few racks, each gets one replica, and racks with a free broker share the third.
        ("aabb", (), 3, [Fraction(3, 4)] * 4),
        ("aaab", (), 3, [Fraction(2, 3)] * 3 + [1]),
        # The number of replicas is capped at the number of brokers.
        ("ab", (), 5, [1, 1]),
    ],
)
def test_shares_of_one_partition(
    racks: str, weights: tuple[int, ...], factor: int, expected: list[Fraction]
) -> None:
    members = members_of(brokers_in(racks, weights))
    assert list(replica_shares(members, factor).values()) == expected


def test_broker_without_a_rack_gets_its_own() -> None:
    members = members_of([broker(5), broker(2), broker(9, "a")])
    assert [member.broker_id for member in members] == [2, 5, 9]
    assert len({member.rack for member in members}) == 3


def test_leaders_are_shared_by_weight_alone() -> None:
    members = members_of(brokers_in("aab", (1, 1, 2)))
    assert list(leader_shares(members).values()) == [Fraction(1, 4), Fraction(1, 4), HALF]


@pytest.mark.parametrize(
    ("partitions", "replicas", "leaders"),
    [(1, 1, 1), (4, 3, 2), (16, 10, 5), (17, 11, 6), (400, 250, 125)],
)
def test_a_bound_is_five_quarters_of_the_share_rounded_up(
    partitions: int, replicas: int, leaders: int
) -> None:
    bounds = load_bounds(members_of(brokers_in("abcd")), ((2, partitions),))
    assert set(bounds.replicas.values()) == {replicas}
    assert set(bounds.leaders.values()) == {leaders}


def test_shares_add_up_across_replication_factors() -> None:
    bounds = load_bounds(members_of(brokers_in("abcd")), ((1, 8), (3, 8)))
    assert set(bounds.replicas.values()) == {10}  # 1.25 x (2 + 6)
    assert set(bounds.leaders.values()) == {5}


def test_duplicate_broker_id_fails_an_assertion() -> None:
    with pytest.raises(AssertionError, match="once"):
        members_of([broker(1), broker(1)])
