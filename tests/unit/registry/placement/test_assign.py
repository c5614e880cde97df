"""Tests for assigning new partitions: ring order, racks, load bounds and errors."""

import pytest

from ringlog.registry.errors import BadPartitionCount, BadReplicationFactor
from ringlog.registry.model import Assignment, BrokerInfo
from ringlog.registry.placement.assign import place, with_directories
from ringlog.registry.placement.ring import broker_ring
from tests.unit.registry.placement_world import broker, brokers_in, leaders_of, load_of


def test_single_partition_uses_the_first_brokers_clockwise() -> None:
    ring = broker_ring(tuple((number, 1) for number in range(6)))
    for name in ("a", "b", "orders", "x.y_z"):
        (placed,) = place(name, 1, 3, [broker(number) for number in range(6)])
        assert list(placed.replicas) == list(ring.walk(f"{name}-0"))[:3]
        assert (placed.generation, placed.creating) == (0, False)


def test_racks_that_already_have_a_replica_are_skipped() -> None:
    ring = broker_ring(tuple((number, 1) for number in range(6)))
    for name in map(str, range(40)):
        (placed,) = place(name, 1, 2, brokers_in("aaabbb"))
        leader, *others = ring.walk(f"{name}-0")
        other = next(one for one in others if (one < 3) != (leader < 3))
        assert placed.replicas == (leader, other)


def test_bounds_hold_for_replicas_and_leaders() -> None:
    rows = [placed.replicas for placed in place("t", 60, 3, brokers_in("aabbcc"))]
    assert max(load_of(rows).values()) <= 38  # 1.25 x 30, rounded up
    assert max(leaders_of(rows).values()) <= 13  # 1.25 x 10, rounded up


def test_assignment_respects_weights() -> None:
    rows = [one.replicas for one in place("t", 90, 1, brokers_in("abc", (1, 1, 7)))]
    assert load_of(rows)[2] > 60
    assert max(load_of(rows)[0], load_of(rows)[1]) <= 13


def test_assignment_is_independent_of_broker_order() -> None:
    brokers = brokers_in("aabbccd", (1, 2, 3))
    assert place("t", 50, 3, brokers) == place("t", 50, 3, brokers[::-1])


def test_added_partitions_go_to_less_loaded_brokers() -> None:
    existing = [Assignment((0, 1))] * 10
    rows = [one.replicas for one in place("t", 10, 2, brokers_in("abcd"), existing)]
    # With 20 partitions and 40 replicas the bound is 13. Brokers 0 and 1 already have 10 each.
    assert load_of(rows)[0] <= 3
    assert load_of(rows)[1] <= 3
    assert leaders_of(rows)[0] == 0  # it already leads 10, more than 1.25 x 5


def test_broker_at_its_replica_bound_is_not_chosen_as_leader() -> None:
    existing = [Assignment((0, 1))] * 10
    rows = [one.replicas for one in place("t", 4, 2, brokers_in("abcd"), existing)]
    # Broker 1 has 10 of 28 replicas, over its bound of 9, but could lead 5 of the 14 partitions.
    assert load_of(rows)[1] == 0


def test_added_partitions_continue_the_numbering() -> None:
    brokers = [broker(number) for number in range(5)]
    ring = broker_ring(tuple((number, 1) for number in range(5)))
    (added,) = place("t", 1, 1, brokers, [Assignment((9,))] * 3)
    assert added.replicas[0] == ring.owner("t-3")


def test_rack_rule_takes_priority_over_load_bounds() -> None:
    # Rack b's only broker is already overloaded, but every partition needs a replica there.
    existing = [Assignment((2,))] * 30
    rows = [one.replicas for one in place("t", 4, 2, brokers_in("aab"), existing)]
    assert all(2 in row for row in rows)
    assert leaders_of(rows)[2] == 0


@pytest.mark.parametrize(
    ("partitions", "factor", "error", "says"),
    [
        (0, 1, BadPartitionCount, "0 partitions"),
        (1, 0, BadReplicationFactor, "0 replicas"),
        (1, 4, BadReplicationFactor, "topic 't' needs 4 brokers, .* registered brokers is 3"),
    ],
)
def test_invalid_partition_count_or_replication_factor_is_rejected(
    partitions: int, factor: int, error: type[Exception], says: str
) -> None:
    with pytest.raises(error, match=says):
        place("t", partitions, factor, brokers_in("abc"))


def test_directories_are_in_replica_order() -> None:
    brokers = [BrokerInfo(number, "h:1", directory_id=f"d{number}") for number in (1, 2, 3)]
    rows = [Assignment((3, 1), 7, creating=True), Assignment((2,))]
    assert with_directories(rows, brokers) == (
        Assignment((3, 1), 7, creating=True, directories=("d3", "d1")),
        Assignment((2,), directories=("d2",)),
    )


@pytest.mark.parametrize(("first", "second"), [("same", "same"), ("", "d2"), ("d1", "")])
def test_replicas_without_distinct_directories_are_rejected(first: str, second: str) -> None:
    brokers = [BrokerInfo(n, "h:1", directory_id=d) for n, d in ((1, first), (2, second))]
    with pytest.raises(BadReplicationFactor, match="its own data directory") as caught:
        with_directories([Assignment((1,)), Assignment((1, 2))], brokers)
    assert "--data-dir" in caught.value.hint


def test_sole_replica_may_have_an_unknown_directory() -> None:
    brokers = [BrokerInfo(1, "h:1")]
    rows = [Assignment((1,)), Assignment((2,))]
    assert with_directories(rows, brokers) == tuple(rows)


@pytest.mark.parametrize("racks", ["abc", "aabbc"])
def test_leaders_differ_by_at_most_one_also_after_adding_partitions(racks):
    for partitions in range(1, 30):
        first = place(f"t{partitions}", partitions, 3, brokers_in(racks))
        added = place(f"t{partitions}", 4, 3, brokers_in(racks), first)
        for rows in (first, first + added):
            leaders = leaders_of([row.replicas for row in rows])
            counts = [leaders[number] for number in range(len(racks))]
            assert max(counts) - min(counts) <= 1
