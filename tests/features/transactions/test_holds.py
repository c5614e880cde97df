"""Acks in a transaction, as a group's coordinator sees them."""

import pytest

from ringlog.client import errors
from ringlog.client.protocol import group_admin
from ringlog.storage.records.codec import encode_batch
from tests.features.transactions.raw import RawMember, RawProducer, call, committed
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

each_mode = pytest.mark.parametrize("mode", ["ordered", "shared"])


def prepare(client):
    client.create_topic("in")
    client.produce("in", encode_batch([b"x"] * 3, timestamps=1))
    return RawProducer(client)


@pytest.fixture
def producer(broker):
    with broker.client() as client:
        yield prepare(client)


@each_mode
def test_a_record_is_acked_by_one_transaction_at_most(producer, mode):
    member, rival = RawMember(producer.client, mode).start(), RawProducer(producer.client, "rival")
    member.hold(producer, 0, 2)
    member.hold(producer, 0, 2)
    with pytest.raises(errors.TransactionAborted, match="another transaction"):
        member.hold(rival, 1, 3)
    assert (member.nack(0).code, committed(producer.client)) == (errors.ErrorCode.BUSY, 0)
    producer.end(True)
    assert committed(producer.client) == 2
    with pytest.raises(errors.TransactionAborted, match="already finished"):
        member.hold(rival, 1, 3)
    assert member.nack(2) is None
    with pytest.raises(errors.TransactionAborted, match="has failed"):
        member.hold(rival, 2, 3)


@each_mode
@pytest.mark.parametrize("commit", [True, False])
def test_a_hold_outlives_its_member(producer, mode, commit):
    client = producer.client
    member = RawMember(client, mode).start()
    member.hold(producer, 0, 2)
    member.leave()
    for change in (
        group_admin.DeleteGroupRequest("g"),
        group_admin.ResetGroupRequest(
            "g", "in", member.uuid, [group_admin.ResetPartition(0, 0)], False
        ),
    ):
        with pytest.raises(errors.Busy, match="transaction"):
            call(client, change, retry=False)
    successor = RawMember(client, mode)
    successor.beat()
    assert not (successor.acquire() if mode == "shared" else successor.beat())
    producer.end(commit)
    if mode == "shared":
        assert until(successor.acquire) == [(2 * commit, 3)]
    else:
        assert until(successor.beat)[0].ledger.committed == 2 * commit


def test_a_hold_survives_a_restart(tmp_path):
    with InProcessBroker(tmp_path) as broker, broker.client() as client:
        producer = prepare(client)
        RawMember(client).start().hold(producer, 0, 3)
    with InProcessBroker(tmp_path) as broker, broker.client() as producer.client:
        assert committed(producer.client) == 0
        producer.end(True)
        assert committed(producer.client) == 3
