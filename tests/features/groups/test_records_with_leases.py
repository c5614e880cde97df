"""A few new records come with their lease, unless only a fetch can give the right result."""

import pytest

from ringlog.broker.handlers.fetching.fetch import FetchHandler
from ringlog.broker.replicas.partition import Partition
from ringlog.client import BatchProducer, Quota
from ringlog.client.protocol import groups as g
from ringlog.client.protocol.messages import ApiKey
from tests.features.transactions.raw import RawMember, call
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

SHARED = {"group_id": "g", "group_mode": "shared", "retry_backoff_ms": 1}


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """The address of a broker with the topic `t`, and the fetches that it has received."""
    fetches, handle = [], FetchHandler.handle

    def spy(self, request, *arguments, **named):
        fetches.append(request)
        handle(self, request, *arguments, **named)

    monkeypatch.setattr(FetchHandler, "handle", spy)
    with InProcessBroker(tmp_path) as broker:
        make_topic(broker.address, "t", partitions=2)
        yield broker.address, fetches


def test_lone_records_and_their_retries_need_no_fetch(watched, clients):
    address, fetches = watched
    with BatchProducer(address) as producer, clients.consumer(address, "t", **SHARED) as consumer:
        for number in range(10):
            producer.send("t", b"%d" % number, partition=number % 2).result()
            for attempt in (1, 2):
                (record,) = read(consumer, 1)
                assert (record.value, record.attempt) == (b"%d" % number, attempt)
                assert consumer.ack(record) if attempt == 2 else consumer.nack(record)
    assert len(fetches) < 5  # a record that has left the page cache needs one


def test_a_member_gets_only_its_own_part_of_the_records_that_came(watched):
    address, _ = watched
    with (
        BatchProducer(address, linger_ms=60_000) as producer,
        consumer_of(address, "t", **SHARED) as first,
        consumer_of(address, "t", **SHARED) as second,
    ):
        sent, received = [], []

        def poll_both():
            for member in (first, second):
                for record in member.poll(0.02, max_records=1):
                    assert member.ack(record)
                    received.append(record.value)
            return len(received) >= len(sent)

        for size in (3, 1, 4, 2, 5):
            for _ in range(size):
                sent.append(b"%02d" % len(sent))
                producer.send("t", sent[-1], partition=0)
            producer.flush()
            until(poll_both)
    assert sorted(received) == sent


def test_large_records_are_fetched(watched):
    address, fetches = watched
    values = [b"small", b"x" * (g.MAX_LEASED_BYTES + 1), b"small again"]
    with (
        BatchProducer(address, compression=None) as producer,
        consumer_of(address, "t", **SHARED) as consumer,
    ):
        for value in values:
            producer.send("t", value, partition=0).result()
            (record,) = read(consumer, 1)
            assert record.value == value
            consumer.ack(record)
    assert 1 in [request.partitions[0].offset for request in fetches]


def test_an_aborted_record_stays_hidden(watched):
    address, _ = watched
    with (
        BatchProducer(address, transactional_id="id") as producer,
        consumer_of(address, "t", **SHARED) as consumer,
    ):

        def abort():
            with producer.transaction() as transaction:
                transaction.send("t", b"aborted", partition=0).result()
                raise KeyError

        with pytest.raises(KeyError):
            abort()
        with producer.transaction() as transaction:
            transaction.send("t", b"committed", partition=0)
        assert [record.value for record in read(consumer, 1)] == [b"committed"]


@pytest.mark.parametrize("change", ["none", "deny", "quota"])
def test_rights_and_quotas_apply_as_they_are_at_the_response(tmp_path, change):
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        admin.create_topic("in", partitions=1)
        key = broker.add_user("worker", topic="in*", group="g")
        with (
            broker.client_as(key) as client,
            BatchProducer(broker.address, credentials=broker.admin_key) as producer,
        ):
            producer.send("in", b"first").result()
            call(client, g.PrepareGroupRequest("g", ["in"], "auto", 5_000))
            member = RawMember(client, "shared").start()
            wait_ms = int(WAIT_TIMEOUT_S * 1000)
            request = g.AcquireRequest("g", member.id, member.epoch, 1, wait_ms, max_bytes=1000)
            client.send(ApiKey.ACQUIRE, request)
            assert client.is_silent(50)
            if change == "deny":
                admin.deny("worker", "read", topic="in")
            elif change == "quota":
                admin.alter_user("worker", quota=Quota(bytes_out_per_second=1 << 20))
            producer.send("in", b"secret").result()
            header, frames = client.receive()
    assert header.error is None
    assert [b"secret" in bytes(frame) for frame in frames] == [True] * (change == "none")


def test_a_record_that_is_not_committed_does_not_come_along(broker, monkeypatch):
    """A new leader may store another record at its offset."""
    make_topic(broker.address, "in")
    with broker.client() as client, BatchProducer(broker.address) as producer:
        producer.send("in", b"first").result()
        call(client, g.PrepareGroupRequest("g", ["in"], "auto", 5_000))
        member = RawMember(client, "shared").start()
        for value in (b"leased", b"uncommitted"):
            producer.send("in", value).result()
        real = Partition.high_watermark.fget
        held_back = property(lambda self: 2 if self.key.topic == "in" else real(self))
        monkeypatch.setattr(Partition, "high_watermark", held_back)
        wait_ms = int(WAIT_TIMEOUT_S * 1000)
        request = g.AcquireRequest("g", member.id, member.epoch, 1, wait_ms, max_bytes=1000)
        client.send(ApiKey.ACQUIRE, request)
        _, (frame,) = client.receive()
        monkeypatch.undo()
    assert (b"leased" in bytes(frame), b"uncommitted" in bytes(frame)) == (True, False)
