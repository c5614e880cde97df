"""A group's rate limits the calls of all its members together."""

import asyncio
import threading
import time
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer, InvalidGroup
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.waiting import until

MODES = pytest.mark.parametrize("mode", ["ordered", "shared"])


def fill(broker, count, partitions=1, topic="jobs"):
    with Admin(broker.address) as admin:
        admin.create_topic(topic, partitions=partitions)
    with BatchProducer(broker.address) as producer:
        for number in range(count):
            producer.send(topic, b"job", partition=number % partitions)


def member(broker, kind=Consumer, **settings):
    return kind("jobs", bootstrap_servers=broker.address, group_id="g", **settings)


@contextmanager
def running(consumer, handler, **options):
    thread = threading.Thread(target=consumer.run, args=(handler,), kwargs=options)
    with consumer:
        thread.start()
        yield consumer
    thread.join()


def assert_limited(times, per_second):
    """Load can only delay a call. The allowance is for a delay of the first."""
    assert max(times) - min(times) >= 0.75 * (len(times) - 1) / per_second


@MODES
def test_more_members_do_not_raise_the_rate(broker, mode):
    fill(broker, 3_000, partitions=3)
    calls = []

    def note(name, _record):
        calls.append((time.monotonic(), name))

    with ExitStack() as stack, Admin(broker.address) as admin:
        for name in "abc":
            consumer = member(broker, rate="40/s", group_mode=mode)
            stack.enter_context(running(consumer, partial(note, name), concurrency=4))
        until(lambda: len(calls) > 60 and len({name for _, name in calls[-30:]}) == 3)
        found = until(lambda: (one := admin.describe_group("g")).why and one)
    assert_limited([when for when, _ in calls], 40)
    assert (found.settings["rate"], found.health) == ("40/s", "ok")
    assert "the rate of 40/s limits the group" in found.why


def test_retries_count(broker):
    fill(broker, 12)
    times = []

    def fail_twice(record):
        times.append(time.monotonic())
        if record.attempt < 3:
            raise ValueError("not yet")

    with member(broker, rate="30/s", retry_backoff_ms=0) as consumer:
        consumer.run(fail_twice, until_end=True)
    assert len(times) == 36
    assert_limited(times, 30)


def test_the_calls_during_an_outage_count(broker):
    fill(broker, 3)
    times = []

    def recover_late(_record):
        times.append(time.monotonic())
        if len(times) <= 4:
            raise ConnectionError

    with member(broker, rate="5/s") as consumer:
        consumer.run(recover_late, until_end=True)
    assert len(times) == 7
    assert_limited(times, 5)


@MODES
@pytest.mark.parametrize("way", ["batches", "async", "async_batches", "poll", "iteration"])
def test_every_way_to_consume_obeys(broker, mode, way):
    fill(broker, 32 if "batches" in way else 16)
    times = []
    settings = {"rate": "1200/min", "group_mode": mode}

    def note(_):
        times.append(time.monotonic())

    async def run_async():
        async with member(broker, AsyncConsumer, **settings) as consumer:
            if way == "async":
                await consumer.run(note, concurrency=8, until_end=True)
            else:
                await consumer.run_batches(note, max_records=2, until_end=True)

    if way.startswith("async"):
        asyncio.run(run_async())
    else:
        with member(broker, **settings) as consumer:
            if way == "batches":
                consumer.run_batches(note, max_records=2, until_end=True)
            records = iter(consumer)
            while len(times) < 16:
                for record in consumer.poll(0.01) if way == "poll" else [next(records)]:
                    note(record)
                    consumer.ack(record)
    assert len(times) >= 16
    assert_limited(times, 20)


@MODES
def test_a_long_wait_for_a_turn_is_no_timeout(broker, mode):
    fill(broker, 3)
    attempts = []
    limits = {"ack_timeout_ms": 200, "max_processing_ms": 500, "session_timeout_ms": 1_200}
    with member(broker, rate="40/min", group_mode=mode, **limits) as consumer:
        consumer.run(lambda record: attempts.append(record.attempt), concurrency=2, until_end=True)
    assert attempts == [1, 1, 1]


def test_a_waiting_member_leaves_the_records_to_others_and_follows_a_change(broker):
    fill(broker, 200)
    first, second = [], []
    consumer = member(broker, rate="1/h", group_mode="shared")
    with Admin(broker.address) as admin, running(consumer, first.append, concurrency=50):
        until(lambda: "limits the group" in admin.describe_group("g").why)
        assert len(first) == 1
        consumer.pause()
        with running(member(broker), second.append):
            admin.alter_group("g", rate="off")
            until(lambda: len(first) + len(second) == 200)
        assert admin.describe_group("g").why == ""


def test_the_rate_is_stored(tmp_path):
    with InProcessBroker(tmp_path) as broker:
        fill(broker, 0)
        member(broker, rate="30/minute").close()
    with InProcessBroker(tmp_path) as broker, member(broker) as consumer:
        assert consumer.group_settings()["rate"] == "30/min"


def test_an_operators_rate_outlasts_members_whose_rate_has_not_changed(tmp_path, caplog):
    def rate_after_start(rate, **others):
        with member(broker, rate=rate, replace_group_settings=True, **others) as consumer:
            return consumer.group_settings()["rate"]

    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        fill(broker, 0)
        assert rate_after_start("20/s") == "20/s"
        for rate in ("5/s", "1/s", "1/s"):
            admin.alter_group("g", rate=rate)
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        assert rate_after_start("20/second") == "1/s"
        assert "the rate 1/s that an operator has set, instead of this consumer's 20" in caplog.text
        assert rate_after_start("20/s", max_attempts=7) == "1/s"
        assert rate_after_start("10/s") == "10/s"
        assert rate_after_start("20/s") == "20/s"
        admin.alter_group("g", rate="1/s")
        assert rate_after_start("1/s") == "1/s"
        assert rate_after_start("20/s") == "20/s"
        for higher in ("50/s", "off"):
            admin.alter_group("g", rate=higher)
            assert rate_after_start("20/s") == "20/s"


@pytest.mark.parametrize("change", ["deleted", "deployed"])
def test_a_rejoining_member_restores_its_rate_only_in_a_deleted_group(broker, change):
    fill(broker, 1)
    settings = {"rate": "20/s", "ack_policy": "commit", "max_processing_ms": 1_000}
    with member(broker, **settings) as consumer, Admin(broker.address) as admin:
        until(lambda: consumer.poll(0.1))
        until(lambda: not admin.describe_group("g").members)  # it has stopped polling
        if change == "deleted":
            admin.delete_group("g")
        else:
            member(broker, rate="7/s", replace_group_settings=True).close()
        until(lambda: consumer.poll(0.1))
        expected = "20/s" if change == "deleted" else "7/s"
        assert admin.describe_group("g").settings["rate"] == expected


def test_no_permit_outlives_the_applications_pause(broker):
    fill(broker, 2)
    with member(broker, rate="1/h") as consumer:
        permits = consumer._group.core.permits
        until(lambda: permits.is_waiting or permits._left or consumer.poll(0))
        until(lambda: permits._left)
        consumer.pause()
        until(lambda: not permits._left)
        consumer.resume()
        assert consumer.poll(0.2) == []


@pytest.mark.parametrize(
    "rate", [10, "10", "0/s", "1.5/s", "-1/s", "10/day", "1000000/s", "\u0661/s"]
)
def test_an_invalid_rate_is_refused(broker, rate):
    with pytest.raises(InvalidGroup, match="invalid rate"):
        member(broker, rate=rate)
