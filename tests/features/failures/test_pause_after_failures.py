"""A consumer whose records all fail pauses instead of dead-lettering them."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import BatchProducer
from ringlog.client.errors import InvalidArgument
from tests.fixtures.clients import fill, make_topic, read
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


@pytest.mark.parametrize(
    "mode", [{}, {"retry_order": "key"}, {"retry_order": "block"}, {"group_mode": "shared"}]
)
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
        group = wait_for_group(broker.address, lambda group: "paused" in group.why)
        until(lambda: len(failed) >= 5)
        for state, why in ((group.health, group.why), consumer.health()[::2][:2]):
            assert state == "waiting"
            assert "an outage error: ConnectionError: the database is down" in why
        assert len(failed) < 20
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


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_good_record_ends_a_pause_that_a_bad_one_caused(broker, mode):
    make_topic(broker.address, TOPIC, 1)
    settings = {**SETTINGS, "retry_backoff_max_ms": 2_000, "max_attempts": 2, "group_mode": mode}
    handled = threading.Event()

    def handle(record):
        if not record.offset:
            raise ConnectionError
        handled.set()

    with running(member(broker.address, pause_after_failures=2, **settings), handle) as consumer:
        until(lambda: "paused" in consumer.health().why)
        fill(broker.address, TOPIC, 1)
        until(handled.is_set)
        assert dead_letters_at_end(broker.address) == 1


@pytest.mark.parametrize(
    ("reason", "settings", "pauses"),
    [
        (ConnectionError(), {}, True),
        (RuntimeError(), {}, False),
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
        assert ("paused" in consumer.health().why) == pauses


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
