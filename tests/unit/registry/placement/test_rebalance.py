"""Tests for moving replicas to a broker."""

from ringlog.registry.placement.layout import Layout
from ringlog.registry.placement.rebalance import attract
from tests.unit.registry.placement_world import Rows, brokers_in, leaders_of, load_of, state_of
from tests.unit.registry.placement_world import topic_of as topic


def drawn(racks: str, rows: Rows, broker_id: int, limit: int = 1000) -> list[tuple[int, ...]]:
    """Return one topic's replica lists after moving replicas to `broker_id`."""
    layout = Layout(state_of(topic("t", rows)), brokers_in(racks))
    attract(layout, layout.members, broker_id, limit)
    return [tuple(row) for row in layout.topics[0].rows]


def drawn_of_many(racks: str, rows: dict[str, Rows], broker_id: int) -> Layout:
    """Return the layout of several topics after moving replicas to `broker_id`."""
    layout = Layout(state_of(*(topic(name, its) for name, its in rows.items())), brokers_in(racks))
    attract(layout, layout.members, broker_id, 1000)
    return layout


def test_broker_gets_its_share_of_replicas_and_leaders() -> None:
    rows = drawn("abcd", [(0, 1), (1, 2), (2, 0)] * 8, 3)
    assert load_of(rows) == {0: 12, 1: 12, 2: 12, 3: 12}
    assert leaders_of(rows) == {0: 6, 1: 6, 2: 6, 3: 6}


def test_move_limit_is_respected() -> None:
    assert load_of(drawn("abcd", [(0, 1), (1, 2), (2, 0)] * 8, 3, limit=5))[3] == 5


def test_existing_replicas_count_towards_the_share() -> None:
    rows = [(0, 1), (1, 2), (2, 0)] * 8
    once = drawn("abcd", rows, 3)
    assert drawn("abcd", once, 3) == once


def test_replicas_come_from_the_most_loaded_broker() -> None:
    rows = drawn("abc", [(0,)] * 8 + [(1,)] * 4, 2)
    assert load_of(rows) == {0: 4, 1: 4, 2: 4}


def test_total_load_breaks_ties_within_a_topic() -> None:
    rows: dict[str, Rows] = {
        "a": [(0, 1)],
        "b": [(0, 1)],
        **{f"c{number}": [(1,)] for number in range(5)},
    }
    layout = drawn_of_many("abc", rows, 2)
    assert layout.load == {0: 2, 1: 4, 2: 3}


def test_rack_spread_never_gets_worse() -> None:
    rows = drawn("aabbb", [(0, 2), (1, 3)] * 10, 4)
    assert load_of(rows)[0] == load_of(rows)[1] == 10
    assert load_of(rows)[4] > 0


def test_moves_that_improve_rack_spread_come_first() -> None:
    # Rack a has both replicas of the last partitions, and the new broker is in rack c.
    rows = drawn("aabc", [(2, 0), (2, 1)] * 4 + [(0, 1), (1, 0)] * 2, 3)
    moved = {number for number, row in enumerate(rows) if 3 in row}
    assert len(moved) == 6
    assert set(range(8, 12)) <= moved


def test_leader_bound_holds_even_if_only_leaders_can_move() -> None:
    # Only broker 0 shares its rack. Its share is 3 of 16 replicas and 1.6 of 8 leaders (bound 2).
    rows = drawn("abbba", [(0, 1 + number % 3) for number in range(8)], 4)
    assert load_of(rows)[4] == leaders_of(rows)[4] == 2


def test_topic_does_not_exceed_its_replica_bound_to_compensate_for_others() -> None:
    stuck = [(0, 1 + number % 3) for number in range(8)]  # only 2 can move; the share is 3.2
    rows: dict[str, Rows] = {"a": stuck, "b": stuck, "c": stuck, "z": [(1, 0)] * 8}
    layout = drawn_of_many("abbba", rows, 4)
    assert [one.load[4] for one in layout.topics] == [
        2,
        2,
        2,
        5,
    ]  # 1.25 x its rack-aware share of 4


def test_topic_does_not_exceed_its_leader_bound_to_compensate_for_others() -> None:
    full = [(0, 3), (1, 3), (0, 3), (1, 3), (0, 1), (1, 2), (0, 2), (2, 1)]
    rows: dict[str, Rows] = {**dict.fromkeys("abcd", full), "z": [(0, 1), (1, 2), (2, 0)] * 14}
    *_, last = drawn_of_many("abcd", rows, 3).topics
    assert last.load[3] == 21
    assert last.leaders[3] == 14  # 1.25 x 10.5, rounded up


def test_single_partition_topics_add_up_to_the_leader_share() -> None:
    layout = drawn_of_many("abcd", {f"t{number}": [(0, 1)] for number in range(12)}, 3)
    assert (layout.load[3], layout.leaders[3]) == (6, 3)


def test_sole_replica_stays_when_the_share_is_one_half() -> None:
    assert drawn("ab", [(0,)], 1) == [(0,)]
