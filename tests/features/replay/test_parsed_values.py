"""A replay that parses JSON itself returns what one with the application's own function returns."""

import asyncio
import json

import pytest

from ringlog.client import (
    AsyncConsumer,
    BatchProducer,
    ClientClosed,
    Consumer,
    DeserializationFailed,
)
from tests.fixtures.clients import make_topic

COUNT = 700
BAD_OFFSET = 333


@pytest.fixture(params=[10, 300], ids=["small batches", "large batches"])
def address(broker, request):
    make_topic(broker.address, "t", partitions=3)
    unusual = {(0, 70): None, (2, 130): b"Infinity", (1, BAD_OFFSET): b"{"}
    with BatchProducer(broker.address, batch_size=request.param) as producer:
        for partition in range(3):
            for offset in range(COUNT):
                value = unusual.get((partition, offset), b"[%d]" % offset)
                producer.send("t", value, partition=partition)
    return broker.address


def by_partition(records):
    return sorted(records, key=lambda record: record.partition)


def test_skipping_a_bad_value_loses_and_repeats_no_other_record(address):
    options = {"bootstrap_servers": address, "deserialization_errors": "skip"}
    bounds = {"start": {1: 5}, "end": {2: 201}}

    async def with_asyncio():
        async with AsyncConsumer(value_deserializer="json", **options) as consumer:
            return [record async for record in consumer.replay("t", **bounds)]

    with Consumer(value_deserializer=lambda data: data and json.loads(data), **options) as consumer:
        expected = by_partition(consumer.replay("t", **bounds))
    assert len(expected) == COUNT + (COUNT - 5 - 1) + 201
    with Consumer(value_deserializer="json", **options) as consumer:
        assert by_partition(consumer.replay("t", **bounds)) == expected
    assert by_partition(asyncio.run(with_asyncio())) == expected


def test_the_hint_at_a_bad_value_resumes_after_the_records_returned(address):
    start = {0: 0, 1: 0, 2: 0}
    records = []
    with Consumer(bootstrap_servers=address, value_deserializer="json") as consumer:
        with pytest.raises(DeserializationFailed) as caught:
            records.extend(consumer.replay("t"))
        assert len(list(consumer.replay("t", end={1: BAD_OFFSET}))) == 2 * COUNT + BAD_OFFSET
    for record in records:
        assert record.offset == start[record.partition]
        start[record.partition] += 1
    assert start[1] == BAD_OFFSET
    assert f"start={start | {1: BAD_OFFSET + 1}}" in caught.value.hint


def test_close_ends_a_replay_that_has_fetched_everything(address):
    with Consumer(bootstrap_servers=address) as consumer:
        records = consumer.replay("t")
        next(records)
    late = []
    with pytest.raises(ClientClosed):
        late.extend(records)
    assert len(late) <= 500
