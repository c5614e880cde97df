"""`run` starts quick records in series, with the same guarantees as for one at a time."""

import asyncio
import threading
from collections import defaultdict

import pytest

from ringlog.client import Admin, AsyncConsumer, BatchProducer, RinglogError, TopicPartition
from ringlog.client.aio import worker_tasks
from ringlog.client.consumer.handlers import call_series, worker_threads
from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.joining.rebalance_listener import Notice
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

RECORDS = 900
KEYS = 7
CHOSEN = 700
"""Where a test does something. Several workers get their first series after 500 records."""
GROUP = {"group_id": "g", "retry_backoff_ms": 10, "value_deserializer": int}
PARTITION = TopicPartition("t", 0)


@pytest.fixture(autouse=True)
def series_sizes(broker, monkeypatch):
    """Fills the topic, and makes every record count as quick however busy the machine is."""
    make_topic(broker.address, "t", partitions=1)
    with BatchProducer(broker.address) as producer:
        for number in range(RECORDS):
            producer.send("t", str(number), key=str(number % KEYS))
    monkeypatch.setattr(call_series, "QUICK_NS", 10**12)
    monkeypatch.setattr(call_series, "QUICK_ALONE_NS", 10**12)
    for module in (call_series, worker_threads, worker_tasks):
        monkeypatch.setattr(module, "SERIES_MS", 200)
    sizes, begin = [], PrefetchQueue.begin_series

    def spy(queue, entry, records, *arguments, **options):
        sizes.append(len(records))
        return begin(queue, entry, records, *arguments, **options)

    monkeypatch.setattr(PrefetchQueue, "begin_series", spy)
    return sizes


def work_off(broker, handler, concurrency=1, **settings):
    """Run `handler(consumer, record)` for every record."""
    with consumer_of(broker.address, "t", **GROUP | settings) as consumer:
        consumer.run(lambda record: handler(consumer, record), concurrency, until_end=True)


def work_off_async(broker, handler, concurrency=1):
    async def main():
        async with AsyncConsumer("t", bootstrap_servers=broker.address, **GROUP) as consumer:
            await consumer.run(handler, concurrency, until_end=True)

    asyncio.run(main())


def dead_letters(broker):
    with Admin(broker.address) as admin:
        return [int(one.record.value) for one in admin.list_dead_letters("t", "g")]


@pytest.mark.parametrize("retry_order", ["continue", "key", "block"])
def test_only_the_failing_record_uses_attempts(broker, series_sizes, retry_order):
    calls = []

    def handler(_consumer, record):
        calls.append((record.value, record.attempt))
        if record.value == CHOSEN:
            raise ValueError("bad")

    work_off(broker, handler, max_attempts=2, retry_order=retry_order)
    assert max(series_sizes) > 20
    assert sorted(calls) == sorted([*((number, 1) for number in range(RECORDS)), (CHOSEN, 2)])
    assert dead_letters(broker) == [CHOSEN]
    waiting = {"continue": None, "key": CHOSEN + KEYS, "block": CHOSEN + 1}[retry_order]
    assert waiting is None or calls.index((CHOSEN, 2)) < calls.index((waiting, 1))


@pytest.mark.parametrize("key_deserializer", [None, bytes.decode])
def test_a_slow_record_holds_up_only_its_own_key(broker, key_deserializer):
    done = []
    others = {number for number in range(RECORDS) if number < CHOSEN or (number - CHOSEN) % KEYS}

    def handler(_consumer, record):
        if record.value == CHOSEN:
            until(lambda: others <= set(done))
            assert set(done) == others
        done.append(record.value)

    work_off(broker, handler, 2, key_deserializer=key_deserializer, max_attempts=1)
    assert sorted(done) == list(range(RECORDS))
    by_key = defaultdict(list)
    for number in done:
        by_key[number % KEYS].append(number)
    assert all(numbers == sorted(numbers) for numbers in by_key.values())


def test_a_slow_task_holds_up_only_its_own_key(broker, series_sizes):
    done = []
    others = {number for number in range(RECORDS) if number < CHOSEN or (number - CHOSEN) % KEYS}

    async def handler(record):
        if record.value == CHOSEN:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while not others <= set(done):
                    await asyncio.sleep(0.01)
            assert set(done) == others
        assert record.attempt == 1
        done.append(record.value)

    work_off_async(broker, handler, 2)
    assert series_sizes
    assert sorted(done) == list(range(RECORDS))


def test_a_hung_handler_is_blamed_on_its_own_record(broker):
    released, done = threading.Event(), []

    def handler(record):
        if record.value == CHOSEN:
            released.wait(WAIT_TIMEOUT_S)
        done.append((record.value, record.attempt))

    settings = GROUP | {"max_processing_ms": 1000, "max_attempts": 1}
    with consumer_of(broker.address, "t", **settings) as consumer:
        stop = threading.Thread(
            target=lambda: until(lambda: dead_letters(broker)) and released.set()
        )
        stop.start()
        consumer.run(handler, until_end=True, spare_handlers=1)
        stop.join()
    assert dead_letters(broker) == [CHOSEN]
    assert {(number, 1) for number in range(RECORDS) if number != CHOSEN} <= set(done)


def test_position_and_extend_know_the_running_record(broker):
    seen = []

    def handler(consumer, record):
        if record.value == CHOSEN:
            seen.append(consumer.position(PARTITION))
        if record.value == CHOSEN + 50:
            consumer.extend(record, 60_000)
            threading.Event().wait(1.5)

    work_off(broker, handler, max_processing_ms=1000, max_attempts=1)
    assert seen == [CHOSEN + 1]
    assert dead_letters(broker) == []


def test_a_seek_in_the_handler_applies_to_the_next_record(broker):
    done = []

    def handler(record):
        done.append(record.value)
        if record.value == CHOSEN:
            consumer.seek("t", 0, RECORDS - 1)
        if record.value == RECORDS - 1:
            consumer.close()

    with consumer_of(broker.address, "t", **GROUP) as consumer:
        consumer.run(handler)
    assert done == [*range(CHOSEN + 1), RECORDS - 1]


def test_an_exit_in_a_series_loses_no_record(broker):
    done = []

    def handler(_consumer, record):
        if (record.value, record.attempt) == (CHOSEN, 1):
            raise SystemExit
        done.append(record.value)

    with pytest.raises(SystemExit):
        work_off(broker, handler)
    assert done == list(range(CHOSEN))
    work_off(broker, handler)
    assert sorted(done) == list(range(RECORDS))


def test_a_cancellation_fails_only_its_own_record(broker):
    calls = []

    async def handler(record):
        calls.append((record.value, record.attempt))
        if calls[-1] == (CHOSEN, 1):
            asyncio.current_task().cancel()
        else:
            await asyncio.sleep(0)

    work_off_async(broker, handler)
    assert sorted(calls) == sorted([*((number, 1) for number in range(RECORDS)), (CHOSEN, 2)])


def test_slow_handlers_get_no_series(broker, series_sizes, monkeypatch):
    monkeypatch.setattr(call_series, "QUICK_NS", 30_000)
    work_off(broker, lambda *_: threading.Event().wait(0.0002), 4)
    assert series_sizes == []


def test_a_handler_that_cancels_run_is_the_last(broker):
    done, runs = [], []

    async def handler(record):
        done.append(record.value)
        if record.value == CHOSEN:
            runs[0].cancel()

    async def main():
        async with AsyncConsumer("t", bootstrap_servers=broker.address, **GROUP) as consumer:
            runs.append(asyncio.create_task(consumer.run(handler)))
            await asyncio.wait(runs)

    asyncio.run(main())
    assert done == list(range(CHOSEN + 1))


def test_a_pending_event_comes_before_the_next_record(broker):
    done = []

    def handler(consumer, record):
        done.append(record.value)
        if record.value == CHOSEN:
            with consumer._changed:  # as a response does, between two steps of the I/O thread
                consumer._group.core.notify(Notice([], [], RinglogError("refused")))

    with pytest.raises(RinglogError, match="refused"):
        work_off(broker, handler)
    assert done == list(range(CHOSEN + 1))
