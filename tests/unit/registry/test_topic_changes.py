"""Tests for the return values of the shared topic-changing methods."""

import pytest

from ringlog.registry import model
from ringlog.registry.errors import TopicMissing, TopicTooLarge
from ringlog.registry.model import Assignment, RegistryState, TopicInfo, TopicState
from ringlog.registry.topic_changes import Change, TopicChanges

UUID = b"u" * 16
HERE = Assignment((7,))
ORDERS = TopicInfo("orders", UUID, TopicState.CREATING, {}, (HERE,), 1, b"request")


class InMemory(TopicChanges):
    """An in-memory registry that can simulate deleting `orders` right after a change."""

    def __init__(self) -> None:
        self.state = RegistryState()
        self.is_deleted_behind = False

    def view(self) -> RegistryState:
        return self.state

    def _change(self, change: Change) -> RegistryState:
        self.state = change(self.state)
        if self.is_deleted_behind:
            self.state = model.remove_topic(self.state, "orders", UUID, ())
        return self.state


def test_each_change_returns_the_updated_topic() -> None:
    registry = InMemory()
    assert registry.create_topic(ORDERS).state is TopicState.CREATING
    assert registry.set_online("orders", UUID).state is TopicState.ONLINE
    altered = registry.alter_topic("orders", UUID, {"retention.ms": "5"})
    assert altered.config == {"retention.ms": "5"}
    grown = registry.add_partitions("orders", UUID, [HERE], first=1)
    assert len(grown.partitions) == 2
    moved = registry.reassign("orders", UUID, {0: (HERE, Assignment((8,)))})
    assert [each.replicas for each in moved.partitions] == [(8,), (7,)]
    assert registry.mark_deleting("orders", UUID).state is TopicState.DELETING
    registry.remove_topic("orders", UUID, pending=[8])
    assert not registry.state.topics
    assert registry.state.deleted
    registry.confirm_deleted(UUID, [8])
    assert not registry.state.deleted


def test_topic_deleted_right_after_a_change_is_reported_missing() -> None:
    registry = InMemory()
    registry.create_topic(ORDERS)
    registry.is_deleted_behind = True
    with pytest.raises(TopicMissing, match="'orders' was deleted concurrently"):
        registry.set_online("orders", UUID)


def test_every_registry_refuses_a_topic_that_no_znode_could_hold() -> None:
    registry = InMemory()
    registry.create_topic(ORDERS)
    before = registry.state
    with pytest.raises(TopicTooLarge):
        registry.alter_topic("orders", UUID, {"note": "x" * 910_000})
    with pytest.raises(TopicTooLarge):
        registry.prepare_alteration("orders", {"note": "x" * 910_000})
    with pytest.raises(TopicTooLarge):
        registry.add_partitions("orders", UUID, [HERE] * 60_000, first=1)
    assert registry.state is before
