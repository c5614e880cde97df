"""Tests for adopting a standalone broker's topics, including repeated attempts."""

import msgspec
import pytest

from ringlog.registry.adoption import (
    check_adopted,
    check_broker_id,
    deleted_since,
    topics_to_publish,
)
from ringlog.registry.errors import RegistryRefused
from ringlog.registry.model import (
    Assignment,
    BrokerInfo,
    DeletedTopic,
    RegistryState,
    TopicInfo,
    TopicState,
)

ONLINE = TopicState.ONLINE
DIRECTORY = "0b5d"


def topic(
    name: str,
    *,
    partitions: int = 2,
    broker_id: int = 0,
    uuid: bytes = b"",
    state: TopicState = ONLINE,
) -> TopicInfo:
    return TopicInfo(
        name,
        uuid or name.encode().ljust(16, b"-"),
        state,
        {"retention.ms": "5"},
        (Assignment((broker_id,)),) * partitions,
        created_ms=77,
        request_id=b"r" * 16,
        version=9,
    )


def state(*topics: TopicInfo, deleted: tuple[TopicInfo, ...] = ()) -> RegistryState:
    gone = {row.topic_uuid.hex(): DeletedTopic(row, (1,)) for row in deleted}
    return RegistryState(12, {row.name: row for row in topics}, gone)


def published(kept: RegistryState, broker_id: int = 1) -> RegistryState:
    return state(*topics_to_publish(kept, state(), broker_id, DIRECTORY))


def test_adoption_changes_only_the_replicas_of_a_topic() -> None:
    kept = state(topic("b"), topic("a", partitions=1), topic("__internal"))
    found = topics_to_publish(kept, state(topic("other", broker_id=2)), 1, DIRECTORY)
    assert [row.name for row in found] == ["__internal", "a", "b"]
    for row in found:
        own = kept.topics[row.name]
        assert row.partitions == (Assignment((1,), directories=(DIRECTORY,)),) * len(own.partitions)
        assert msgspec.structs.replace(row, partitions=own.partitions) == own


def test_generations_are_kept() -> None:
    own = msgspec.structs.replace(topic("a"), partitions=(Assignment((0,), generation=3),))
    (found,) = topics_to_publish(state(own), state(), 1, DIRECTORY)
    assert found.partitions == (Assignment((1,), generation=3, directories=(DIRECTORY,)),)


def test_empty_directory_publishes_nothing() -> None:
    assert topics_to_publish(state(), state(topic("x", broker_id=2)), 1, DIRECTORY) == ()
    check_adopted(state(), state(), 1)


def test_topics_from_an_earlier_attempt_are_not_published_again() -> None:
    kept = state(topic("a"), topic("b"))
    there = state(published(kept).topics["a"])
    assert [row.name for row in topics_to_publish(kept, there, 1, DIRECTORY)] == ["b"]


def test_later_changes_in_the_cluster_are_preserved() -> None:
    kept = state(topic("a"), topic("gone"))
    first = published(kept)
    changed = msgspec.structs.replace(
        first.topics["a"],
        config={},
        partitions=(*first.topics["a"].partitions, Assignment((2, 3))),
    )
    there = state(changed, deleted=(first.topics["gone"],))
    assert topics_to_publish(kept, there, 1, DIRECTORY) == ()
    check_adopted(kept, there, 1)
    assert deleted_since(kept, there) == ["gone"]
    assert deleted_since(kept, first) == []


@pytest.mark.parametrize("unfinished", [TopicState.CREATING, TopicState.DELETING])
def test_topic_being_created_or_deleted_is_rejected(unfinished: TopicState) -> None:
    kept = state(topic("fine"), topic("half", state=unfinished))
    with pytest.raises(RegistryRefused, match="topic half was being created, extended") as caught:
        topics_to_publish(kept, state(), 1, DIRECTORY)
    assert "without --zookeeper" in caught.value.hint


def test_topic_with_a_partition_being_added_is_rejected() -> None:
    growing = msgspec.structs.replace(
        topic("grows"), partitions=(Assignment((0,)), Assignment((0,), creating=True))
    )
    with pytest.raises(RegistryRefused, match="topic grows was being"):
        topics_to_publish(state(growing), state(), 1, DIRECTORY)


@pytest.mark.parametrize(
    ("there", "text"),
    [
        ("a.b", "the cluster already has a topic with that name"),
        ("A_b", "already has the colliding topic A_b"),
    ],
)
def test_taken_name_is_rejected(there: str, text: str) -> None:
    kept = state(topic("a.b", uuid=b"1" * 16))
    with pytest.raises(RegistryRefused, match=text) as caught:
        topics_to_publish(kept, state(topic(there, broker_id=2, uuid=b"2" * 16)), 1, DIRECTORY)
    assert "ringlog topic delete" in caught.value.hint


@pytest.mark.parametrize("uuid", [b"", b"2" * 16])
def test_broker_id_assigned_to_missing_topics_is_rejected(uuid: bytes) -> None:
    """The id's old directory is gone, or this one lost the topic after an interrupted attempt."""
    kept = state(topic("own"))
    names = [topic(f"lost{number}", broker_id=1, uuid=uuid) for number in range(5)]
    with pytest.raises(
        RegistryRefused, match="expects broker 1 to hold topics lost0, lost1, lost2 and 2 more"
    ) as caught:
        topics_to_publish(kept, state(*names), 1, DIRECTORY)
    assert "--id N" in caught.value.hint
    topics_to_publish(kept, state(*names), 2, DIRECTORY)


def test_recreated_topic_with_the_same_name_counts_as_missing() -> None:
    with pytest.raises(RegistryRefused, match="expects broker 1 to hold topic own"):
        topics_to_publish(
            state(topic("own")), state(topic("own", broker_id=1, uuid=b"2" * 16)), 1, DIRECTORY
        )


def test_topic_still_being_created_does_not_count_as_missing() -> None:
    growing = msgspec.structs.replace(
        topic("grows", broker_id=2),
        partitions=(Assignment((2,)), Assignment((1,), creating=True)),
    )
    there = state(topic("new", broker_id=1, state=TopicState.CREATING), growing)
    assert [row.name for row in topics_to_publish(state(topic("a")), there, 1, DIRECTORY)] == ["a"]


def test_interrupted_adoption_must_finish_with_the_same_broker_id() -> None:
    kept = state(topic("a"))
    with pytest.raises(RegistryRefused, match="a-0 belongs to broker 1 in the cluster") as caught:
        topics_to_publish(kept, published(kept, 1), 2, DIRECTORY)
    assert "--id 1 --adopt" in caught.value.hint


def test_topic_extended_after_an_interrupted_adoption_is_rejected() -> None:
    with pytest.raises(RegistryRefused, match="has 2 partitions here and 1 in the cluster"):
        topics_to_publish(
            state(topic("a")), published(state(topic("a", partitions=1))), 1, DIRECTORY
        )


def test_final_check_requires_every_topic_with_its_uuid() -> None:
    kept = state(topic("a"), topic("b"))
    check_adopted(kept, published(kept), 1)
    with pytest.raises(RegistryRefused, match="is missing topic b") as caught:
        check_adopted(kept, published(state(topic("a"))), 1)
    assert "--adopt" in caught.value.hint
    other = state(published(kept).topics["a"], topic("b", broker_id=1, uuid=b"2" * 16))
    with pytest.raises(RegistryRefused, match="is missing topic b"):
        check_adopted(kept, other, 1)


def test_final_check_requires_every_partition() -> None:
    kept = state(topic("a"))
    right = published(kept).topics["a"]
    for wrong in ((Assignment((1,)), Assignment((2,))), (Assignment((1,)),)):
        with pytest.raises(RegistryRefused, match=r"a-1 belongs|1 in the cluster"):
            check_adopted(kept, state(msgspec.structs.replace(right, partitions=wrong)), 1)


def test_broker_id_in_use_is_rejected() -> None:
    me = BrokerInfo(1, "h:1", directory_id="mine")
    check_broker_id([BrokerInfo(2, "h:2", directory_id="x"), me], 1, "mine")
    for other in ("theirs", ""):
        with pytest.raises(
            RegistryRefused, match="broker 1 is already registered in the cluster at h:9"
        ):
            check_broker_id([BrokerInfo(1, "h:9", directory_id=other)], 1, "mine")
