"""Example assignments. tests/property/test_assignors.py compares with brute force."""

import pytest

from ringlog.broker.groups.state import assignors
from ringlog.broker.groups.state.assignors import (
    PartitionKey,
    Target,
    TopicShape,
    roundrobin,
    sticky,
)

ORDERS, USERS = b"o" * 16, b"u" * 16
TOPICS = {"orders": TopicShape(ORDERS, 4), "users": TopicShape(USERS, 4)}
BOTH = ("orders", "users")


def of(target: Target, member_id: str) -> set[PartitionKey]:
    return {key for key, owner in target.items() if owner == member_id}


def test_initial_assignment_spreads_every_topic() -> None:
    target = sticky({"a": BOTH, "b": BOTH}, TOPICS, {})
    for member_id in "ab":
        assert sorted(uuid for uuid, _n in of(target, member_id)) == [ORDERS] * 2 + [USERS] * 2


def test_new_member_gets_a_share_of_every_topic_and_nothing_else_moves() -> None:
    before = sticky({"a": BOTH}, TOPICS, {})
    after = sticky({"a": BOTH, "b": BOTH}, TOPICS, before)
    assert sorted(uuid for uuid, _n in of(after, "b")) == [ORDERS] * 2 + [USERS] * 2
    third = sticky({"a": BOTH, "b": BOTH, "c": BOTH}, TOPICS, after)
    assert of(third, "a") <= of(after, "a")
    assert of(third, "b") <= of(after, "b")
    assert len(of(third, "c")) == 2


def test_members_that_join_one_by_one_each_get_a_partition_of_both_topics() -> None:
    target: Target = {}
    for count in range(1, 5):
        target = sticky(dict.fromkeys("abcd"[:count], BOTH), TOPICS, target)
    for member_id in "abcd":
        assert sorted(uuid for uuid, _n in of(target, member_id)) == [ORDERS, USERS]


def test_only_the_partitions_of_a_departed_member_move() -> None:
    members = dict.fromkeys("abcd", BOTH)
    before = sticky(members, TOPICS, {})
    del members["b"]
    after = sticky(members, TOPICS, before)
    assert all(after[key] == owner for key, owner in before.items() if owner != "b")
    assert max(len(of(after, member_id)) for member_id in members) == 3


def test_chain_of_moves_balances_members_with_no_common_topic() -> None:
    topics = {"x": TopicShape(b"x" * 16, 3), "y": TopicShape(b"y" * 16, 1)}
    subscriptions = {"a": ("x",), "b": ("x", "y"), "c": ("y",)}
    current = {**{(b"x" * 16, n): "a" for n in range(3)}, (b"y" * 16, 0): "b"}
    target = sticky(subscriptions, topics, current)
    assert [len(of(target, member_id)) for member_id in "abc"] == [2, 1, 1]
    assert of(target, "c") == {(b"y" * 16, 0)}


def test_overloaded_member_gives_up_the_topic_that_its_class_must_shed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(assignors, "MAX_EXACT_WORK", 0)
    topics = {"x": TopicShape(b"x" * 16, 3), "y": TopicShape(b"y" * 16, 1)}
    current = {(b"x" * 16, 1): "a", (b"x" * 16, 2): "a", (b"y" * 16, 0): "a"}
    target = sticky({"a": ("x", "y"), "b": ("y",), "c": ("x", "y")}, topics, current)
    assert [key for key, owner in current.items() if target[key] != owner] == [(b"y" * 16, 0)]


def test_small_group_is_balanced_per_member_to_minimize_moves() -> None:
    topics = {"x": TopicShape(b"x" * 16, 1), "y": TopicShape(b"y" * 16, 2)}
    subscriptions = {"a": ("x", "y"), "b": ("x", "y"), "c": ("x",), "d": ("y",)}
    current = {(b"x" * 16, 0): "b", (b"y" * 16, 0): "a", (b"y" * 16, 1): "a"}
    target = sticky(subscriptions, topics, current)
    assert sum(target[key] != owner for key, owner in current.items()) == 1


def test_round_robin_continues_its_rotation_across_topics() -> None:
    topics = {"orders": TopicShape(ORDERS, 3), "users": TopicShape(USERS, 3)}
    target = roundrobin({"b": BOTH, "a": BOTH}, topics, {})
    assert of(target, "a") == {(ORDERS, 0), (ORDERS, 2), (USERS, 1)}
    assert of(target, "b") == {(ORDERS, 1), (USERS, 0), (USERS, 2)}


def test_round_robin_skips_unsubscribed_members() -> None:
    target = roundrobin({"a": ("orders",), "b": BOTH}, TOPICS, {})
    assert {uuid for uuid, _n in of(target, "a")} == {ORDERS}
    assert len(of(target, "b")) == 6


def test_unsubscribed_and_missing_topics_are_not_assigned() -> None:
    for assignor in (sticky, roundrobin):
        target = assignor({"a": ("orders", "gone")}, TOPICS, {(USERS, 0): "a"})
        assert target.keys() == {(ORDERS, n) for n in range(4)}
        assert assignor({}, TOPICS, {}) == {}
        assert assignor({"a": ("gone",)}, TOPICS, {}) == {}
        assert assignor({"a": ()}, TOPICS, {}) == {}
