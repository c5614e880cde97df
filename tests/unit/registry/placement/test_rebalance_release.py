"""Where the replicas of one broker go."""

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
    """One topic's rows after `leaver` gave everything."""
    layout = Layout(state_of(topic_of("t", rows)), brokers_in(racks))
    release_all(layout, without(layout.members, leaver), leaver)
    return [tuple(row) for row in layout.topics[0].rows]


def test_replicas_spread_over_those_that_remain() -> None:
    rows = left_by("abcd", [(0, 1), (1, 2), (2, 3), (3, 0)] * 3, 3)
    assert load_of(rows) == {0: 8, 1: 8, 2: 8}
    assert max(leaders_of(rows).values()) <= 5  # 1.25 x 4


def test_a_follower_is_followed_in_its_place() -> None:
    assert left_by("abcd", [(0, 1, 2)], 1) == [(0, 3, 2)]


def test_leadership_goes_to_whoever_leads_least_in_the_topic_then_overall() -> None:
    assert left_by("abcd", [(0, 1, 2), (1, 2, 3)], 0) == [(2, 1, 3), (1, 2, 3)]
    layout = Layout(
        state_of(topic_of("t", [(0, 1, 2)]), topic_of("u", [(1,), (2,)])), brokers_in("abcd")
    )
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].rows == [[3, 1, 2]]


def test_racks_come_before_load() -> None:
    rows = left_by("abbcc", [(0, 3), (1, 3), (2, 3)] * 4, 0)
    assert all((row[0] in {1, 2}) != (row[1] in {1, 2}) for row in rows)


def test_who_is_not_registered_gets_nothing() -> None:
    layout = Layout(state_of(topic_of("t", [(0, 9), (1, 0)])), [broker(n) for n in (0, 1, 2)])
    release_all(layout, without(layout.members, 0), 0)
    (first, second) = layout.topics[0].rows
    assert set(first) in ({1, 9}, {2, 9})
    assert first[0] != 9, "who is gone does not lead"
    assert second == [1, 2]


def test_down_to_its_share_and_no_further() -> None:
    layout = Layout(state_of(topic_of("t", [(0,)] * 6 + [(1,)] * 3)), brokers_in("ab", (2, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert layout.load == {0: 5, 1: 4}
    again = layout.topics[0].rows
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert layout.topics[0].rows == again


def test_a_limit_holds() -> None:
    layout = Layout(state_of(topic_of("t", [(0,)] * 6)), brokers_in("ab", (2, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 2)
    assert layout.load == {0: 4, 1: 2}


def test_a_replica_that_no_other_rack_could_take_stays() -> None:
    layout = Layout(state_of(topic_of("t", [(0, 1), (0, 2)] * 5)), brokers_in("abb", (9, 1, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert layout.load == {0: 10, 1: 5, 2: 5}


def test_what_racks_hold_back_is_not_made_up_for_elsewhere() -> None:
    # 0 is alone in rack a: no replica of t can go without loss. 7 is gone, and counts as a rack.
    rows: dict[str, Rows] = {"t": [(0, 1), (0, 2)] * 5, "u": [(0,)] * 8, "v": [(7,)]}
    layout = Layout(
        state_of(*(topic_of(name, its) for name, its in rows.items())),
        brokers_in("abb", (9, 1, 1)),
    )
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert [topic.load.get(0, 0) for topic in layout.topics] == [10, 2, 0]


def test_overall_counts_where_a_topic_does_not_tell() -> None:
    layout = Layout(
        state_of(topic_of("t", [(0,)]), topic_of("u", [(1,), (2,), (1,)])), brokers_in("abc")
    )
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].rows == [[2]]


def test_a_broker_that_is_gone_takes_nothing_though_it_holds_least() -> None:
    layout = Layout(
        state_of(topic_of("t", [(0,), (1,), (1,)]), topic_of("u", [(7,)])), brokers_in("ab")
    )
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].rows == [[1], [1], [1]]


def test_leaderships_go_down_to_their_share_with_the_replicas() -> None:
    rows = [(0, 1)] * 6 + [(2, 0)] * 6
    layout = Layout(state_of(topic_of("t", rows)), brokers_in("abc", (3, 1, 1)))
    release_some(layout, with_weight(layout.members, 0, 1), 0, 100)
    assert (layout.load[0], layout.leaders[0]) == (8, 4)


def test_within_a_heavy_rack_the_share_is_that_of_the_rack() -> None:
    # By weight alone 0 would keep 95 of 100; but its rack holds 100 in all, and 1 weighs the same.
    rows = [(0, 2)] * 60 + [(1, 2)] * 40
    layout = Layout(state_of(topic_of("t", rows)), brokers_in("aab", (20, 10, 1)))
    release_some(layout, with_weight(layout.members, 0, 10), 0, 100)
    assert layout.load == {0: 50, 1: 50, 2: 100}


def test_what_a_topic_holds_counts_before_what_all_hold() -> None:
    rows = [(0,)] * 2 + [(1,)] * 3 + [(2,)]
    layout = Layout(state_of(topic_of("t", rows), topic_of("u", [(2,)] * 9)), brokers_in("abc"))
    release_all(layout, without(layout.members, 0), 0)
    assert layout.topics[0].load == {0: 0, 1: 3, 2: 3}
