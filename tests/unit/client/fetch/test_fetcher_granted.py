"""Tests for partitions that a group coordinator assigns before a broker knows of them."""

from collections.abc import Callable

import pytest

from ringlog.client.errors import (
    BrokerError,
    PartitionDamaged,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.fetch.health import health_of
from ringlog.client.protocol.messages import (
    EARLIEST,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import UUID, FetchWorld, topic_metadata, with_topic

MISSING = MetadataResponse(
    "c", 0, [], [TopicMetadata("t", b"", [], UnknownTopic("does not exist").info())]
)
NEW = b"n" * 16


class OpenGate:
    """A gate that delivers every record."""

    stamp = 0

    def choose(self, records: list[Record]) -> tuple[int, list[Record]]:
        return len(records), records

    def mark_delivered(self, records: list[Record], failed: list[tuple[Record, str]], **_) -> None:
        pass

    def checkpoint(self) -> Callable[[], None]:
        return lambda: None

    def mark_failed(self, record: Record) -> None:
        pass


def granted(known: MetadataResponse) -> FetchWorld:
    """Assign partition 0 of a recreated topic while the client's metadata is still `known`."""
    world = FetchWorld()
    world.leader.append(0, 3)
    world.metadata.apply(known)
    state = world.fetcher.add(TopicPartition("t", 0), NEW)
    state.gate = OpenGate()
    state.start_at(0)
    return world


@pytest.mark.parametrize("known", [MISSING, with_topic(UUID), with_topic(NEW, partitions=0)])
def test_group_partition_waits_out_stale_metadata(known: MetadataResponse) -> None:
    world = granted(known)
    for _ in range(3):
        assert world.due_requests() == []
        assert world.fetcher.stale_topics == {"t"}
        world.metadata.apply(known)
    assert world.fetcher.take_error() is None
    world.metadata.apply(with_topic(NEW))
    assert world.only_request().body.partitions[0].topic_uuid == NEW
    world.partition_state().fetching = False
    world.exchange(1)
    assert world.offsets() == [0, 1, 2]


@pytest.mark.parametrize("error", [UnknownTopic("t"), StaleTopic("t"), UnknownPartition("t-0")])
@pytest.mark.parametrize("is_looking", [True, False])
def test_group_partition_is_retried_on_a_broker_that_does_not_know_it_yet(
    error: BrokerError, *, is_looking: bool
) -> None:
    world = granted(with_topic(NEW))
    if is_looking:
        world.partition_state().resolve(EARLIEST)
    world.refuse(world.only_request(), error)
    assert world.partition_state().current_error is error
    assert world.fetcher.stale_topics == {"t"}
    assert world.only_request().body.partitions[0].topic_uuid == NEW
    assert world.fetcher.take_error() is None


def test_seek_in_a_group_partition_keeps_the_topic_uuid() -> None:
    world = granted(with_topic(NEW))
    world.fetcher.seek(world.partition_state(), 1)
    world.metadata.apply(with_topic(b"x" * 16))
    assert world.due_requests() == []
    world.metadata.apply(with_topic(NEW))
    assert world.only_request().body.partitions[0].topic_uuid == NEW


@pytest.mark.parametrize("by_metadata", [True, False])
def test_damaged_group_partition_raises_once_and_is_retried_until_repaired(
    *, by_metadata: bool
) -> None:
    world = granted(with_topic(NEW))
    damage = PartitionDamaged("flipped")
    for _ in range(4):
        if by_metadata:
            topic = topic_metadata(1, uuid=NEW)
            topic.partitions[0] = PartitionMetadata(0, -1, 1, [0], damage.info())
            world.metadata.apply(MetadataResponse("c", 0, [], [topic]))
            assert world.due_requests() == []
            assert world.fetcher.stale_topics == {"t"}
        else:
            world.refuse(world.only_request(), damage)
    assert isinstance(world.fetcher.take_error(), PartitionDamaged)
    assert world.fetcher.take_error() is None
    health = health_of(world.fetcher.states.values(), None, 0)
    assert (health.state, health.why) == ("stuck", "t-0: flipped")
    world.metadata.apply(with_topic(NEW))
    world.exchange(1)
    assert world.offsets() == [0, 1, 2]
    assert health_of(world.fetcher.states.values(), None, 0).state == "ok"
