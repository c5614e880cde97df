"""Tests for moving replicas off a broker."""

from ringlog.registry.placement.layout import Layout, with_weight, without
from ringlog.registry.placement.rebalance import release_all, release_some
from tests.unit.registry.placement_world import (
    Rows,
    broker,
    brokers_in,
    leaders_of,
    load_of,
    state_of,
    topic_of,
)


def left_by(racks: str, rows: Rows, leaver: int) -> list[tuple[int, ...]]:
    """Return one topic's replica lists after moving all replicas off `leaver`."""
    layout = Layout(state_of(topic_of("t", rows)), brokers_in(racks))
    release_all(layout, without(layout.members, leaver), leaver)
    return [tuple(row) for row in layout.topics[0].rows]


def test_replicas_are_spread_over_the_remaining_brokers() -> None:
    rows = left_by("abcd", [(0, 1), (1, 2), (2, 3), (3, 0)] * 3, 3)
    assert load_of(rows) == {0: 8, 1: 8, 2: 8}
    assert max(leaders_of(rows).values()) <= 5  # 1.25 x 4


def test_new_follower_takes_the_old_followers_position() -> None:
    assert left_by("abcd", [(0, 1, 2)], 1) == [(0, 3, 2)]


def test_leadership_goes_to_the_broker_with_fewest_leaders_in_topic_then_overall() -> None:
    assert left_by("abcd", [(0, 1, 2), (1, 2, 3)], 0) == [(2, 1, 3), (1, 2, 3)]
    layout = Layout(
        state_of(topic_of("t", [(0, 1, 2)]), topic_of("u", [(1,), (2,)])), brokers_in("abcd")
    )
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].rows == [[3, 1, 2]]


def test_rack_spread_takes_priority_over_load() -> None:
    rows = left_by("abbcc", [(0, 3), (1, 3), (2, 3)] * 4, 0)
    assert all((row[0] in {1, 2}) != (row[1] in {1, 2}) for row in rows)


def test_unregistered_broker_receives_no_replicas() -> None:
    layout = Layout(state_of(topic_of("t", [(0, 9), (1, 0)])), [broker(n) for n in (0, 1, 2)])
    release_all(layout, without(layout.members, 0), 0)
    (first, second) = layout.topics[0].rows
    assert set(first) in ({1, 9}, {2, 9})
    assert first[0] != 9, "a dead broker must not lead"
    assert second == [1, 2]


def test_broker_is_reduced_to_its_share_and_no_further() -> None:
    layout = Layout(state_of(topic_of("t", [(0,)] * 6 + [(1,)] * 3)), brokers_in("ab", (2, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert layout.load == {0: 5, 1: 4}
    again = layout.topics[0].rows
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert layout.topics[0].rows == again


def test_move_limit_is_respected() -> None:
    layout = Layout(state_of(topic_of("t", [(0,)] * 6)), brokers_in("ab", (2, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 2)
    assert layout.load == {0: 4, 1: 2}


def test_replica_stays_if_moving_it_would_worsen_rack_spread() -> None:
    layout = Layout(state_of(topic_of("t", [(0, 1), (0, 2)] * 5)), brokers_in("abb", (9, 1, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert layout.load == {0: 10, 1: 5, 2: 5}


def test_other_topics_do_not_compensate_for_replicas_pinned_by_racks() -> None:
    # Broker 0 is alone in rack a, so its replicas of t are pinned. Dead broker 7 counts as a rack.
    rows: dict[str, Rows] = {"t": [(0, 1), (0, 2)] * 5, "u": [(0,)] * 8, "v": [(7,)]}
    layout = Layout(
        state_of(*(topic_of(name, its) for name, its in rows.items())),
        brokers_in("abb", (9, 1, 1)),
    )
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert [topic.load.get(0, 0) for topic in layout.topics] == [10, 2, 0]


def test_total_load_breaks_ties_within_a_topic() -> None:
    layout = Layout(
        state_of(topic_of("t", [(0,)]), topic_of("u", [(1,), (2,), (1,)])), brokers_in("abc")
    )
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].rows == [[2]]


def test_dead_broker_receives_nothing_even_if_least_loaded() -> None:
    layout = Layout(
        state_of(topic_of("t", [(0,), (1,), (1,)]), topic_of("u", [(7,)])), brokers_in("ab")
    )
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].rows == [[1], [1], [1]]


def test_leaderships_are_reduced_to_their_share_along_with_replicas() -> None:
    rows = [(0, 1)] * 6 + [(2, 0)] * 6
    layout = Layout(state_of(topic_of("t", rows)), brokers_in("abc", (3, 1, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert (layout.load[0], layout.leaders[0]) == (8, 4)


def test_share_in_a_heavy_rack_is_limited_by_the_racks_share() -> None:
    # By weight, broker 0 would keep 95 of 100, but it splits its rack's 100 equally with broker 1.
    rows = [(0, 2)] * 60 + [(1, 2)] * 40
    layout = Layout(state_of(topic_of("t", rows)), brokers_in("aab", (20, 10, 1)))
    release_some(layout, with_weight(layout.members, 0, 10), 0, 100)
    assert layout.load == {0: 50, 1: 50, 2: 100}


def test_topic_load_takes_priority_over_total_load() -> None:
    rows = [(0,)] * 2 + [(1,)] * 3 + [(2,)]
    layout = Layout(state_of(topic_of("t", rows), topic_of("u", [(2,)] * 9)), brokers_in("abc"))
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].load == {0: 0, 1: 3, 2: 3}
