"""Kafka clients create compacted topics, and read topics in which some offsets have no record."""

import asyncio
import contextlib

import aiokafka
import confluent_kafka as ck
import pytest
from confluent_kafka import admin as cka

from ringlog.client import Admin
from ringlog.storage.records.batch import check_batch, iter_batches
from ringlog.storage.records.codec import encode_batch
from tests.features.kafka.clients import consumer_of, error_of, kafka, result
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures import gaps
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

ONE_BATCH = 1
"""A fetch size with which each response holds one batch."""


@pytest.fixture(params=["compacted", "repaired"])
def log(request, tmp_path):
    """A broker whose topic `t` has gaps, and the offsets that have records."""
    if request.param == "repaired":
        with gaps.repaired(tmp_path, KafkaBroker) as broker:
            yield broker, gaps.UNDAMAGED
        return
    with KafkaBroker(tmp_path) as broker:
        gaps.create(broker.address)
        gaps.compact(broker.address)
        yield broker, gaps.KEPT


def test_librdkafka_group_reads_past_gaps(log):
    broker, expected = log
    settings = {"auto.offset.reset": "earliest", "max.partition.fetch.bytes": ONE_BATCH}
    with consumer_of(broker.kafka, **settings, **{"group.id": "g"}) as consumer:
        consumer.assign([ck.TopicPartition("t", 0)])
        assert [one.offset() for one in consumer.consume(len(expected), WAIT_TIMEOUT_S)] == expected
        consumer.commit(asynchronous=False)
        consumer.seek(ck.TopicPartition("t", 0, 5))
        assert consumer.poll(WAIT_TIMEOUT_S).offset() == next(at for at in expected if at > 5)
    assert gaps.finished(broker.address).lag == 0


@pytest.mark.parametrize("is_repaired", [False, True])
def test_librdkafka_reaches_an_end_that_is_an_expired_tombstone_or_lost(tmp_path, is_repaired):
    made = gaps.ending_in_a_gap(tmp_path, kind=KafkaBroker) if is_repaired else None
    with made or KafkaBroker(tmp_path) as broker:
        end = gaps.END + 2
        if not is_repaired:
            gaps.create(broker.address)
            assert gaps.end_in_a_tombstone(broker.address) == end
        settings = {"group.id": "g", "auto.offset.reset": "earliest", "enable.partition.eof": True}
        with consumer_of(broker.kafka, **settings) as consumer:
            consumer.assign([ck.TopicPartition("t", 0)])
            while not consumer.poll(WAIT_TIMEOUT_S).error():
                pass
            assert consumer.position([ck.TopicPartition("t", 0)])[0].offset == end
            consumer.commit(asynchronous=False)
        assert gaps.finished(broker.address, end=end).lag == 0


def test_python_clients_pass_a_lost_end_without_getting_a_record(tmp_path):
    options = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    end, seen = gaps.END + 2, []

    async def read():
        async with aiokafka.AIOKafkaConsumer("t", **options) as consumer:
            while await consumer.position(aiokafka.TopicPartition("t", 0)) < end:
                note(await consumer.getmany(timeout_ms=100))

    def note(batches):
        seen.extend(one.offset for batch in batches.values() for one in batch)

    with gaps.ending_in_a_gap(tmp_path, kind=KafkaBroker) as broker:
        options["bootstrap_servers"] = broker.kafka
        asyncio.run(asyncio.wait_for(read(), WAIT_TIMEOUT_S))
        with contextlib.closing(kafka.KafkaConsumer(**options)) as consumer:
            consumer.assign([partition := kafka.TopicPartition("t", 0)])
            until(lambda: note(consumer.poll(100)) or consumer.position(partition) == end)
    assert seen == gaps.KEPT * 2


def test_kafka_python_reads_past_gaps(log):
    broker, expected = log
    options = {"auto_offset_reset": "earliest", "max_partition_fetch_bytes": ONE_BATCH}
    seen = []
    with contextlib.closing(
        kafka.KafkaConsumer("t", bootstrap_servers=broker.kafka, **options)
    ) as consumer:

        def has_all():
            seen.extend(one.offset for batch in consumer.poll(100).values() for one in batch)
            return len(seen) >= len(expected)

        until(has_all, lambda: seen)
    assert seen == expected


def test_aiokafka_reads_past_gaps(log):
    broker, expected = log
    options = {"auto_offset_reset": "earliest", "max_partition_fetch_bytes": ONE_BATCH}

    async def read():
        async with aiokafka.AIOKafkaConsumer(
            "t", bootstrap_servers=broker.kafka, **options
        ) as consumer:
            return [(await consumer.getone()).offset for _ in expected]

    assert asyncio.run(asyncio.wait_for(read(), WAIT_TIMEOUT_S)) == expected


def test_fetched_batches_are_valid_and_have_only_attributes_that_kafka_knows(log):
    broker, expected = log
    with broker.wire() as wire:
        data = bytes(wire.fetch().records)
    headers = [
        check_batch(data[at : at + header.size_bytes], max_bytes=len(data))
        for at, header in iter_batches(data)
    ]
    assert [one.base_offset for one in headers] == [0, *(one.next_offset for one in headers[:-1])]
    assert sum(one.record_count for one in headers) == len(expected)
    assert any(one.is_empty for one in headers)
    assert {one.attributes for one in headers} == {0}


def test_no_response_has_only_empty_batches(tmp_path):
    def ranges(offset):
        data = wire.fetch(offset=offset).records
        return [(one.next_offset, one.record_count) for _, one in iter_batches(data)]

    end = 2
    with gaps.ending_in_a_gap(tmp_path, [], KafkaBroker) as broker, broker.wire() as wire:
        assert ranges(0)[-1] == (end, 1)  # a control record
        gaps.write(broker.address, ["a"])
        assert [ranges(offset)[-1] for offset in range(end)] == [(end + 1, 1)] * end


def test_compacted_topic_is_created_described_and_altered(broker):
    config = {
        "cleanup.policy": "delete, compact",
        "delete.retention.ms": "1000",
        "max.compaction.lag.ms": str(2**63 - 1),
        "min.cleanable.dirty.ratio": "0.01",
        "min.compaction.lag.ms": "5",
    }
    resource = cka.ConfigResource("topic", "state")

    def change_policy(operation, value):
        entry = cka.ConfigEntry("cleanup.policy", value, incremental_operation=operation)
        changed = cka.ConfigResource("topic", "state", incremental_configs=[entry])
        return admin.incremental_alter_configs([changed])

    def described():
        entries = result(admin.describe_configs([resource]))
        return {name: entries[name].value for name in config}

    with cka.AdminClient({"bootstrap.servers": broker.kafka}) as admin:
        result(admin.create_topics([cka.NewTopic("state", 1, 1, config=config)]))
        assert described() == config | {"cleanup.policy": "compact,delete"}
        result(change_policy(cka.AlterConfigOpType.SUBTRACT, "delete"))
        assert described()["cleanup.policy"] == "compact"
        refused = error_of(change_policy(cka.AlterConfigOpType.APPEND, "shrink"))
        assert refused.code() == ck.KafkaError.INVALID_CONFIG
        refused = error_of(change_policy(cka.AlterConfigOpType.APPEND, "delete"))
        assert "explicit retention.ms" in refused.str()
        with Admin(broker.address) as native:
            native.alter_topic("state", {"retention.ms": "7d"})
        result(change_policy(cka.AlterConfigOpType.APPEND, "compact,delete"))
        assert described()["cleanup.policy"] == "compact,delete"


@pytest.mark.parametrize("is_idempotent", [False, True])
def test_record_without_a_key_is_invalid_and_the_producer_continues(broker, is_idempotent):
    with Admin(broker.address) as admin:
        admin.alter_topic("t", gaps.COMPACT)
    settings = {"bootstrap.servers": broker.kafka, "enable.idempotence": is_idempotent}
    producer, results = ck.Producer(settings), []

    def delivered(error, message):
        results.append(error.code() if error else message.offset())

    for key, value in [(None, b"v"), (b"k", None), (None, b"v"), (b"k", b"v")]:
        producer.produce("t", value, key, partition=0, on_delivery=delivered)
        assert producer.flush(WAIT_TIMEOUT_S) == 0
    assert results == [ck.KafkaError.INVALID_RECORD, 0, ck.KafkaError.INVALID_RECORD, 1]


def test_the_records_without_a_key_are_named(broker):
    broker.create_topic("keys", config=gaps.COMPACT)
    data = encode_batch([b"v"] * 3, keys=[None, b"k", None], timestamps=1)
    with broker.wire() as wire:
        result = wire.produce(data, topic="keys")
    assert [row.batch_index for row in result.record_errors] == [0, 2]
