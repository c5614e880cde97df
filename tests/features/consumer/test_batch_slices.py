"""A series takes its next records in slices, with the same guarantees as an ordinary take."""

import asyncio
import threading
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count, groupby

import pytest

from ringlog.client import (
    Admin,
    AsyncConsumer,
    BatchProducer,
    DeserializationFailed,
    RejectRecord,
    TopicPartition,
)
from ringlog.client.consumer import record_decoder
from ringlog.client.consumer.handlers import call_series, slice_reader, worker_threads
from ringlog.client.consumer.poller import Poller
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.software import COMPILER, require
from tests.fixtures.waiting import until

RECORDS = 12_000
KEYS = 50
CHOSEN = 8_001
GROUP = {"group_id": "g", "retry_backoff_ms": 10, "value_deserializer": "json"}
PARTITIONS = [TopicPartition("t", number) for number in range(2)]


@pytest.fixture(autouse=True)
def in_slices(monkeypatch):
    """The places of the records that came in slices, however busy the machine is."""
    require(*COMPILER)
    monkeypatch.setattr(call_series, "QUICK_NS", 10**12)
    monkeypatch.setattr(call_series, "QUICK_ALONE_NS", 10**12)
    monkeypatch.setattr(call_series, "SERIES_WITH_SLICES_MS", 200)
    monkeypatch.setattr(record_decoder, "SLICE_BYTES", 1_000)
    monkeypatch.setattr(record_decoder, "RAW_SLICE_BYTES", 5_000)
    for module in (call_series, worker_threads):
        monkeypatch.setattr(module, "SERIES_MS", 200)
    places = []
    take_slice = record_decoder.RecordDecoder.take_slice

    def spy(*arguments):
        records = take_slice(*arguments)
        places.extend((one.partition, one.offset) for one in records)
        return records

    monkeypatch.setattr(record_decoder.RecordDecoder, "take_slice", spy)
    yield places
    assert len(places) > RECORDS // 20


def fill(broker, chosen=b'{"n": %d}' % CHOSEN, **settings):
    make_topic(broker.address, "t", partitions=2)
    with BatchProducer(broker.address, linger_ms=1_000, **settings) as producer:
        for n in range(RECORDS):
            value = chosen if n == CHOSEN else b'{"n": %d}' % n
            producer.send("t", value, key=str(n % KEYS), partition=n % 2)


def number(record):
    return 2 * record.offset + record.partition


def work_off(broker, handler=lambda _consumer, _record: None, concurrency=1, **settings):
    calls = []

    def note(record):
        calls.append(record)
        handler(consumer, record)

    with consumer_of(broker.address, "t", **GROUP | settings) as consumer:
        consumer.run(note, concurrency, until_end=True)
    return calls


def is_ordered(numbers, modulus):
    queues = defaultdict(list)
    for n in numbers:
        queues[n % modulus].append(n)
    return all(queue == sorted(queue) for queue in queues.values())


@pytest.mark.parametrize("parser", ["json", None])
def test_each_record_comes_once_and_in_order(broker, parser):
    fill(broker)
    calls = work_off(broker, value_deserializer=parser)
    assert sorted(map(number, calls)) == list(range(RECORDS))
    assert is_ordered(map(number, calls), KEYS)
    assert not parser or all(one.value == {"n": number(one)} for one in calls)


@pytest.mark.parametrize("retry_order", ["continue", "key", "block"])
def test_only_the_failing_records_use_attempts(broker, in_slices, retry_order):
    def handler(_consumer, record):
        is_due = len(failed) < 3 and len(in_slices) > 700 * (len(failed) + 1)
        if is_due and record.attempt == 1 and (record.partition, record.offset) in in_slices[-9:]:
            failed.append(number(record))
            raise ValueError("bad")

    fill(broker)
    failed = []
    calls = work_off(broker, handler, retry_order=retry_order)
    done = [number(one) for one in calls if one.attempt > 1 or number(one) not in failed]
    assert failed
    assert sorted(done) == list(range(RECORDS))
    assert [number(one) for one in calls if one.attempt > 1 and number(one) not in failed] == []
    assert retry_order == "continue" or is_ordered(done, KEYS if retry_order == "key" else 2)


@pytest.mark.parametrize(("stored", "value"), [(None, None), (b"Infinity", float("inf"))])
def test_unusual_values_are_delivered(broker, stored, value):
    fill(broker, stored)
    calls = work_off(broker)
    assert sorted(map(number, calls)) == list(range(RECORDS))
    assert [one.value for one in calls if number(one) == CHOSEN] == [value]


def test_an_invalid_value_ends_the_run_after_the_records_before_it(broker):
    fill(broker, b"{")
    seen = []
    with pytest.raises(DeserializationFailed) as caught:
        work_off(broker, lambda _, record: seen.append(number(record)))
    assert caught.value.record.value == b"{"
    assert [n for n in seen if n % 2] == list(range(1, CHOSEN, 2))


def test_an_invalid_value_is_dead_lettered(broker):
    fill(broker, b"{")
    calls = work_off(broker, deserialization_errors="dead-letter")
    assert sorted([CHOSEN, *map(number, calls)]) == list(range(RECORDS))
    with Admin(broker.address) as admin:
        assert [one.record.value for one in admin.list_dead_letters("t", "g")] == [b"{"]


def test_a_seek_from_the_handler_repeats_exactly_its_records(broker, in_slices):
    def handler(consumer, record):
        if not sought and len(in_slices) > 1_000:
            sought.append(record)
            consumer.seek("t", record.partition, record.offset - 300)

    fill(broker)
    sought = []
    counts = Counter(map(number, work_off(broker, handler)))
    last = number(sought[0])
    assert counts == Counter([*range(RECORDS), *range(last - 600, last + 1, 2)])


def test_pauses_from_another_thread_lose_and_repeat_nothing(broker):
    def disturb(consumer):
        while not done.wait(0.002):
            consumer.pause(PARTITIONS[0])
            consumer.resume(PARTITIONS[0])

    def handler(consumer, _record):
        if not threads:
            threads.append(threading.Thread(target=disturb, args=(consumer,)))
            threads[0].start()
        seen.append(None)
        if len(seen) == RECORDS // 2:
            done.set()
            threads[0].join()

    fill(broker)
    done, threads, seen = threading.Event(), [], []
    numbers = list(map(number, work_off(broker, handler)))
    assert sorted(numbers) == list(range(RECORDS))
    assert is_ordered(numbers, 2)


def test_a_close_from_the_handler_leaves_exactly_the_rest(broker, in_slices):
    def handler(consumer, _record):
        if len(in_slices) > 1_000:
            consumer.close()

    fill(broker)
    first = work_off(broker, handler)
    assert len(first) < RECORDS
    calls = first + work_off(broker)
    assert sorted(map(number, calls)) == list(range(RECORDS))
    assert {one.attempt for one in calls} == {1}


def test_a_second_member_takes_over_without_repeats(broker, in_slices):
    def handler(consumer, _record):
        if len(in_slices) > 1_000 and not threads:
            threads.append(threading.Thread(target=lambda: second.extend(work_off(broker))))
            threads[0].start()
            until(lambda: len(consumer.assignment) < 2)

    fill(broker)
    threads, second = [], []
    first = work_off(broker, handler)
    threads[0].join()
    assert second
    assert sorted(map(number, first + second)) == list(range(RECORDS))


def test_copies_for_another_group_are_not_delivered(broker, in_slices):
    def reject_some(_consumer, record):
        if record.offset < 700:
            raise RejectRecord("not yet")

    fill(broker)
    work_off(broker, reject_some, group_id="other")
    with Admin(broker.address) as admin:
        admin.redrive("t", "other", only_this_group=True)
    in_slices.clear()
    assert sorted(map(number, work_off(broker))) == list(range(RECORDS))


def test_several_workers_take_no_slices(broker, in_slices):
    fill(broker)
    assert len(work_off(broker, concurrency=4, value_deserializer=None)) == RECORDS
    assert in_slices == []
    assert len(work_off(broker, group_id="alone")) == RECORDS


def test_no_slice_is_taken_during_a_rebalance_callback(broker, in_slices):
    """The callback may still seek."""

    def on_assign(partitions):
        if partitions[0].topic == "more":
            counts.append(len(in_slices))
            until(lambda: not consumer._prefetched)
            counts.append(len(in_slices))

    def handler(_record):
        if len(in_slices) > 1_000 and not counts and consumer._prefetched:
            consumer.subscribe(["t", "more"], on_assign=on_assign)
            until(lambda: counts)

    fill(broker)
    make_topic(broker.address, "more")
    counts = []
    with consumer_of(broker.address, "t", **GROUP) as consumer:
        consumer.run(handler, until_end=True)
    assert counts[0] == counts[1]


def test_partitions_take_turns_within_large_batches(broker, monkeypatch):
    monkeypatch.setattr(slice_reader, "TURN_RECORDS", 100)
    fill(broker, batch_size=RECORDS)

    def wait_for_both_partitions(consumer, record):
        if record.offset == 0:
            until(lambda: all(one.chunks for one in consumer._fetcher.states.values()))

    partitions = [one.partition for one in work_off(broker, wait_for_both_partitions)]
    assert max(len(list(turn)) for _, turn in groupby(partitions)) <= 1_500


# -- With asyncio --


def work_off_in_a_task(broker, handler, stopped_by=(), **settings):
    """Return the calls that have finished. After `stopped_by`, the consumer runs again."""
    calls = []

    async def note(record):
        await handler(consumer, record)
        calls.append(record)

    async def main():
        async with consumer:
            while True:
                with suppress(*stopped_by):
                    return await asyncio.create_task(consumer.run(note, until_end=True), name="run")

    consumer = AsyncConsumer("t", bootstrap_servers=broker.address, **GROUP | settings)
    asyncio.run(main())
    return calls


async def sometimes_yield(_consumer, record):
    if record.offset % 97 == 0:
        await asyncio.sleep(0)


def assert_each_once_and_in_order(calls):
    assert sorted(map(number, calls)) == list(range(RECORDS))
    assert is_ordered(map(number, calls), 2)
    assert {one.attempt for one in calls} == {1}


@pytest.mark.parametrize("parser", ["json", None])
def test_a_task_gets_each_record_once_and_in_order(broker, parser):
    fill(broker)
    calls = work_off_in_a_task(broker, sometimes_yield, value_deserializer=parser)
    assert_each_once_and_in_order(calls)


def test_a_pause_while_the_handler_awaits_loses_and_repeats_nothing(broker):
    async def handler(consumer, record):
        if record.offset % 1_100 == 1_000:
            loop = asyncio.get_running_loop()
            loop.call_soon(consumer.pause, *PARTITIONS)
            loop.call_later(0.01, consumer.resume, *PARTITIONS)
            await asyncio.sleep(0)

    fill(broker)
    assert_each_once_and_in_order(work_off_in_a_task(broker, handler))


def test_a_cancelled_run_leaves_exactly_the_rest(broker, in_slices):
    async def handler(_consumer, record):
        if not cancelled and (record.partition, record.offset) in in_slices[-9:-5]:
            cancelled.extend(one.cancel() for one in asyncio.all_tasks() if one.get_name() == "run")
            await asyncio.Event().wait()

    fill(broker)
    cancelled = []
    calls = work_off_in_a_task(broker, handler, [asyncio.CancelledError])
    assert cancelled
    assert sorted(map(number, calls)) == list(range(RECORDS))
    assert {one.attempt for one in calls} == {1}


class Interrupt(BaseException):
    """Like KeyboardInterrupt, which would also end the event loop."""


@pytest.mark.parametrize("is_after", [False, True])
@pytest.mark.parametrize(
    ("owner", "name"), [(record_decoder.RecordDecoder, "take_slice"), (Poller, "queue_short_take")]
)
def test_ctrl_c_during_a_slice_loses_nothing(broker, monkeypatch, owner, name, is_after):
    original = getattr(owner, name)
    calls = count(1)

    def interrupted(*arguments):
        if next(calls) % 7:
            return original(*arguments)
        if is_after:
            original(*arguments)
        raise Interrupt

    fill(broker)
    monkeypatch.setattr(owner, name, interrupted)
    assert_each_once_and_in_order(work_off_in_a_task(broker, sometimes_yield, [Interrupt]))
    assert next(calls) > 14
