"""A record that cannot be deserialized can be bypassed, and is never lost silently."""

import json

import pytest

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import DeserializationFailed
from tests.fixtures.clients import Clients, make_topic, read
from tests.fixtures.waiting import until

GOOD = [b'{"n": 0}', b'{"n": 2}']
BAD = b"{no json"


def topic_with_bad_record(broker: str, name: str) -> str:
    topic = make_topic(broker, name)
    with BatchProducer(broker) as producer:
        for value in (GOOD[0], BAD, GOOD[1]):
            producer.send(topic, value)
    return topic


def test_default_policy_reports_the_offset_and_blocks_until_a_seek(
    address: str, clients: Clients
) -> None:
    topic = topic_with_bad_record(address, f"payload-fail-{clients.kind}")
    settings = {"auto_offset_reset": "earliest", "value_deserializer": json.loads}
    with clients.consumer(address, topic, **settings) as consumer:
        assert [one.value for one in read(consumer, 1)] == [{"n": 0}]
        for _ in range(2):
            with pytest.raises(DeserializationFailed, match=f"{topic}-0 at offset 1") as caught:
                consumer.poll(30)
            assert caught.value.record.value == BAD
            assert "seek to offset 2" in caught.value.hint
        consumer.seek(topic, 0, 2)
        assert [one.value for one in read(consumer, 1)] == [{"n": 2}]


def test_in_a_group_the_error_carries_the_record_so_it_can_be_rejected(
    address: str, clients: Clients
) -> None:
    """The rejected record is committed, so no member receives it again."""
    topic = topic_with_bad_record(address, f"payload-verdict-{clients.kind}")
    settings = {"group_id": topic, "value_deserializer": json.loads}
    with clients.consumer(address, topic, **settings) as consumer, Admin(address) as admin:
        consumer.ack(read(consumer, 1)[0])
        with pytest.raises(DeserializationFailed, match=f"{topic}-0 at offset 1") as caught:
            consumer.poll(30)
        assert "reject(error.record)" in caught.value.hint
        assert consumer.reject(caught.value.record, "no json")
        (record,) = read(consumer, 1)
        assert (record.value, consumer.ack(record)) == ({"n": 2}, True)
        until(lambda: consumer.committed(topic, 0) == 3, "all records are committed")
        (letter,) = admin.list_dead_letters(topic, topic)
        assert (letter.offset, letter.record.value, letter.reason) == (1, BAD, "no json")


@pytest.mark.parametrize("policy", ["skip", "dead-letter"])
def test_group_can_skip_or_dead_letter_a_bad_record(
    address: str, clients: Clients, policy: str
) -> None:
    topic = topic_with_bad_record(address, f"payload-{policy}-{clients.kind}")
    settings = {
        "group_id": topic,
        "value_deserializer": json.loads,
        "deserialization_errors": policy,
    }
    with clients.consumer(address, topic, **settings) as consumer, Admin(address) as admin:
        records = read(consumer, 2)
        assert [one.value for one in records] == [{"n": 0}, {"n": 2}]
        for record in records:
            consumer.ack(record)
        until(lambda: consumer.committed(topic, 0) == 3, "all records are committed")
        letters = admin.list_dead_letters(topic, topic)
        if policy == "skip":
            assert letters == []
        else:
            assert [(one.offset, one.record.value) for one in letters] == [(1, BAD)]
            assert "JSONDecodeError" in letters[0].reason
