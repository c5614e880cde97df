"""The keys, strings and dates that a web application has at hand."""

import datetime
import enum
import uuid
from dataclasses import dataclass

import numpy as np
import pytest
from django.utils.functional import lazystr

from ringlog.client import Admin, InvalidArgument, TopicPartition
from tests.fixtures.clients import consumer_of, make_topic, producer_of


class Shelf(enum.IntEnum):
    TOP = 7


@dataclass
class Notice:
    text: str


def stored(broker):
    with consumer_of(broker.address) as consumer:
        return list(consumer.replay("t"))


def test_an_int_or_a_uuid_is_the_same_key_as_its_text(clients, broker):
    make_topic(broker.address, "t", partitions=16)
    order = uuid.uuid4()
    with clients.producer(broker.address) as producer:
        for key in (7, "7", np.int64(7), Shelf.TOP, order, str(order)):
            producer.send("t", b"", key)
        producer.send_many("t", [b""], keys=[7])
        for key in (True, 7.0):
            with pytest.raises(InvalidArgument, match="an int, a UUID"):
                producer.send("t", b"", key)
        with pytest.raises(InvalidArgument, match="value has unsupported type int"):
            producer.send("t", 7)
    records = stored(broker)
    assert sorted(one.key for one in records) == sorted([b"7"] * 5 + [str(order).encode()] * 2)
    assert len({(one.key, one.partition) for one in records}) == 2


def test_a_lazy_string_is_sent_as_its_text(broker, caplog):
    make_topic(broker.address, "t")
    text = lazystr("paid")
    with producer_of(broker.address, value_serializer="json") as producer:
        for value in (text, {text: [text]}, Notice(text), Notice(text)):
            producer.send("t", value)
    assert [one.value for one in stored(broker)] == [
        b'"paid"',
        b'{"paid":["paid"]}',
        *[b'{"text":"paid"}'] * 2,
    ]
    assert not caplog.records


def test_a_date_is_the_start_of_that_day_in_local_time(broker):
    make_topic(broker.address, "t")
    day, one_day = datetime.date(2024, 1, 31), datetime.timedelta(days=1)
    midnight = datetime.datetime.combine(day, datetime.time()).astimezone()
    times = [midnight - datetime.timedelta(milliseconds=1), midnight, midnight + one_day]
    with producer_of(broker.address) as producer:
        for time in times:
            producer.send("t", b"", timestamp_ms=time)
    partition = TopicPartition("t", 0)
    with consumer_of(broker.address) as consumer, Admin(broker.address) as admin:
        for exact in (False, True):
            records = consumer.replay("t", day, day + one_day, exact=exact)
            assert [one.offset for one in records] == [1]
        assert consumer.offsets_for_times({partition: day}) == {partition: 1}
        consumer.assign([partition])
        consumer.seek_to_timestamp(day)
        assert consumer.poll(60)[0].offset == 1
        admin.reset_group("g", "t", day, create=True)
        assert admin.describe_group("g").partitions[0].committed == 1
