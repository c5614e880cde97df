"""JSON serializers, added partitions, and times given as datetimes or in seconds."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from ringlog.client import Admin, AsyncAdmin, BatchProducer, Consumer
from ringlog.client.errors import (
    BrokerError,
    DeserializationFailed,
    InvalidArgument,
    SerializationFailed,
    TopicExists,
)
from ringlog.client.network.routing import partition_watch
from tests.fixtures.clients import make_topic, read
from tests.fixtures.waiting import until

JSON_IN = {"key_deserializer": "json", "value_deserializer": "json"}


def test_json_round_trips_and_none_stays_a_tombstone(broker, clients):
    make_topic(broker.address, "t")
    sent = [(None, {"name": "Zoë"}), (7, None), ("k", [0, False, ""])]
    with clients.producer(broker.address, key_serializer="json", value_serializer="json") as out:
        for key, value in sent:
            out.send("t", value, key=key)
        for value in (object(), float("nan")):
            with pytest.raises(SerializationFailed):
                out.send("t", value)
    with Consumer(bootstrap_servers=broker.address) as raw:
        stored = list(raw.replay("t"))
    assert (stored[0].key, stored[1].key, stored[1].value) == (None, b"7", None)
    with clients.consumer(broker.address, "t", auto_offset_reset="earliest", **JSON_IN) as consumer:
        assert [(one.key, one.value) for one in read(consumer, 3)] == sent


def test_invalid_json_is_a_deserialization_error(broker):
    make_topic(broker.address, "t")
    with BatchProducer(broker.address) as producer:
        producer.send("t", b"")
    with (
        Consumer(bootstrap_servers=broker.address, **JSON_IN) as consumer,
        pytest.raises(DeserializationFailed, match="JSONDecodeError"),
    ):
        list(consumer.replay("t"))


def test_unknown_serializer_name_is_rejected():
    with pytest.raises(InvalidArgument, match=r"unknown value_serializer 'avro'.*json"):
        BatchProducer(value_serializer="avro")
    with pytest.raises(InvalidArgument, match=r"unknown key_deserializer 'avro'.*json"):
        Consumer(key_deserializer="avro")


def test_producer_uses_added_partitions_before_its_metadata_expires(broker, clients, monkeypatch):
    monkeypatch.setattr(partition_watch, "INTERVAL_MS", 20)
    monkeypatch.setattr(partition_watch, "MAX_TOPICS", 1)
    with (
        Admin(broker.address) as admin,
        clients.producer(broker.address, partitioner=lambda _key, count: count - 1) as producer,
    ):
        for name in "ab":
            admin.create_topic(name)
            producer.send(name, b"", key=b"k")
        producer.flush()
        admin.add_partitions("b", 3)

        def has_used_the_last_partition():
            producer.send("b", b"", key=b"k")
            producer.flush()
            return admin.describe_topic("b").partitions[2].high_watermark

        until(has_used_the_last_partition)


def test_replay_takes_datetimes(broker):
    make_topic(broker.address, "t")
    now = datetime.now(UTC).replace(microsecond=0)
    times = [now - timedelta(minutes=age) for age in (3, 2, 1)]
    with BatchProducer(broker.address) as producer:
        for moment in times:
            producer.send("t", b"", timestamp_ms=int(moment.timestamp()) * 1000)
    local = times[2].astimezone().replace(tzinfo=None)
    with Consumer(bootstrap_servers=broker.address) as consumer:
        assert [one.offset for one in consumer.replay("t", times[1], local)] == [1]


def test_timestamp_in_seconds_is_refused(broker, clients):
    make_topic(broker.address, "t")
    early = datetime(1972, 1, 1, tzinfo=UTC)
    with clients.producer(broker.address) as producer:
        with pytest.raises(InvalidArgument, match="multiply it by 1000"):
            producer.send("t", b"", timestamp_ms=1_700_000_000)
        sent = [producer.send("t", b"", timestamp_ms=time) for time in (0, 5, early)]
        assert [one.result().timestamp for one in sent] == [0, 5, early.timestamp() * 1000]


def test_exist_ok_returns_the_topic_as_it_is(broker):
    async def create_again():
        async with AsyncAdmin(broker.address) as admin:
            return await admin.create_topic("t", 10**6, exist_ok=True)  # above max_partitions

    with Admin(broker.address) as admin:
        first = admin.create_topic("t", 2, exist_ok=True)
        assert admin.create_topic("t", 5, exist_ok=True) == asyncio.run(create_again()) == first
        with pytest.raises(TopicExists):
            admin.create_topic("t")
        admin.create_topic("a.b")
        with pytest.raises(BrokerError, match=r"a\.b"):
            admin.create_topic("a_b", exist_ok=True)  # collides, but is another topic
