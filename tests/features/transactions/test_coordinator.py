"""The life of a transaction on one broker: fencing, timeouts, repeated requests and restarts."""

import pytest

from ringlog.broker.transactions import coordinator, leaders
from ringlog.client import errors
from ringlog.client.protocol import transactions as tx
from tests.features.transactions.raw import RawProducer, call, read, transactional_batch, values
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until


@pytest.fixture(scope="module")
def shared_broker(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker


@pytest.fixture
def client(shared_broker):
    with shared_broker.client() as client:
        client.create_topic("t")
        yield client
        client.delete_topic("t")


def test_a_new_producer_aborts_and_fences_the_old_one(client):
    old = RawProducer(client)
    old.send(b"old")
    RawProducer(client).run(b"new")
    for late in (lambda: old.send(b"late"), lambda: old.end(True)):
        with pytest.raises(errors.ProducerFenced, match="transactional id 'id'"):
            late()
    assert values(client) == [b"new"]


def test_a_timeout_aborts_and_the_producer_continues_in_a_new_epoch(client):
    producer = RawProducer(client, timeout_ms=300)
    producer.send(b"slow")
    until(lambda: producer.describe().state == "aborted")
    with pytest.raises(errors.TransactionAborted, match="timed out"):
        producer.send(b"rest")
    assert producer.end(True) is False
    assert (read(client)[0], values(client)) == (2, [])
    producer.send(b"next")


def test_delayed_requests_do_not_affect_the_next_transaction(client):
    producer, topic_uuid = RawProducer(client), client.describe_topic("t").topic_uuid
    first, to = producer.producer, tx.Participant("t", topic_uuid, 0)
    producer.send(b"first")
    number = call(client, tx.CheckTransactionRequest(first[0], to)).number
    producer.end(True)
    producer.send(b"second")
    assert call(client, tx.EndTransactionRequest("id", *first, False)).committed
    call(client, tx.WriteMarkerRequest(first[0], number, True, to))
    with pytest.raises(errors.TransactionAborted):
        client.produce("t", transactional_batch([b"late"], first, 1))
    assert values(client) == [b"first"]
    producer.run(b"more", commit=False)
    assert values(client) == [b"first"]


def test_the_last_epoch_is_followed_by_a_new_producer_id(client, monkeypatch):
    monkeypatch.setattr(coordinator, "ONE_GROUP_EPOCH", 2)
    producer, ids = RawProducer(client, "short-lived"), set()
    for number in range(5):
        ids.add(producer.producer[0])
        producer.run(b"%d" % number, commit=number != 3)
    assert (len(ids), values(client)) == (3, [b"0", b"1", b"2", b"4"])


def test_a_deleted_topic_does_not_keep_a_transaction_from_finishing(client):
    client.create_topic("doomed")
    producer = RawProducer(client)
    producer.send(b"gone", topic="doomed")
    client.delete_topic("doomed")
    producer.run(b"kept")
    assert values(client) == [b"kept"]


@pytest.mark.parametrize("config", [{"storage": "memory"}, {"flush.policy": "os"}])
def test_topics_that_can_lose_records_are_refused(client, config):
    client.create_topic("weak", config=config)
    with pytest.raises(errors.InvalidRequest, match=r"flush\.policy=majority"):
        RawProducer(client).send(b"x", topic="weak")
    client.delete_topic("weak")


def test_a_batch_without_a_transaction_is_refused(client):
    RawProducer(client)
    with pytest.raises(errors.UnknownTransaction):
        client.produce("t", transactional_batch([b"x"], (7, 0)))
    with pytest.raises(errors.CorruptBatch, match="no producer id"):
        client.produce("t", transactional_batch([b"x"], (-1, -1), -1))
    assert read(client, uncommitted=True) == (0, b"")


def test_an_open_transaction_continues_after_a_restart(tmp_path):
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        client.create_topic("t")
        producer = RawProducer(client)
        producer.run(b"aborted", commit=False)
        producer.send(b"before")
    with InProcessBroker(tmp_path) as broker, broker.client() as producer.client:
        assert (read(producer.client)[0], producer.describe().partitions) == (2, [("t", 0)])
        producer.run(b"after")
        assert values(producer.client) == [b"before", b"after"]


def test_a_leader_aborts_a_transaction_that_the_coordinator_has_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(leaders, "OVERDUE_MS", 50)
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        client.create_topic("t")
        RawProducer(client).send(b"orphan")
    monkeypatch.setattr("ringlog.broker.groups.state.transactions.Transactions.apply", lambda *_: 0)
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        until(lambda: read(client)[0] == 2)
        assert values(client) == []


def test_only_the_user_of_an_id_may_write_in_its_transaction(tmp_path):
    with SecuredBroker(tmp_path) as broker:
        keys = [broker.add_user(name, topic="*", group=f"{name}*") for name in ("own", "other")]
        with broker.client_as(keys[0]) as client, broker.client_as(keys[1]) as other:
            client.create_topic("t")
            producer = RawProducer(client, "own-1")
            producer.send(b"mine")
            with pytest.raises(errors.NotAuthorized, match="another user"):
                other.produce("t", transactional_batch([b"forged"], producer.producer, 1))
            assert not any(
                call(other, tx.ListTransactionsRequest(n)).transactions for n in range(16)
            )
            producer.run(b"more")
            assert values(client) == [b"mine", b"more"]
