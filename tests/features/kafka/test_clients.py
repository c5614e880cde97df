"""Unchanged Kafka clients produce, consume and administer topics, next to native clients."""

import asyncio
import contextlib
import os
import time

import aiokafka
import confluent_kafka as ck
import pytest
from confluent_kafka import admin as cka

from ringlog.client import Admin, BatchProducer, Consumer, TopicPartition
from tests.features.kafka.clients import (
    VALUES,
    consume,
    consumer_of,
    error_of,
    kafka,
    produce,
    result,
)
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def admin(broker):
    with cka.AdminClient({"bootstrap.servers": broker.kafka}) as client:
        yield client


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "zstd"])
def test_librdkafka_round_trip(broker, compression):
    settings = {"compression.type": compression, "batch.num.messages": 20}
    rows = [{"value": value, "partition": 0} for value in VALUES]
    assert produce(broker.kafka, rows, **settings) == list(range(len(VALUES)))
    assert [message.value() for message in consume(broker.kafka, len(VALUES))] == VALUES


def test_records_cross_between_the_protocols(broker):
    large = os.urandom(800_000)
    produce(broker.kafka, [{"key": b"k", "value": large, "headers": [("h", b"1")], "partition": 0}])
    with BatchProducer(broker.address) as producer:
        producer.send("t", b"native", key=b"n", headers=[("h", b"2")], partition=0)
    expected = [(b"k", large, [("h", b"1")]), (b"n", b"native", [("h", b"2")])]
    assert [(m.key(), m.value(), m.headers()) for m in consume(broker.kafka, 2)] == expected
    with Consumer(bootstrap_servers=broker.address) as consumer:
        consumer.assign([TopicPartition("t", 0)])
        consumer.seek_to_beginning()
        records = []
        until(lambda: records.extend(consumer.poll(0.1)) or len(records) == 2)
    assert [(r.key, r.value, list(r.headers)) for r in records] == expected


def test_offsets_by_time_and_deleted_records(broker, admin):
    first_ms = int(time.time() * 1000) - 100_000
    rows = [{"value": b"v", "partition": 0, "timestamp": first_ms + 1000 * n} for n in range(20)]
    produce(broker.kafka, rows)
    assert result(admin.delete_records([ck.TopicPartition("t", 0, 5)])).low_watermark == 5
    with consumer_of(broker.kafka) as consumer:
        for after_ms, offset in ((7000, 7), (7001, 8), (50_000, ck.OFFSET_END)):
            asked = [ck.TopicPartition("t", 0, first_ms + after_ms)]
            assert consumer.offsets_for_times(asked, WAIT_TIMEOUT_S)[0].offset == offset
        assert consumer.get_watermark_offsets(ck.TopicPartition("t", 0), WAIT_TIMEOUT_S) == (5, 20)


def test_kafka_python_round_trip(broker):
    producer = kafka.KafkaProducer(bootstrap_servers=broker.kafka, compression_type="lz4")
    with contextlib.closing(producer):
        sent = [producer.send("t", value, partition=1) for value in VALUES]
        assert sent[-1].get(WAIT_TIMEOUT_S).offset == len(VALUES) - 1
    consumer = kafka.KafkaConsumer(bootstrap_servers=broker.kafka, auto_offset_reset="earliest")
    with contextlib.closing(consumer):
        consumer.assign([kafka.TopicPartition("t", 1)])
        assert [next(consumer).value for _ in VALUES] == VALUES


def test_aiokafka_round_trip(broker):
    async def run():
        address = {"bootstrap_servers": broker.kafka}
        async with aiokafka.AIOKafkaProducer(**address, enable_idempotence=True) as producer:
            await asyncio.gather(*[await producer.send("t", one, partition=0) for one in VALUES])
        async with aiokafka.AIOKafkaConsumer(
            "t", **address, auto_offset_reset="earliest"
        ) as reader:
            return [(await reader.getone()).value for _ in VALUES]

    assert asyncio.run(run()) == VALUES


def test_the_life_of_a_topic(broker, admin):
    settings = {"retention.ms": "3600000", "min.insync.replicas": "1"}
    result(admin.create_topics([cka.NewTopic("new", 2, config=settings)]))
    result(admin.create_topics([cka.NewTopic("dry", 1)], validate_only=True))
    result(admin.create_partitions([cka.NewPartitions("new", 9)], validate_only=True))
    result(admin.create_partitions([cka.NewPartitions("new", 3)]))
    described = result(admin.describe_topics(ck.TopicCollection(["new"])))
    assert [(row.leader.id, len(row.isr)) for row in described.partitions] == [(0, 1)] * 3
    with Admin(broker.address) as native:
        assert native.describe_topic("new").config["retention.ms"] == "3600000"
    result(admin.delete_topics(["new"]))
    until(lambda: list(admin.list_topics(timeout=WAIT_TIMEOUT_S).topics) == ["t"])
    assert error_of(admin.delete_topics(["dry"])).code() == ck.KafkaError.UNKNOWN_TOPIC_OR_PART
    (node,) = admin.describe_cluster().result(WAIT_TIMEOUT_S).nodes
    assert f"{node.host}:{node.port}" == broker.kafka


@pytest.mark.parametrize("validate_only", [False, True])
def test_refused_topics_say_why(admin, validate_only):
    def refusal(*arguments, **options):
        topics = [cka.NewTopic(*arguments, **options)]
        error = error_of(admin.create_topics(topics, validate_only=validate_only))
        return f"{error.name()}: {error.str()}"

    assert refusal("t", 1).startswith("TOPIC_ALREADY_EXISTS")
    assert refusal("bad name", 1).startswith("TOPIC_EXCEPTION: invalid topic name")
    assert refusal("a", 1, 3).startswith("INVALID_REPLICATION_FACTOR")
    assert refusal("a", 1, replica_assignment=[[7]]).startswith("INVALID_REPLICA_ASSIGNMENT")
    assert refusal("t", 1, 3).startswith("TOPIC_ALREADY_EXISTS")
    assert refusal("T", 1).startswith("TOPIC_EXCEPTION: topic 'T' collides")
    assert "reserved" in refusal("__consumer_offsets", 1)
    assert "did you mean retention.ms" in refusal("a", 1, config={"retention.m": "1"})
    assert refusal("a", 1, config={"remote.storage.enable": "true"}).startswith("INVALID_CONFIG")


@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
def test_settings_are_described_and_altered(admin):
    def overrides():
        rows = result(admin.describe_configs([cka.ConfigResource("topic", "t")]))
        return {name: row.value for name, row in rows.items() if not row.is_default}

    def alter(name, value, operation="SET", **options):
        entry = cka.ConfigEntry(name, value, incremental_operation=cka.AlterConfigOpType[operation])
        resource = cka.ConfigResource("topic", "t", incremental_configs=[entry])
        return admin.incremental_alter_configs([resource], **options)

    result(alter("retention.ms", "5000"))
    result(alter("segment.ms", "6000"))
    result(alter("retention.bytes", "1", validate_only=True))
    assert overrides() == {"retention.ms": "5000", "segment.ms": "6000"}
    result(alter("segment.ms", None, "DELETE"))
    assert overrides() == {"retention.ms": "5000"}
    result(admin.alter_configs([cka.ConfigResource("topic", "t", {"segment.ms": "7000"})]))
    assert overrides() == {"segment.ms": "7000"}
    assert error_of(alter("segment.ms", "soon")).code() == ck.KafkaError.INVALID_CONFIG
    own = result(admin.describe_configs([cka.ConfigResource("broker", "0")]))
    assert own["num.partitions"].value == "1"
