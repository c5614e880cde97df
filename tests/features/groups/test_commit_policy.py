"""With `ack_policy="commit"`, records wait for `commit` while the consumer keeps polling."""

import contextlib
import time

import pytest

from ringlog.client import BatchProducer, TopicPartition
from ringlog.client.errors import DeserializationFailed
from ringlog.client.group.acks import ack_timeout
from tests.fixtures.clients import make_topic, read
from tests.fixtures.consumer_group import GROUP, TOPIC, member, wait_for_group
from tests.fixtures.waiting import until

SETTINGS = {"ack_policy": "commit", "max_processing_ms": 300}


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_records_do_not_time_out_while_the_consumer_polls(broker, clients, mode):
    make_topic(broker.address, TOPIC, 3)
    settings = {"ack_timeout_ms": 100, "max_attempts": 1, "group_mode": mode}
    with clients.consumer(
        broker.address, TOPIC, group_id=GROUP, ack_policy="commit", **settings
    ) as consumer:
        records = read(consumer, 3)
        assert consumer.poll(0.4) == []
        assert consumer.commit(records) == []
        (row,) = wait_for_group(broker.address, lambda group: not group.lag).partitions
        assert (row.committed, row.parked) == (3, 0)


def test_collecting_may_take_longer_than_max_processing_ms(broker):
    make_topic(broker.address, TOPIC, 3)
    with member(broker.address, ack_policy="commit", max_processing_ms=1_000) as consumer:
        records = read(consumer, 3)
        assert consumer.poll(1.3) == []
        assert (consumer.commit(records), consumer.committed(TOPIC, 0)) == ([], 3)


@pytest.mark.parametrize("count", [1, 3])
def test_consumer_that_stops_polling_leaves_and_rejoins(broker, clients, count):
    make_topic(broker.address, TOPIC, count)
    with clients.consumer(broker.address, TOPIC, group_id=GROUP, **SETTINGS) as consumer:
        records = read(consumer, count)
        wait_for_group(broker.address, lambda group: not group.members)
        until(lambda: "max_processing_ms" in consumer.health().why)
        assert consumer.commit(records) == [TopicPartition(TOPIC, 0)]
        assert [record.offset for record in read(consumer, count)] == list(range(count))


def test_each_record_of_an_iteration_counts_as_a_poll(broker):
    make_topic(broker.address, TOPIC, 30)
    with member(broker.address, ack_policy="commit", max_processing_ms=1_000) as consumer:
        records = []
        for offset, record in zip(range(30), consumer, strict=False):
            assert (record.offset, record.attempt) == (offset, 1)
            records.append(record)
            time.sleep(0.05)  # the work
        assert (consumer.commit(records), consumer.committed(TOPIC, 0)) == ([], 30)


def test_record_that_cannot_be_deserialized_still_times_out(broker):
    make_topic(broker.address, TOPIC, 1)
    with member(broker.address, value_deserializer=lambda _: 1 / 0, **SETTINGS) as consumer:
        attempts = []
        for _ in range(2):
            with pytest.raises(DeserializationFailed) as raised:
                read(consumer, 1)
            attempts.append(raised.value.record.attempt)
        assert attempts == [1, 2]


@pytest.fixture
def gives_way_soon(monkeypatch):
    monkeypatch.setattr(ack_timeout, "GIVE_WAY_MS", 200)


@pytest.mark.usefixtures("gives_way_soon")
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_isolation_gives_way_to_a_sink_that_waits_for_a_full_batch(broker, mode):
    make_topic(broker.address, TOPIC, 300)
    settings = {"ack_policy": "commit", "group_mode": mode}
    for _ in range(3):
        with contextlib.suppress(LookupError), member(broker.address, **settings) as consumer:
            read(consumer, 200)
            raise LookupError
    assert wait_for_group(broker.address, lambda group: not group.members).partitions[0].suspects
    with member(broker.address, **settings) as consumer:
        consumer.commit(read(consumer, 300))
    assert wait_for_group(broker.address, lambda group: not group.lag).partitions[0].parked == 0


@pytest.mark.usefixtures("gives_way_soon")
@pytest.mark.parametrize("order", ["key", "block"])
def test_retry_gives_way_to_a_sink_and_keeps_its_place(broker, order):
    make_topic(broker.address, TOPIC, 0)
    with BatchProducer(broker.address) as producer:
        producer.send_many(TOPIC, [b"v"] * 200, keys=[b"k"] * 200)
    with member(broker.address, ack_policy="commit", retry_order=order) as consumer:
        consumer.nack(read(consumer, 1)[0])
        records = read(consumer, 200)
        assert [one.offset for one in records] == list(range(200))
        assert (consumer.commit(records), consumer.committed(TOPIC, 0)) == ([], 200)


def test_retry_still_holds_its_key_for_a_consumer_that_does_not_wait_long(broker):
    make_topic(broker.address, TOPIC, 3)
    with member(broker.address, ack_policy="commit", retry_order="block") as consumer:
        consumer.nack(read(consumer, 1)[0])
        assert [one.attempt for one in read(consumer, 1)] == [2]
        assert consumer.poll(0.3) == []


@pytest.mark.parametrize("order", ["key", "block"])
def test_retry_holds_its_key_again_once_the_sink_has_answered(broker, monkeypatch, order):
    make_topic(broker.address, TOPIC, 0)
    with BatchProducer(broker.address) as producer:
        producer.send_many(TOPIC, [b"v"] * 6, keys=[b"k"] * 6)
    with member(broker.address, ack_policy="commit", retry_order=order) as consumer:
        monkeypatch.setattr(ack_timeout, "GIVE_WAY_MS", 200)
        consumer.nack(read(consumer, 1)[0])
        consumer.commit(read(consumer, 3))
        monkeypatch.setattr(ack_timeout, "GIVE_WAY_MS", 60_000)
        consumer.nack(read(consumer, 1)[0])
        assert [(one.offset, one.attempt) for one in read(consumer, 1)] == [(3, 2)]
        assert consumer.poll(0.3) == []


def test_revoked_partition_waits_for_its_records_without_on_revoke(broker):
    make_topic(broker.address, TOPIC, 8, 2)
    with member(broker.address, ack_policy="commit") as first:
        records = read(first, 8)
        with member(broker.address, ack_policy="commit") as second:
            until(lambda: first.poll(0.05) or len(first.assignment) == 1)
            assert first.poll(0.2) == second.poll(0.3) == []
            assert first.commit(records) == []
            until(lambda: second.assignment)
            assert second.poll(0.2) == []
    assert wait_for_group(broker.address, lambda group: not group.members).lag == 0


def test_revoked_partition_waits_no_longer_than_max_processing_ms(broker):
    make_topic(broker.address, TOPIC, 8, 2)
    settings = {"ack_policy": "commit", "max_processing_ms": 1_500}
    with member(broker.address, **settings) as first:
        records = read(first, 8)
        with member(broker.address, **settings) as second:
            (moved,) = until(lambda: first.poll(0.05) or second.assignment)
            assert first.commit(records) == [moved]
            assert len(read(second, 4)) == 4
