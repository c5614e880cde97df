"""The records of a large batch are parsed as they are decoded, and keep their stored form."""

import asyncio
import gc
import threading
import time
import weakref
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass

import pytest

from ringlog.client import (
    Admin,
    AsyncBatchProducer,
    AsyncConsumer,
    BatchProducer,
    DeserializationFailed,
    RejectRecord,
    TooManyDeadLetters,
)
from ringlog.client.runtime import handler_sends
from ringlog.storage.records.lazy import LazyRecords
from tests.fixtures.clients import consumer_of, make_topic
from tests.fixtures.consumer_group import GROUP, TOPIC, member, wait_for_group

COUNT = 6_000
KEYS = 7
NOW_MS = int(time.time() * 1000) - 60_000


def fill(broker, count=COUNT, key_of=lambda n: f"é{n % KEYS}"):
    make_topic(broker.address, TOPIC, 0)
    with BatchProducer(broker.address, value_serializer="json", linger_ms=1_000) as producer:
        for number in range(count):
            producer.send(TOPIC, {"n": number}, key_of(number))


@pytest.mark.parametrize("form", ["run", "poll"])
def test_text_keys_keep_their_order_around_a_retry(broker, form):
    fill(broker)
    done = []

    def handle(record):
        assert record.key == f"é{record.offset % KEYS}"
        if record.offset % 1_500 == 1_499 and record.attempt == 1:
            raise LookupError
        done.append(record.value["n"])

    with member(broker.address, key_deserializer=bytes.decode, value_deserializer="json") as reader:
        if form == "run":
            reader.run(handle, until_end=True)
        while len(done) < COUNT:
            for record in reader.poll(10):
                try:
                    handle(record)
                except LookupError as error:
                    reader.nack(record, reason=error)
                else:
                    reader.ack(record)
    for key in range(KEYS):
        assert [n for n in done if n % KEYS == key] == list(range(key, COUNT, KEYS))


def test_key_keeps_its_order_if_a_record_fails_during_the_parsing(broker, monkeypatch):
    fill(broker, 1_000)
    with member(broker.address, key_deserializer=bytes.decode) as consumer:
        *others, failed = consumer.poll(10)
        consumer.ack(others)
        parse = LazyRecords.parsed

        def fail_and_parse(*arguments):
            if bytes.decode in arguments:
                monkeypatch.undo()
                consumer.nack(failed, 60_000)  # as another thread may
            return parse(*arguments)

        monkeypatch.setattr(LazyRecords, "parsed", fail_and_parse)
        later = consumer.poll(10)
    assert later
    assert failed.key not in {one.key for one in later}


def fill_with_json_strings(broker):
    """Each value is a JSON string of digits, so parsing it twice would give a number."""
    make_topic(broker.address, TOPIC, 0)
    with BatchProducer(broker.address, linger_ms=1_000) as producer:
        for number in range(1_000):
            producer.send(TOPIC, b'"%d"' % number, b"key", timestamp_ms=NOW_MS + number)


def test_failed_batch_is_decoded_again_from_its_stored_values(broker):
    fill_with_json_strings(broker)
    calls = []

    def handle(records):
        calls.append([one.value for one in records])
        if len(calls) == 1:
            raise LookupError

    with member(broker.address, value_deserializer="json") as consumer:
        consumer.run_batches(handle, until_end=True)
    assert [value for call in calls[1:] for value in call] == list(map(str, range(1_000)))


def test_replay_of_a_time_range_parses_each_record_once(broker):
    fill_with_json_strings(broker)
    settings = {"key_deserializer": bytes.decode, "value_deserializer": "json"}
    with consumer_of(broker.address, **settings) as consumer:
        records = list(consumer.replay(TOPIC, NOW_MS + 100, NOW_MS + 900))
    assert [one.value for one in records] == list(map(str, range(100, 900)))


def test_other_group_skips_a_large_batch_that_was_redriven_for_one_group(broker):
    def reject(_record):
        raise RejectRecord

    fill(broker, 400)
    with member(broker.address) as consumer, suppress(TooManyDeadLetters):
        consumer.run(reject, until_end=True)
    with Admin(broker.address) as admin:
        assert admin.redrive(TOPIC, GROUP).redriven == 400
    got = []
    with member(broker.address, group_id="other", value_deserializer="json") as consumer:
        consumer.run_batches(got.extend, until_end=True)
    assert [one.value["n"] for one in got] == list(range(400))


@pytest.mark.parametrize("bad_key", [None, b"\xff"])
def test_key_that_is_not_text_fails_only_its_own_record(broker, bad_key):
    fill(broker, 400, key_of=lambda n: bad_key if n == 300 else "good")
    with member(broker.address, key_deserializer=bytes.decode) as consumer:
        records = consumer.poll(10)
        assert [one.key for one in records] == ["good"] * 300
        with pytest.raises(DeserializationFailed, match="at offset 300"):
            consumer.poll(10)


@pytest.mark.parametrize("is_async", [False, True])
def test_quick_batch_handler_gets_full_batches_and_fresh_values_after_a_failure(broker, is_async):
    fill(broker, COUNT + 3)
    kept, failed = [], []

    def handle(records):
        if records[0].offset >= 4_000 and not failed:
            failed.append([one.value.clear() for one in records])
            raise LookupError
        kept.append(records)

    async def handle_async(records):
        handle(records)

    async def run_async():
        settings = {"group_id": GROUP, "bootstrap_servers": broker.address}
        async with AsyncConsumer(TOPIC, value_deserializer="json", **settings) as consumer:
            await consumer.run_batches(handle_async, max_records=100, until_end=True)

    if is_async:
        asyncio.run(run_async())
    else:
        with member(broker.address, value_deserializer="json") as consumer:
            consumer.run_batches(handle, max_records=100, until_end=True)
    assert [one.value["n"] for batch in kept for one in batch] == list(range(COUNT + 3))
    assert max(map(len, kept)) == 100
    assert len(kept) < 70


def test_quick_batch_handler_gets_records_that_arrive_after_a_backlog(broker):
    fill(broker)
    with BatchProducer(broker.address) as producer, member(broker.address) as consumer:
        offsets = []

        def handle(records):
            offsets.append(records[-1].offset)
            if offsets[-1] == COUNT + 2:
                consumer.close()
            elif offsets[-1] >= COUNT - 1:
                threading.Timer(0.05, producer.send, (TOPIC, b"late")).start()

        consumer.run_batches(handle)
    assert offsets[-3:] == [COUNT, COUNT + 1, COUNT + 2]


def test_future_is_waited_for_after_many_plain_results(broker):
    fill(broker)
    attempts = []

    def handle(record):
        if record.offset != 5_000:
            return record.offset
        attempts.append(record.attempt)
        result = Future()
        finish = result.set_result if record.attempt > 1 else result.set_exception
        threading.Timer(0.01, finish, (LookupError(),)).start()
        return result

    with member(broker.address) as consumer:
        consumer.run(handle, until_end=True)
    assert attempts == [1, 2]


def test_record_that_waits_for_its_send_does_not_keep_its_value(broker):
    @dataclass
    class Value:
        data: bytes

    fill(broker, 1_500)
    make_topic(broker.address, "sent", 0)
    values, alive = [], []
    with (
        BatchProducer(broker.address, linger_ms=60_000) as producer,
        member(broker.address, value_deserializer=Value) as consumer,
    ):

        def forward(record):
            values.append(weakref.ref(record.value))
            producer.send("sent", b"")
            if len(values) == 1_500:
                gc.collect()
                alive.append(values[0]())
                producer.flush()

        consumer.run(forward, until_end=True)
    assert alive == [None]
    wait_for_group(broker.address, lambda group: group.lag == 0)


def test_sends_are_not_noted_after_an_asyncio_run(broker):
    fill(broker, 1)

    async def run():
        async with AsyncConsumer(TOPIC, group_id=GROUP, bootstrap_servers=broker.address) as reader:
            gc.collect()
            before = len(handler_sends.HAS_WORKERS)
            await reader.run(lambda _: asyncio.sleep(0), concurrency=3, until_end=True)
            return len(handler_sends.HAS_WORKERS) - before

    assert asyncio.run(run()) == 0


def test_cancelled_waiter_leaves_its_batch_to_the_other_waiters(broker):
    make_topic(broker.address, TOPIC, 0)

    async def send():
        async with AsyncBatchProducer(broker.address, linger_ms=60_000) as producer:
            deliveries = [await producer.send(TOPIC, b"") for _ in range(50)]
            first, *others = map(asyncio.ensure_future, deliveries)
            await asyncio.sleep(0)
            first.cancel()
            return await asyncio.wait_for(asyncio.gather(*others), 30)

    assert [one.offset for one in asyncio.run(send())] == list(range(1, 50))
