"""With `ack_policy="commit"`, records wait for `commit()` while the consumer keeps polling."""

import time

import pytest

from ringlog.client import TopicPartition
from ringlog.client.errors import DeserializationFailed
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
        read(consumer, 3)
        assert consumer.poll(0.4) == []
        assert consumer.commit() == []
        (row,) = wait_for_group(broker.address, lambda group: not group.lag).partitions
        assert (row.committed, row.parked) == (3, 0)


def test_collecting_may_take_longer_than_max_processing_ms(broker):
    make_topic(broker.address, TOPIC, 3)
    with member(broker.address, ack_policy="commit", max_processing_ms=1_000) as consumer:
        read(consumer, 3)
        assert consumer.poll(1.3) == []
        assert (consumer.commit(), consumer.committed(TOPIC, 0)) == ([], 3)


@pytest.mark.parametrize("count", [1, 3])
def test_consumer_that_stops_polling_leaves_and_rejoins(broker, clients, count):
    make_topic(broker.address, TOPIC, count)
    with clients.consumer(broker.address, TOPIC, group_id=GROUP, **SETTINGS) as consumer:
        read(consumer, count)
        wait_for_group(broker.address, lambda group: not group.members)
        until(lambda: "max_processing_ms" in consumer.health().why)
        assert consumer.commit() == [TopicPartition(TOPIC, 0)]
        assert [record.offset for record in read(consumer, count)] == list(range(count))


def test_each_record_of_an_iteration_counts_as_a_poll(broker):
    make_topic(broker.address, TOPIC, 30)
    with member(broker.address, ack_policy="commit", max_processing_ms=1_000) as consumer:
        for offset, record in zip(range(30), consumer, strict=False):
            assert (record.offset, record.attempt) == (offset, 1)
            time.sleep(0.05)  # the work
        assert (consumer.commit(), consumer.committed(TOPIC, 0)) == ([], 30)


def test_record_that_cannot_be_deserialized_still_times_out(broker):
    make_topic(broker.address, TOPIC, 1)
    with member(broker.address, value_deserializer=lambda _: 1 / 0, **SETTINGS) as consumer:
        attempts = []
        for _ in range(2):
            with pytest.raises(DeserializationFailed) as raised:
                read(consumer, 1)
            attempts.append(raised.value.record.attempt)
        assert attempts == [1, 2]
