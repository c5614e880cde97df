"""Tests for the planner's working copy of the replica assignments."""

from ringlog.registry.model import TopicState
from ringlog.registry.placement.layout import Layout, load_keys, with_weight, without
from ringlog.registry.placement.shares import Member
from tests.unit.registry.placement_world import broker, brokers_in, state_of, topic_of

STATE = state_of(topic_of("b", [(0, 1), (1, 2)]), topic_of("a", [(2,)]))


def test_counts_are_updated_when_a_row_changes() -> None:
    layout = Layout(STATE, brokers_in("abcd"))
    first, second = layout.topics
    assert [first.topic.name, second.topic.name] == ["a", "b"]
    assert (layout.load, layout.leaders) == ({2: 2, 0: 1, 1: 2}, {2: 1, 0: 1, 1: 1})
    layout.set_row(second, 1, [3, 1])
    assert layout.load == {2: 1, 0: 1, 1: 2, 3: 1}
    assert layout.leaders == {2: 1, 0: 1, 1: 0, 3: 1}
    assert (second.load[2], second.leaders[1], second.leaders[3]) == (0, 0, 1)
    assert (layout.replicas, second.replicas) == (5, 4)


def test_only_changed_rows_become_moves_and_record_their_origin() -> None:
    layout = Layout(STATE, brokers_in("abcd"))
    assert layout.moves() == ()
    layout.set_row(layout.topics[1], 1, [1, 3])
    (move,) = layout.moves()
    assert (move.topic, move.partition, move.generation) == ("b", 1, 3)
    assert (move.before, move.after) == ((1, 2), (1, 3))
    assert move.topic_uuid == STATE.topics["b"].topic_uuid


def test_topics_that_are_being_deleted_are_left_out() -> None:
    state = state_of(topic_of("a", [(0,)], TopicState.DELETING), topic_of("b", [(1,)]))
    layout = Layout(state, brokers_in("ab"))
    assert [topic.topic.name for topic in layout.topics] == ["b"]
    assert (layout.load, layout.replicas) == ({1: 1}, 1)


def test_unregistered_broker_with_replicas_is_a_member() -> None:
    layout = Layout(STATE, [broker(0, "a", 5), broker(9, "b")])
    assert [(one.broker_id, one.weight) for one in layout.members] == [
        (0, 5),
        (1, 1),
        (2, 1),
        (9, 1),
    ]
    assert [one.broker_id for one in layout.registered] == [0, 9]
    assert len({layout.rack(one.broker_id) for one in layout.members}) == 4


def test_rack_count_excludes_the_given_broker() -> None:
    layout = Layout(state_of(topic_of("t", [(0, 1, 2)])), brokers_in("aaba"))
    assert layout.in_rack_of([0, 1, 2], 3, without=0) == 1
    assert layout.in_rack_of([0, 1, 2], 3, without=2) == 2


def test_members_can_be_reweighted_or_removed() -> None:
    members = (Member(0, "a", 1), Member(1, "b", 2))
    assert without(members, 0) == (Member(1, "b", 2),)
    assert with_weight(members, 1, 7) == (Member(0, "a", 1), Member(1, "b", 7))


def test_brokers_sort_by_topic_load_then_total_load_then_id() -> None:
    members = (Member(0, "a", 1), Member(1, "b", 2), Member(2, "c", 1), Member(3, "d", 1))
    keys = load_keys(members, {0: 2, 1: 2, 2: 1, 3: 1}, {1: 10, 2: 4, 3: 5})
    assert sorted(keys, key=keys.__getitem__) == [2, 1, 3, 0]
