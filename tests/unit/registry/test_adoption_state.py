"""Tests for adding adopted topics to a cluster's registry state."""

import msgspec
import pytest

from ringlog.registry.adoption import adopt_topic, check_adoptable
from ringlog.registry.errors import BadTopicName, RegistryRefused
from ringlog.registry.model import (
    Assignment,
    BrokerInfo,
    DeletedTopic,
    RegistryState,
    TopicInfo,
    TopicState,
)

FOUR = BrokerInfo(4, "b4:5", directory_id="d4")


def topic(name: str, number: int) -> TopicInfo:
    partitions = (Assignment((0,), 3, creating=True), Assignment((0,)))
    return TopicInfo(name, bytes([number]) * 16, TopicState.CREATING, {"a": "b"}, partitions, 5)


def test_adopted_topic_is_online_and_assigned_to_its_broker() -> None:
    state = adopt_topic(RegistryState(7), topic("a", 1), FOUR)
    assert state.version == 8
    adopted = state.topics["a"]
    assert adopted.state is TopicState.ONLINE
    rows = (Assignment((4,), 3, directories=("d4",)), Assignment((4,), directories=("d4",)))
    assert adopted.partitions == rows
    assert adopted.topic_uuid == b"\x01" * 16
    assert adopted.config == {"a": "b"}
    assert adopted.created_ms == 5
    assert adopted.version == 8


def test_repeated_adoption_changes_nothing() -> None:
    state = adopt_topic(RegistryState(), topic("a", 1), FOUR)
    altered = msgspec.structs.replace(state.topics["a"], config={})
    state = RegistryState(9, {"a": altered})
    assert adopt_topic(state, topic("a", 1), FOUR) is state
    gone = RegistryState(9, {}, {(b"\x01" * 16).hex(): DeletedTopic(altered, (4,))})
    assert adopt_topic(gone, topic("a", 1), FOUR) is gone


@pytest.mark.parametrize("name", ["a.b", "a_b", "A.B"])
def test_taken_or_colliding_name_is_rejected(name: str) -> None:
    state = adopt_topic(RegistryState(), topic("a.b", 1), FOUR)
    with pytest.raises(RegistryRefused, match="nothing was published"):
        adopt_topic(state, topic(name, 2), FOUR)
    with pytest.raises(RegistryRefused):
        check_adoptable(state, [topic("other", 3), topic(name, 2)])


def test_adopted_topics_that_collide_with_each_other_are_rejected() -> None:
    with pytest.raises(RegistryRefused):
        check_adoptable(RegistryState(), [topic("a", 1), topic("A", 2)])


def test_invalid_name_is_rejected() -> None:
    with pytest.raises(BadTopicName):
        check_adoptable(RegistryState(), [topic("..", 1)])
