"""Short ways to use real Kafka clients. Import `kafka` (kafka-python) from here."""

import contextlib
import warnings

import confluent_kafka as ck
import pytest

from tests.fixtures.waiting import WAIT_TIMEOUT_S

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # it uses a deprecated importlib call
    import kafka as kafka

VALUES = [b"%06d " % number + b"abc" * 40 for number in range(300)]


def produce(address, rows, topic="t", **settings):
    """Send `rows` (keywords of `produce`) with librdkafka, and return their offsets."""
    producer = ck.Producer({"bootstrap.servers": address, "enable.idempotence": True, **settings})
    producer.list_topics(topic, WAIT_TIMEOUT_S)
    reports = []
    for row in rows:
        producer.produce(topic, on_delivery=lambda *report: reports.append(report), **row)
    assert producer.flush(WAIT_TIMEOUT_S) == 0
    assert [error for error, _ in reports if error] == []
    return [message.offset() for _, message in reports]


def consumer_of(address, **settings):
    settings = {"group.id": "unused", "enable.auto.commit": False, "check.crcs": True, **settings}
    return contextlib.closing(ck.Consumer({"bootstrap.servers": address, **settings}))


def consume(address, count, topic="t", partitions=1, **settings):
    with consumer_of(address, **settings) as consumer:
        consumer.assign([ck.TopicPartition(topic, n, 0) for n in range(partitions)])
        return consumer.consume(count, WAIT_TIMEOUT_S)


def result(futures):
    (future,) = futures.values()
    return future.result(WAIT_TIMEOUT_S)


def error_of(futures):
    with pytest.raises(ck.KafkaException) as caught:
        result(futures)
    return caught.value.args[0]
