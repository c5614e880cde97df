"""Consumers follow new topics that match their pattern, and new partitions."""

import asyncio
import re

import pytest

from ringlog.client import Admin, AsyncConsumer, TopicPartition
from ringlog.client.errors import DeadLetterTopicTaken, InvalidArgument, InvalidRequest
from tests.fixtures.clients import consumer_of, fill, make_topic, read
from tests.fixtures.waiting import until

either = pytest.mark.parametrize("group_id", [None, "billing"])


@pytest.fixture(autouse=True)
def _watch_often(monkeypatch):
    monkeypatch.setattr("ringlog.client.consumer.topic_watcher.WATCH_MS", 50)
    monkeypatch.setattr("ringlog.client.network.routing.partition_watch.INTERVAL_MS", 50)


def places(records):
    return sorted((record.topic, record.partition, record.offset) for record in records)


@either
def test_pattern_follows_created_deleted_and_recreated_topics(broker, clients, group_id):
    address, assigned = broker.address, []
    make_topic(address, "old.eu.orders", 1)
    with clients.consumer(address, group_id=group_id) as consumer, Admin(address) as admin:
        consumer.subscribe(pattern=r"eu\.\w+", on_assign=assigned.extend)
        assert consumer.poll(0) == []
        make_topic(address, "eu.orders.v2", 1)
        make_topic(address, "eu.orders", 2, partitions=2)
        assert places(read(consumer, 2)) == [("eu.orders", 0, 0), ("eu.orders", 1, 0)]
        assert sorted(assigned) == [("eu.orders", 0), ("eu.orders", 1)]
        admin.delete_topic("eu.orders")
        until(lambda: consumer.poll(0.05) == [] and not consumer.assignment)
        make_topic(address, "eu.orders", 1)
        assert places(read(consumer, 1)) == [("eu.orders", 0, 0)]
        assert consumer.assignment == {TopicPartition("eu.orders", 0)}


def test_pattern_skips_dead_letter_topics_and_ends_at_the_next_subscription(broker):
    address = broker.address
    make_topic(address, "orders", 1)
    with consumer_of(address, group_id="billing") as consumer, Admin(address) as admin:
        consumer.subscribe(re.compile(".*"))
        consumer.reject(read(consumer, 1)[0])
        until(lambda: admin.describe_group("billing").partitions[0].parked)
        make_topic(address, "refunds", 1)
        records = read(consumer, 1)
        assert places(records) == [("refunds", 0, 0)]
        assert admin.describe_group("billing").members[0].topics == ("orders", "refunds")
        consumer.commit(records)
        consumer.subscribe("orders")
        assert consumer.poll(0.3) == []
        until(lambda: admin.describe_group("billing").members[0].topics == ("orders",))


@either
def test_added_partitions_are_read_from_their_start(broker, clients, group_id):
    address = broker.address
    make_topic(address, "orders")
    settings = {"group_id": group_id, "auto_offset_reset": "latest", "metadata_max_age_ms": 600_000}
    with clients.consumer(address, "orders", **settings) as consumer, Admin(address) as admin:
        admin.add_partitions("orders", 2)
        fill(address, "orders", 2, partitions=2)
        assert places(read(consumer, 2)) == [("orders", 0, 0), ("orders", 1, 0)]


@either
@pytest.mark.parametrize("topics", ["orders", re.compile("orders")], ids=["name", "pattern"])
def test_pause_covers_added_partitions(broker, group_id, topics):
    address = broker.address
    make_topic(address, "orders")
    with consumer_of(address, group_id=group_id) as consumer, Admin(address) as admin:
        consumer.subscribe(topics)
        consumer.pause()
        admin.add_partitions("orders", 2)
        fill(address, "orders", 2, partitions=2)
        early = []
        until(lambda: early.extend(consumer.poll(0.05)) or len(consumer.assignment) == 2)
        assert (early, consumer.paused) == ([], consumer.assignment)
        consumer.resume()
        assert places(read(consumer, 2)) == [("orders", 0, 0), ("orders", 1, 0)]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "either topics or a pattern"),
        ({"topics": "a", "pattern": "a"}, "either topics or a pattern"),
        ({"pattern": "*.eu"}, "invalid pattern '\\*.eu': nothing to repeat"),
        ({"pattern": re.compile(b"a")}, "invalid pattern"),
    ],
)
def test_invalid_pattern_is_refused(arguments, message):
    with consumer_of("127.0.0.1:1") as consumer, pytest.raises(InvalidArgument, match=message):
        consumer.subscribe(**arguments)


def test_joining_with_an_empty_list_of_names_is_refused(broker):
    with (
        consumer_of(broker.address, group_id="billing") as consumer,
        pytest.raises(InvalidRequest, match="must list the topics"),
    ):
        consumer.subscribe([])


def test_async_constructor_accepts_a_pattern(broker):
    async def main():
        settings = {"bootstrap_servers": broker.address, "auto_offset_reset": "earliest"}
        async with AsyncConsumer(re.compile("ord.*"), **settings) as consumer:
            return await anext(aiter(consumer))

    make_topic(broker.address, "orders", 1)
    assert asyncio.run(main()).topic == "orders"


def test_refused_match_shows_in_the_health_until_its_cause_is_gone(broker, clients):
    address = broker.address
    make_topic(address, "eu-1", 1)
    make_topic(address, "eu-2.billing.dlq")
    with clients.consumer(address, group_id="billing") as consumer, Admin(address) as admin:
        consumer.subscribe(pattern=r"eu-\d")
        read(consumer, 1)
        make_topic(address, "eu-2", 1)
        with pytest.raises(DeadLetterTopicTaken):
            until(lambda: consumer.poll(0.05))
        assert consumer.poll(0.3) == []  # several refusals later
        health = consumer.health()
        assert health.state == "stuck"
        assert "eu-2.billing.dlq" in health.why
        admin.delete_topic("eu-2.billing.dlq")
        assert places(read(consumer, 1)) == [("eu-2", 0, 0)]
        until(lambda: consumer.health().state == "ok")
