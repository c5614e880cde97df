"""A consumer at the end of the log gets new records without a request for each."""

import itertools

import pytest

from ringlog.broker.network.dispatch import PeerReply
from ringlog.client import TopicPartition
from ringlog.client.network.engine import Engine
from tests.features.transactions.raw import RawProducer
from tests.fixtures.clients import consumer_of, make_topic, producer_of, read
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

FIRST = TopicPartition("t", 0)


def follow(broker, producer, consumer, pushes=3, partition=0):
    """Send and read single records until `pushes` more came in interim responses."""
    metrics = broker.core.metrics
    wanted = metrics.interim_responses + pushes
    for _ in range(200):
        assert consumer.poll(0.01) == []
        sent = producer.send("t", b"v", partition=partition).result()
        assert [(one.partition, one.offset) for one in read(consumer, 1)] == [
            (partition, sent.offset)
        ]
        if metrics.interim_responses >= wanted:
            return sent.offset
    pytest.fail("the broker sends no interim responses")


@pytest.fixture
def producer(broker):
    make_topic(broker.address, "t", partitions=2)
    with producer_of(broker.address) as producer:
        yield producer


@pytest.mark.parametrize("group", [{}, {"group_id": "g"}])
def test_new_records_come_in_interim_responses(broker, producer, clients, group):
    with clients.consumer(broker.address, "t", **group) as consumer:
        follow(broker, producer, consumer)


def test_seek_and_pause(broker, producer):
    with consumer_of(broker.address, "t") as consumer:
        last = follow(broker, producer, consumer)
        consumer.seek(FIRST, last)
        assert [one.offset for one in read(consumer, 1)] == [last]
        follow(broker, producer, consumer)
        consumer.pause(FIRST)
        held = [producer.send("t", b"v", partition=0).result().offset for _ in range(5)]
        follow(broker, producer, consumer, partition=1)
        consumer.resume(FIRST)
        assert [one.offset for one in read(consumer, 5)] == held


@pytest.mark.parametrize("burst", [1, 3], ids=["the last", "one of several"])
def test_a_lost_interim_response_loses_no_record(broker, producer, monkeypatch, burst):
    send, numbers = PeerReply.send_interim, itertools.count()
    with consumer_of(broker.address, "t") as consumer:
        follow(broker, producer, consumer)
        monkeypatch.setattr(PeerReply, "send_interim", lambda *a: not next(numbers) or send(*a))
        before = broker.core.metrics.interim_responses
        while broker.core.metrics.interim_responses == before:
            sent = [producer.send("t", b"v", partition=0).result().offset for _ in range(burst)]
            assert [one.offset for one in read(consumer, burst)] == sent
        follow(broker, producer, consumer)


def test_aborted_and_open_transactions_are_not_pushed(broker, producer):
    with consumer_of(broker.address, "t") as consumer, broker.client() as client:
        writer = RawProducer(client, "writer")
        for commit in (False, True):
            follow(broker, producer, consumer)
            writer.send(b"inside")
            assert consumer.poll(0.05) == []
            writer.end(commit=commit)
        assert [one.value for one in read(consumer, 1)] == [b"inside"]


def test_a_request_stays_outstanding_after_an_interim_response(broker, producer, monkeypatch):
    receive, missing = Engine._receive, []

    def checked(engine, address, transport, *rest, **named):
        waiting = engine.network._pool.known(address).in_flight
        before = transport.outstanding - len(waiting)
        is_ready = engine.network.is_ready(address)
        receive(engine, address, transport, *rest, **named)
        if is_ready and any(one.on_interim for one in waiting.values()):
            missing.append(before - (transport.outstanding - len(waiting)))

    with consumer_of(broker.address, "t") as consumer:
        follow(broker, producer, consumer)
        monkeypatch.setattr(Engine, "_receive", checked)
        follow(broker, producer, consumer)
        until(lambda: missing)
    assert set(missing) == {0}


def test_a_user_with_a_key_gets_interim_responses(tmp_path):
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic("t")
        key = broker.add_user("reader", "read", topic="t")
        with (
            producer_of(broker.address, credentials=broker.admin_key) as producer,
            consumer_of(broker.address, "t", credentials=key) as consumer,
        ):
            follow(broker, producer, consumer)
