"""What a handler's exception does to its record and to the consumer, and what a hung one does."""

import asyncio
import sqlite3
import threading
import time
import urllib.request
from dataclasses import dataclass, make_dataclass

import httpx
import pydantic
import pytest
import redis

from ringlog.client import (
    Admin,
    AsyncConsumer,
    BatchProducer,
    RejectRecord,
    RetryLater,
    TooManyDeadLetters,
)
from ringlog.client.group.failures.causes import Cause, cause_of
from ringlog.tools.launch.ports import HOST, free_port
from tests.features.failures.test_pause_after_failures import running
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

GROUP = {"group_id": "g", "retry_backoff_ms": 1, "retry_backoff_max_ms": 20, "max_attempts": 2}


class Declined(Exception):
    pass


class GatewayDown(ValueError):
    pass


PAUSING = {**GROUP, "pause_after_failures": 3, "pause_on": [GatewayDown]}


def send(broker, *values):
    with BatchProducer(broker.address) as producer:
        for value in values:
            producer.send("t", value)


def dead_letters(broker):
    with Admin(broker.address) as admin:
        return admin.list_dead_letters("t", "g")


def work_off(broker, values, handler, settings):
    make_topic(broker.address, "t")
    send(broker, *values)
    with consumer_of(broker.address, "t", **settings) as consumer:
        consumer.run(handler, until_end=True)


def work_off_in_task_groups(broker, values, handler, settings):
    async def handle(record):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.to_thread(handler, record))

    async def main():
        async with AsyncConsumer("t", bootstrap_servers=broker.address, **settings) as consumer:
            await consumer.run(handle, until_end=True)

    make_topic(broker.address, "t")
    send(broker, *values)
    asyncio.run(main())


@pytest.mark.parametrize("run", [work_off, work_off_in_task_groups])
def test_handler_rejects_and_postpones_without_a_pause(broker, run):
    calls = []

    def handle(record):
        calls.append(time.monotonic())
        if record.value == b"declined":
            raise RejectRecord("card declined")
        raise RetryLater("busy", delay_ms=299.5 if record.attempt == 1 else None)

    run(broker, [b"declined", b"busy"], handle, GROUP | {"pause_after_failures": 1})
    letters = [(one.reason, one.attempts) for one in dead_letters(broker)]
    assert (letters, len(calls)) == ([("card declined", 1), ("busy", 2)], 3)
    assert calls[2] - calls[1] >= 0.25


@pytest.mark.parametrize(("error", "count"), [(Declined, 2), (ValueError, 9)])
def test_bad_jobs_get_exactly_their_attempts(broker, error, count):
    calls = []

    def handle(record):
        calls.append(record)
        raise error

    with pytest.raises(TooManyDeadLetters):
        work_off(broker, [b"bad"] * count, handle, PAUSING | {"max_pause_ms": 500})
    assert (len(calls), len(dead_letters(broker))) == (2 * count, count)


@pytest.mark.parametrize(("error", "count"), [(TimeoutError, 1), (GatewayDown, 1), (Declined, 3)])
def test_outage_uses_no_attempts(broker, error, count):
    calls = []

    def handle(record):
        calls.append(record)
        if len(calls) <= 2 * count + 1:
            raise error

    settings = {"max_attempts": 1 if error is GatewayDown else 3, "max_pause_ms": 60_000}
    work_off(broker, [b"good"] * count, handle, PAUSING | settings)
    assert dead_letters(broker) == []


@pytest.mark.parametrize("error", [TimeoutError, Declined])
def test_with_one_attempt_no_call_is_repeated(broker, caplog, error):
    calls = []

    def handle(record):
        calls.append(record.offset)
        raise error

    with pytest.raises(TooManyDeadLetters):
        work_off(broker, [b"payout"] * 5, handle, PAUSING | {"max_attempts": 1})
    assert sorted(calls) == list(range(5))
    assert len(dead_letters(broker)) == 5
    assert "has slowed down" in caplog.text


def test_success_as_an_outage_begins_costs_no_dead_letter(broker):
    calls = []

    def handle(record):
        calls.append(record.value)
        if record.value != b"finishing" and len(calls) <= 9:
            raise ConnectionError

    settings = PAUSING | {"max_attempts": 3, "retry_backoff_ms": 100, "retry_backoff_max_ms": 100}
    work_off(broker, [b"first", b"finishing", *[b"later"] * 3], handle, settings)
    assert dead_letters(broker) == []


def test_named_outage_of_one_record_ends_in_a_dead_letter(broker):
    def handle(record):
        if record.value == b"gone":
            raise GatewayDown

    make_topic(broker.address, "t")
    send(broker, b"gone", b"good")
    with running(consumer_of(broker.address, "t", **PAUSING, max_pause_ms=700), handle):
        (letter,) = until(lambda: send(broker, b"good") or dead_letters(broker))
    assert letter.reason.endswith("GatewayDown")


def test_outage_long_after_an_expired_pause_uses_no_attempts(broker):
    calls = []

    def handle(record):
        calls.append(record.value)
        if calls.count(b"good") < 3:
            raise ConnectionError

    make_topic(broker.address, "t")
    with running(consumer_of(broker.address, "t", **PAUSING, max_pause_ms=1_500), handle):
        send(broker, b"gone")
        until(lambda: dead_letters(broker))
        time.sleep(1.5)
        send(broker, b"good")
        until(lambda: calls.count(b"good") == 3)
    assert (calls.count(b"good"), len(dead_letters(broker))) == (3, 1)


def test_errors_of_real_libraries_are_classified():
    port = free_port()
    url = f"http://{HOST}:{port}"
    for call in (
        lambda: httpx.get(url, trust_env=False),
        lambda: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url),
        redis.Connection(HOST, port).connect,
    ):
        with pytest.raises(Exception, match="refused") as raised:
            call()
        for link in ("__cause__", "__context__"):
            wrapper = Declined()
            setattr(wrapper, link, raised.value)
            assert cause_of(raised.value, ()) is cause_of(wrapper, ()) is Cause.UNREACHABLE
    assert cause_of(sqlite3.IntegrityError(), ()) is Cause.BAD_DATA
    assert cause_of(FileNotFoundError(), ()) is Cause.UNKNOWN


@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_spare_replaces_a_late_handler_which_may_still_succeed(broker, mode):
    others_done = threading.Event()
    threads = {}

    def handle(record):
        threads[record.offset] = threading.current_thread()
        if record.offset == 0:
            assert others_done.wait(WAIT_TIMEOUT_S)
        elif record.offset == 20:
            others_done.set()
            threads[0].join(WAIT_TIMEOUT_S)
            done.append(not threads[0].is_alive())

    done = []
    make_topic(broker.address, "t")
    send(broker, *[b""] * 21)
    settings = GROUP | {"group_mode": mode, "max_processing_ms": 1_000, "max_attempts": 60}
    with consumer_of(broker.address, "t", **settings) as consumer:
        consumer.run(handle, until_end=True, spare_handlers=1)
        assert consumer.metrics().records_nacked == 0
    assert (done, len(threads), dead_letters(broker)) == ([True], 21, [])


@dataclass
class Line:
    count: int
    price: float


@pytest.mark.parametrize("library", ["msgspec", "pydantic"])
def test_dead_letter_names_every_invalid_field(broker, library):
    fields = {"lines": list[Line]} | {f"required_field_{n}_": int for n in range(20)}
    if library == "pydantic":
        kind = pydantic.create_model("Order", **fields)
    else:
        kind = make_dataclass("Order", fields.items())
    settings = GROUP | {"value_type": kind, "deserialization_errors": "dead-letter"}
    with pytest.raises(TooManyDeadLetters):
        work_off(broker, [b'{"lines": [{"count": "x", "price": "y"}]}'], print, settings)
    (letter,) = dead_letters(broker)
    assert "invalid lines.0.count, lines.0.price, required_field_0_" in letter.reason
    assert all(name in letter.traceback for name in fields)
