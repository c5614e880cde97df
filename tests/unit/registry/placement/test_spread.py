"""Tests for bounded-load assignment with chains of moves."""

from ringlog.registry.placement.shares import members_of
from ringlog.registry.placement.spread import Followers, Leaders
from tests.unit.registry.placement_world import broker, brokers_in


def followers(
    racks: str, rows: list[list[int]], bound: int, load: dict[int, int] | None = None
) -> Followers:
    members = members_of(brokers_in(racks))
    return Followers(members, rows, load or {}, {one.broker_id: bound for one in members})


def test_first_broker_below_its_bound_is_chosen() -> None:
    rows = [[0]]
    followers("abcd", rows, 1, {0: 1, 3: 1}).add(0, [3, 0, 2, 1])
    assert rows == [[0, 2]]


def test_rack_that_already_has_a_replica_is_skipped() -> None:
    rows = [[0]]
    followers("aabb", rows, 9).add(0, [1, 3, 2])
    assert rows == [[0, 3]]


def test_with_fewer_racks_than_replicas_the_emptiest_rack_is_next() -> None:
    rows = [[0]]
    spread = followers("aaab", rows, 9)
    spread.add(0, [1, 2, 3])
    spread.add(0, [1, 2, 3])
    assert rows == [[0, 3, 1]]


def test_dead_broker_does_not_occupy_a_rack() -> None:
    rows = [[0, 77]]
    followers("aabb", rows, 9).add(0, [1, 2, 3])
    assert rows == [[0, 77, 2]]


def test_chain_of_moves_frees_a_slot_and_keeps_rack_spread() -> None:
    # Row 0 fills broker 2 but can move to broker 3 in another rack. Row 1 can only use broker 2.
    members = members_of([broker(0, "a"), broker(1, "b"), broker(2, "c"), broker(3, "b")])
    rows = [[0], [1]]
    spread = Followers(members, rows, {0: 1, 1: 1}, {0: 1, 1: 1, 2: 1, 3: 1})
    spread.add(0, [2, 3])
    spread.add(1, [2])
    assert rows == [[0, 3], [1, 2]]
    assert spread.load == {0: 1, 1: 1, 2: 1, 3: 1}


def test_bounds_are_raised_only_when_no_chain_exists() -> None:
    rows = [[0], [0], [0]]
    spread = followers("ab", rows, 1, {0: 1})
    for row in range(3):
        spread.add(row, [1])
    assert rows == [[0, 1]] * 3
    assert spread.load[1] == 3


def test_raised_bounds_are_still_enforced() -> None:
    rows = [[0] for _ in range(6)]
    spread = followers("abb", rows, 1, {0: 1})
    for row in range(6):
        spread.add(row, [1, 2])
    assert (spread.load[1], spread.load[2]) == (3, 3)


def test_a_replica_may_move_within_its_rack() -> None:
    members = members_of(brokers_in("aaa"))
    rows = [[0], [2]]
    spread = Followers(members, rows, {0: 1, 2: 1}, {0: 1, 1: 1, 2: 2})
    spread.add(0, [1, 2])
    spread.add(1, [0, 1])
    assert rows == [[0, 2], [2, 1]]


def test_leaders_are_reassigned_to_free_a_slot() -> None:
    leaders = Leaders([[0, 1], [0, 2]], {}, {0: 1, 1: 1, 2: 0})
    leaders.choose(0, [0, 1])
    leaders.choose(1, [0, 2])
    assert leaders.chosen == {0: 1, 1: 0}
    assert leaders.load == {0: 1, 1: 1, 2: 0}


def test_leader_is_chosen_even_if_all_brokers_are_over_their_bounds() -> None:
    leaders = Leaders([[0, 1]], {0: 4, 1: 4}, {0: 2, 1: 4})
    leaders.choose(0, [0, 1])
    assert leaders.chosen[0] in {0, 1}
