"""Tests for grouping batches into produce requests."""

import pytest

from ringlog.client.network.requests import Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.sending.effects import Produce
from ringlog.client.producer.sending.requests import REQUEST_BATCHES, BrokerChannel
from ringlog.client.protocol.messages import MetadataResponse, ProduceResponse, TopicMetadata

KIB = 1 << 10


def batch_of(size_bytes: int, *, topic: str = "t", deadline_ms: int = 10_000) -> Batch:
    batch = Batch(topic, 0, 1, 0)
    batch.payload = bytes(size_bytes)
    batch.deadline_ms = deadline_ms
    return batch


def requests_of(*batches: Batch) -> list[Produce]:
    metadata = MetadataCache()
    metadata.apply(MetadataResponse("c", 1, [], [TopicMetadata("t", b"u" * 16, [])]))
    channel = BrokerChannel(3, ProducerConfig(), metadata, 1_000)
    for batch in batches:
        channel.add(batch)
    return channel.requests(100, None)


def test_request_lists_its_batches_in_order() -> None:
    first, second = batch_of(1), batch_of(2, topic="gone")
    (one,) = requests_of(first, second)
    assert (one.broker_id, one.batches, one.timeout_ms) == (3, [first, second], 1_000)
    assert (one.body.acks, one.body.timeout_ms) == (-1, 1_000)
    assert [(row.topic, row.topic_uuid) for row in one.body.partitions] == [
        ("t", b"u" * 16),
        ("gone", b""),
    ]


def test_request_size_is_limited_except_for_a_single_large_batch() -> None:
    batches = [batch_of(100 * KIB) for _ in range(5)]
    batches.insert(3, batch_of(300 * KIB))
    groups = [one.batches for one in requests_of(*batches)]
    assert [len(group) for group in groups] == [2, 1, 1, 2]
    assert [batch for group in groups for batch in group] == batches


def test_number_of_batches_per_request_is_limited() -> None:
    sizes = [len(one.batches) for one in requests_of(*[batch_of(1)] * (REQUEST_BATCHES + 1))]
    assert sizes == [REQUEST_BATCHES, 1]


def test_request_times_out_by_its_earliest_batch_deadline() -> None:
    (one,) = requests_of(batch_of(1), batch_of(1, deadline_ms=400), batch_of(1))
    assert one.timeout_ms == one.body.timeout_ms == 300
    (late,) = requests_of(batch_of(1, deadline_ms=50))
    assert late.timeout_ms == 1


@pytest.mark.parametrize("is_overloaded", [False, True])
def test_an_overloaded_broker_gets_one_small_request_at_a_time(is_overloaded) -> None:
    channel = BrokerChannel(3, ProducerConfig(), MetadataCache(), 1_000)
    channel.add(batch_of(100))
    (first,) = channel.requests(0, None)
    channel.on_completed(first, Response(ProduceResponse([], is_overloaded=is_overloaded)), 1)
    assert channel.has_capacity
    channel.add(batch_of(100))
    channel.requests(1, None)
    assert channel.has_capacity is not is_overloaded
