"""Kafka's administrative calls about topics and partitions, on one broker."""

import time

import confluent_kafka as ck
import pytest
from confluent_kafka import admin as cka

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import replicas
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.errors import InvalidConfig
from tests.features.kafka.clients import error_of, produce, result
from tests.features.kafka.wire import batch


@pytest.fixture
def admin(broker):
    with cka.AdminClient({"bootstrap.servers": broker.kafka}) as client:
        yield client


def test_the_largest_timestamp_is_among_the_records_that_are_left(broker, admin):
    def largest():
        found = result(
            admin.list_offsets({ck.TopicPartition("t", 0): cka.OffsetSpec.max_timestamp()})
        )
        return found.offset

    assert largest() == -1
    now_ms = int(time.time() * 1000)
    ages = [50, 0, 9000, 7, 8, 7, 600]
    produce(
        broker.kafka, [{"partition": 0, "value": b"x", "timestamp": now_ms - age} for age in ages]
    )
    for start, offset in [(0, 1), (2, 3), (4, 5), (6, 6), (7, -1)]:
        result(admin.delete_records([ck.TopicPartition("t", 0, start)]))
        assert largest() == offset


def test_records_of_a_compacted_topic_are_not_deleted(broker, admin):
    broker.create_topic("keys", config={"cleanup.policy": "compact"})
    broker.create_topic("both", config={"cleanup.policy": "compact,delete"})
    refusal = error_of(admin.delete_records([ck.TopicPartition("keys", 0, 0)]))
    assert refusal.code() == Code.POLICY_VIOLATION
    assert result(admin.delete_records([ck.TopicPartition("both", 0, 0)])).low_watermark == 0


def test_a_name_with_two_underscores_is_an_ordinary_topic(broker, admin):
    name = "__debezium-heartbeat.db"
    result(admin.create_topics([cka.NewTopic(name, 1, replica_assignment=[[0]])]))
    produce(broker.kafka, [{"value": b"beat"}], name)
    values = []
    with Consumer(name, group_id="g", bootstrap_servers=broker.address) as consumer:
        consumer.run(lambda record: values.append(record.value), until_end=True)
    assert values == [b"beat"]
    with Admin(broker.address) as native:
        assert name in native.list_topics()


def test_pages_cover_every_partition_once(broker):
    broker.create_topic("a", 3)
    broker.create_topic("z", 1)
    with broker.wire() as wire:
        for limit in (1, 2, 3, 9):
            seen, cursor = [], replicas.DescribeTopicPartitionsRequestCursor()
            while cursor is not None:
                request = replicas.DescribeTopicPartitionsRequest([], limit, cursor)
                page = wire.ask(request, replicas.DescribeTopicPartitionsResponse)
                rows = [
                    f"{t.name}{row.partition_index}" for t in page.topics for row in t.partitions
                ]
                assert 0 < len(rows) <= limit
                seen, cursor = seen + rows, page.next_cursor
            assert seen == ["a0", "a1", "a2", "t0", "t1", "z0"]


def test_log_sizes_and_producers_are_described(broker):
    with broker.wire() as wire:
        assert (
            wire.produce(data := batch(producer_id=7, producer_epoch=1, base_sequence=4)).error_code
            == 0
        )
        (folder,) = wire.ask(
            replicas.DescribeLogDirsRequest(), replicas.DescribeLogDirsResponse
        ).results
        sizes = {row.partition_index: row.partition_size for row in folder.topics[0].partitions}
        assert sizes == {0: len(data), 1: 0}
        asked = [replicas.DescribeProducersRequestTopicRequest("t", [0, 5])]
        found = wire.ask(
            replicas.DescribeProducersRequest(asked), replicas.DescribeProducersResponse
        )
        known, missing = found.topics[0].partitions
        assert known.active_producers == [replicas.ProducerState(7, 1, 4, -1, -1)]
        assert missing.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION


def test_a_compacted_topic_grows_only_while_it_is_empty_or_by_force(broker, admin):
    with Admin(broker.address) as native:
        native.create_topic("c", config={"cleanup.policy": "compact"})
        result(admin.create_partitions([cka.NewPartitions("c", 2)]))
        native.add_partitions("c", 3)
        with BatchProducer(broker.address) as producer:
            producer.send("c", b"value", key=b"key", partition=2)
        with pytest.raises(InvalidConfig, match="is compacted"):
            native.add_partitions("c", 4)
        for is_trial in (True, False):
            with pytest.raises(ck.KafkaException, match="is compacted"):
                result(admin.create_partitions([cka.NewPartitions("c", 4)], validate_only=is_trial))
        native.add_partitions("c", 4, force=True)
        assert len(native.describe_topic("c").partitions) == 4
