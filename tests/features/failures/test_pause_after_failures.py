"""A consumer whose records all fail slows down instead of dead-lettering them."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import BatchProducer
from ringlog.client.errors import InvalidArgument
from tests.fixtures.clients import make_topic, read
from tests.fixtures.consumer_group import GROUP, TOPIC, member, wait_for_group
from tests.fixtures.waiting import until

SETTINGS = {"group_id": GROUP, "retry_backoff_ms": 1, "retry_backoff_max_ms": 100}


@contextlib.contextmanager
def running(consumer, handler, concurrency=1):
    with ThreadPoolExecutor() as threads:
        with consumer:
            done = threads.submit(consumer.run, handler, concurrency)
            yield consumer
        done.result()


def dead_letters_at_end(address):
    group = wait_for_group(address, lambda group: group.partitions[0].committed and not group.lag)
    return sum(row.parked for row in group.partitions)


@pytest.mark.parametrize("mode", [{"retry_order": "key"}, {"group_mode": "shared"}])
def test_outage_costs_no_dead_letters(broker, clients, mode):
    make_topic(broker.address, TOPIC)
    with BatchProducer(broker.address) as producer:
        for number in range(40):
            producer.send(TOPIC, b"%d" % number, key=b"%d" % (number % 4))
    is_up, failed, done = threading.Event(), [], []

    def handle(record):
        if not is_up.is_set():
            failed.append(record)
            raise ConnectionError("the database is down")
        done.append(record)

    settings = {**SETTINGS, **mode, "max_attempts": 2, "pause_after_failures": 2}
    with running(clients.consumer(broker.address, TOPIC, **settings), handle) as consumer:
        group = wait_for_group(broker.address, lambda group: "slowed down" in group.why)
        until(lambda: len(failed) >= 5)
        for state, why in ((group.health, group.why), consumer.health()[::2][:2]):
            assert state == "waiting"
            assert "failures in a row: ConnectionError: the database is down" in why
        is_up.set()
        assert dead_letters_at_end(broker.address) == 0
        wait_for_group(broker.address, lambda group: group.health == "ok")
    assert sorted(record.offset for record in done) == list(range(40))
    if "retry_order" in mode:
        by_key = sorted(done, key=lambda record: record.key)
        assert by_key == sorted(done, key=lambda record: (record.key, record.offset))


def test_pause_ends_after_max_pause_ms_if_every_record_is_bad(broker):
    make_topic(broker.address, TOPIC, 20)
    consumer = member(broker.address, pause_after_failures=2, max_pause_ms=200)
    with running(consumer, lambda _: 1 / 0, concurrency=4):
        assert dead_letters_at_end(broker.address) == 20


@pytest.mark.parametrize(
    ("reason", "settings", "pauses"),
    [
        (ConnectionError(), {}, True),
        (RuntimeError(), {}, True),
        ("", {}, False),
        ("", {"pause_after_failures": 3}, True),
        (KeyError(), {"pause_after_failures": 3}, False),
    ],
)
def test_which_nacks_start_a_pause(broker, reason, settings, pauses):
    make_topic(broker.address, TOPIC, 3)
    with member(broker.address, **settings) as consumer:
        for record in read(consumer, 3):
            consumer.nack(record, reason=reason)
        assert ("slowed down" in consumer.health().why) == pauses


def test_ack_between_failures_prevents_the_pause(broker):
    make_topic(broker.address, TOPIC, 10)
    with member(broker.address, pause_after_failures=2, max_attempts=1) as consumer:
        for record in read(consumer, 10):
            assert consumer.ack(record) if record.offset % 2 else consumer.nack(record)
        assert dead_letters_at_end(broker.address) == 5


@pytest.mark.parametrize("value", [0, True, "5"])
def test_invalid_count_is_refused(value):
    with pytest.raises(InvalidArgument, match="pause_after_failures"):
        member("127.0.0.1:1", pause_after_failures=value)
