"""Fetch version 13, which names topics by id (KIP-516)."""

from uuid import UUID

import confluent_kafka as ck
import pytest
from msgspec.structs import replace

from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import core
from ringlog.client import Admin
from tests.features.kafka.clients import consumer_of, produce
from tests.features.kafka.wire import FETCH_BY_ID, KafkaBroker, batch, fetch_request
from tests.fixtures.waiting import until


@pytest.fixture
def broker(tmp_path):
    with KafkaBroker(tmp_path, kafka_fetch_by_topic_id=True) as running:
        running.create_topic("t", 2)
        yield running


def recreate(broker):
    with Admin(broker.address) as admin:
        admin.delete_topic("t")
        admin.create_topic("t")


def fetch(wire, request):
    return wire.ask(request, core.FetchResponse, FETCH_BY_ID)


def results(response):
    """Return the error code, and whether there are records, by topic id."""
    return {
        topic.topic_id: (row.error_code, bool(row.records))
        for topic in response.responses
        for row in topic.partitions
    }


@pytest.mark.parametrize("session_epoch", [-1, 0], ids=["no session", "session"])
def test_only_the_current_id_of_a_topic_gets_records(broker, session_epoch):
    with broker.wire() as wire:
        old = wire.topic_id("t")
        recreate(broker)
        new = wire.topic_id("t")
        assert wire.produce(batch()).error_code == 0
        topics = [fetch_request(topic_id=one).topics[0] for one in (old, new, bytes(16))]
        request = replace(fetch_request(), topics=topics, session_epoch=session_epoch)
        assert results(fetch(wire, request)) == {
            old: (Code.UNKNOWN_TOPIC_ID, False),
            new: (Code.NONE, True),
            bytes(16): (Code.UNKNOWN_TOPIC_ID, False),
        }


def test_a_session_is_told_that_its_topic_was_recreated(broker):
    with broker.wire() as wire:
        old = wire.topic_id("t")
        session_id = fetch(wire, replace(fetch_request(topic_id=old), session_epoch=0)).session_id
        recreate(broker)
        assert wire.produce(batch()).error_code == 0
        response = fetch(wire, core.FetchRequest(session_id=session_id, session_epoch=1))
    assert results(response) == {old: (Code.INCONSISTENT_TOPIC_ID, False)}


def test_a_session_can_replace_the_id_of_a_recreated_topic(broker):
    with broker.wire() as wire:
        old = wire.topic_id("t")
        session_id = fetch(wire, replace(fetch_request(topic_id=old), session_epoch=0)).session_id
        recreate(broker)
        new = wire.topic_id("t")
        assert wire.produce(batch()).error_code == 0
        request = replace(
            fetch_request(topic_id=new),
            session_id=session_id,
            session_epoch=1,
            forgotten_topics_data=[core.ForgottenTopic(topic_id=old, partitions=[0])],
        )
        assert results(fetch(wire, request)) == {new: (Code.NONE, True)}


def test_a_waiting_fetch_ends_when_its_topic_is_deleted(broker):
    with broker.wire() as wire, Admin(broker.address) as admin:
        topic_id = wire.topic_id("t")
        wire.send(fetch_request(topic_id=topic_id, wait_ms=30_000), FETCH_BY_ID)
        admin.delete_topic("t")
        _, response = wire.receive(core.FetchResponse, FETCH_BY_ID)
    assert results(response) == {topic_id: (Code.UNKNOWN_TOPIC_ID, False)}


def test_librdkafka_goes_on_with_a_recreated_topic(broker):
    values = []

    def has_read(value):
        values.extend(one.value() for one in consumer.consume(10, 0.1) if not one.error())
        return value in values

    produce(broker.kafka, [{"value": b"old", "partition": 0}] * 3)
    with consumer_of(broker.kafka, **{"auto.offset.reset": "earliest"}) as consumer:
        consumer.assign([ck.TopicPartition("t", 0, 0)])
        until(lambda: has_read(b"old") and len(values) == 3)
        recreate(broker)
        produce(broker.kafka, [{"value": b"new"}])
        until(lambda: has_read(b"new"))
    assert values == [b"old"] * 3 + [b"new"]


@pytest.mark.parametrize(
    ("settings", "newest"), [({}, 12), ({"kafka_fetch_by_topic_id": True}, 13)]
)
def test_fetch_by_id_is_offered_only_with_its_setting(tmp_path, settings, newest):
    """franz-go reads on after a topic is recreated only if it fetches by name."""
    with KafkaBroker(tmp_path, **settings) as broker, broker.wire() as wire:
        offered = wire.ask(core.ApiVersionsRequest(), core.ApiVersionsResponse).api_keys
    assert {row.api_key: row.max_version for row in offered}[core.FetchRequest.api.key] == newest


@pytest.mark.parametrize("session_epoch", [-1, 0], ids=["no session", "session"])
def test_version_12_takes_the_text_of_an_id_that_is_no_name(broker, session_epoch):
    def fetch_by_text():
        request = replace(fetch_request(topic=text), session_epoch=session_epoch)
        (topic,) = wire.ask(request, core.FetchResponse, 12).responses
        return topic.topic, topic.partitions[0].error_code, bool(topic.partitions[0].records)

    with broker.wire() as wire:
        text = str(UUID(bytes=wire.topic_id("t")))
        assert wire.produce(batch()).error_code == 0
        assert fetch_by_text() == (text, Code.NONE, True)
        broker.create_topic(text)
        assert fetch_by_text() == (text, Code.NONE, False)
