"""Rows 19, 21, 22: failures are counted once each, in the broker, and wait there."""

import time

from ringlog.client import Admin
from tests.fixtures.clients import consumer_of, make_topic, read
from tests.fixtures.waiting import until


def test_c19_instant_nacks_do_not_burn_all_attempts_at_once(address: str) -> None:
    """Backoff also without a delay of one's own; a dead letter is there before it is settled."""
    topic = make_topic(address, "c19", records=1)
    settings = {"group_id": topic, "retry_backoff_ms": 200, "max_attempts": 3}
    with consumer_of(address, topic, **settings) as consumer, Admin(address) as admin:
        begun = time.monotonic()
        for attempt in (1, 2, 3):
            (record,) = read(consumer, 1)
            assert record.attempt == attempt
            consumer.nack(record, reason="no")
        # 200 and 400 ms, less what the jitter may take.
        assert time.monotonic() - begun > 0.3
        until(lambda: consumer.committed(topic, 0) == 1, "it is settled")
        (letter,) = admin.list_dead_letters(topic, topic)
        assert (letter.attempts, letter.reason) == (3, "no")


def test_c21_a_nack_behind_the_ack_timeout_counts_no_second_time(address: str) -> None:
    """Each delivery is one attempt, however often its end is told; and the last one parks."""
    topic = make_topic(address, "c21", records=1)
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
        (letter,) = until(lambda: admin.list_dead_letters(topic, topic), "it is parked")
        assert (letter.attempts, letter.reason) == (2, "in time")


def test_c22_a_long_delay_is_kept_by_the_broker(address: str) -> None:
    """Longer than ack timeout and session, and the member is gone: it comes once, not before."""
    topic = make_topic(address, "c22", records=1)
    settings = {"group_id": topic, "ack_timeout_ms": 1_000, "session_timeout_ms": 1_000}
    with consumer_of(address, topic, **settings) as consumer:
        (record,) = read(consumer, 1)
        told = time.monotonic()
        assert consumer.nack(record, delay_ms=1_500)
    with consumer_of(address, topic, **settings) as consumer:
        (record,) = read(consumer, 1)
        assert time.monotonic() - told > 1.4
        assert record.attempt == 2
        consumer.ack(record)
        consumer.commit()
        assert consumer.committed(topic, 0) == 1
