"""The broker counts each failed attempt once and keeps track of retry delays."""

import time

from ringlog.client import Admin
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.waiting import until


def test_immediate_nacks_are_retried_with_backoff(address: str) -> None:
    """No explicit delay is needed. The dead letter is stored before the offset is committed."""
    topic = make_topic(address, "backoff", records=1)
    settings = {"group_id": topic, "retry_backoff_ms": 200, "max_attempts": 3}
    with consumer_of(address, topic, **settings) as consumer, Admin(address) as admin:
        begun = time.monotonic()
        for attempt in (1, 2, 3):
            (record,) = read(consumer, 1)
            assert record.attempt == attempt
            consumer.nack(record, reason="no")
        # The backoffs are 200 and 400 ms, minus jitter.
        assert time.monotonic() - begun > 0.3
        until(lambda: consumer.committed(topic, 0) == 1, "the record is committed")
        (letter,) = admin.list_dead_letters(topic, topic)
        assert (letter.attempts, letter.reason) == (3, "no")


def test_nack_after_the_ack_timeout_counts_no_second_attempt(address: str) -> None:
    """Each delivery counts as one attempt, however often its failure is reported."""
    topic = make_topic(address, "late-nack", records=1)
    settings = {
        "group_id": topic,
        "ack_timeout_ms": 800,
        "retry_backoff_ms": 1,
        "retry_backoff_max_ms": 1,
        "max_attempts": 2,
    }
    with consumer_of(address, topic, **settings) as consumer, Admin(address) as admin:
        (first,) = read(consumer, 1)
        (second,) = read(consumer, 1)
        assert [first.attempt, second.attempt] == [1, 2]
        assert not consumer.nack(first, reason="too late")
        assert not consumer.ack(first)
        assert consumer.nack(second, reason="in time")
        assert not consumer.nack(second, reason="once more")
        (letter,) = until(lambda: admin.list_dead_letters(topic, topic), "dead-lettered")
        assert (letter.attempts, letter.reason) == (2, "in time")


def test_broker_enforces_a_long_retry_delay(address: str) -> None:
    """The delay outlasts the ack timeout, the session timeout and the member itself."""
    topic = make_topic(address, "delay", records=1)
    settings = {"group_id": topic, "ack_timeout_ms": 1_000, "session_timeout_ms": 1_000}
    with consumer_of(address, topic, **settings) as consumer:
        (record,) = read(consumer, 1)
        reported = time.monotonic()
        assert consumer.nack(record, delay_ms=1_500)
    with consumer_of(address, topic, **settings) as consumer:
        (record,) = read(consumer, 1)
        assert time.monotonic() - reported > 1.4
        assert record.attempt == 2
        consumer.ack(record)
        consumer.commit()
        assert consumer.committed(topic, 0) == 1
