"""Scheduling for a topic that grows, is deleted, or is created again."""

import asyncio
import threading

import pytest

from ringlog.broker.scheduled.index import Index
from ringlog.client import Admin, AsyncBatchProducer, BatchProducer, UnknownTopic
from ringlog.client.errors import InvalidRequest
from ringlog.client.protocol.scheduled import DELIVER_AT, ID
from tests.features.scheduled.test_scheduling import HOUR_MS, stored, values
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.mark.parametrize("partitioner", ["crc32", "murmur2", "md5", "ring"])
def test_keys_follow_added_partitions(broker, monkeypatch, partitioner):
    find = Index.due
    has_grown = threading.Event()

    def due(*arguments):
        if records := find(*arguments):
            has_grown.wait(WAIT_TIMEOUT_S)
        return records

    monkeypatch.setattr(Index, "due", due)
    keys = [b"", *(b"key %d" % number for number in range(20))]
    with Admin(broker.address) as admin:
        admin.create_topic("t", 2)
        with BatchProducer(broker.address, partitioner=partitioner) as producer:
            for key in keys:
                producer.schedule("t", b"by key", key, delay_ms=0)
                producer.schedule("t", b"chosen", key, partition=1, delay_ms=0)
        admin.add_partitions("t", 7)
    has_grown.set()
    until(lambda: len(stored(broker)) == 2 * len(keys))
    delivered = stored(broker)
    with BatchProducer(broker.address, partitioner=partitioner) as producer:
        sent = {key: producer.send("t", b"v", key).result().partition for key in keys}
    assert {one.key: one.partition for one in delivered if one.value == b"by key"} == sent
    assert {one.partition for one in delivered if one.value == b"chosen"} == {1}
    assert {name for one in delivered for name, _ in one.headers} == {DELIVER_AT, ID}


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_scheduling_works_at_once_after_the_topic_is_created_again(broker, policy):
    expected = [b"%d" % number for number in range(500)]
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.create_topic("t", 4, config={"cleanup.policy": policy})
        for _ in range(2):
            producer.schedule("t", b"old", b"k", delay_ms=HOUR_MS).result()
            admin.delete_topic("t")
            admin.create_topic("t")
            for value in expected:
                producer.schedule("t", value, delay_ms=0)
            producer.flush()
            assert values(broker) == expected
            assert admin.list_scheduled("t") == []


def test_scheduling_fails_only_while_the_topic_is_missing(broker):
    async def main(admin):
        async def schedule(value):
            await (await producer.schedule("t", value, delay_ms=0))

        async with AsyncBatchProducer(broker.address) as producer:
            for _ in range(2):
                admin.create_topic("t")
                await schedule(b"old")
                admin.delete_topic("t")
            with pytest.raises(UnknownTopic):
                await schedule(b"refused")
            assert admin.list_topics() == []
            admin.create_topic("t")
            await schedule(b"new")

    with Admin(broker.address) as admin:
        asyncio.run(main(admin))
    assert values(broker) == [b"new"]


def test_the_stored_headers_name_a_partitioner_before_the_number(broker):
    def send(partitioner):
        headers = [
            (DELIVER_AT, "0"),
            ("ringlog.partition", partitioner),
            ("ringlog.partition", "3"),
        ]
        producer.send("t.ringlog-scheduled", b"v", b"key", headers).result()

    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.create_topic("t", 5)
        producer.cancel_scheduled("t", "key").result()
        with pytest.raises(InvalidRequest, match="crc32, murmur2, md5"):
            send("sha1")
        send("murmur2")
    assert [one.partition for one in until(lambda: stored(broker))] == [1]
