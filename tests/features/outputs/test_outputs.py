"""`output=` of `run` and `run_batches`: what is sent, and what a failure costs."""

import asyncio
import dataclasses
import threading
import time
from collections.abc import Iterator

import pytest
from msgspec import structs

from ringlog.client import (
    BadRecords,
    BatchProducer,
    Consumer,
    InvalidArgument,
    Output,
    RecordTooLarge,
    RejectRecord,
    UnknownTopic,
)
from ringlog.client.outputs import queue, results, writer
from ringlog.idempotency import MemoryStore, idempotent
from tests.features.transactions.native.pipeline import dead_letters_of, failing_at, numbers_except
from tests.fixtures.waiting import until

TRACE = ("traceparent", b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")
TIME_MS = 1_700_000_000_000


@dataclasses.dataclass
class Event:
    number: int


@dataclasses.dataclass
class Countdown:
    left: int

    def __iter__(self):
        return self

    def __next__(self):
        if not self.left:
            raise StopIteration
        self.left -= 1
        return Event(5)


def fill_with_keys(pipeline, count, keys=3, partitions=1, **record):
    pipeline.admin.create_topic(pipeline.source, partitions=partitions)
    with BatchProducer(pipeline.address) as producer:
        for number in range(count):
            producer.send(pipeline.source, str(number), key=number % keys, **record)


def stored(pipeline, topic=None):
    with Consumer(bootstrap_servers=pipeline.address) as reader:
        return list(reader.replay(topic or pipeline.sink))


def with_key(result, key):
    """Say the key that a result of `run` has by default."""
    if isinstance(result, Iterator):
        return (with_key(one, key) for one in result)
    if isinstance(result, Output):
        return structs.replace(result, key=key) if result.key is Output(0).key else result
    return None if result is None else Output(result, key=key)


def run(pipeline, kind, function, **settings):
    """Apply a function of one record in each of the ways that there are."""

    def for_batch(records):
        return [with_key(function(one), one.key) for one in records]

    async def awaited(record):
        await asyncio.sleep(0)
        return function(record)

    async def run_async():
        async with pipeline.async_consumer(**settings) as consumer:
            if kind == "async":
                await consumer.run(awaited, 4, **options)
            else:
                await consumer.run_batches(awaited_batch, 16, **options)

    async def awaited_batch(records):
        return for_batch(records)

    options = {"until_end": True, "output": pipeline.sink}
    if kind.startswith("async"):
        asyncio.run(run_async())
    elif kind == "batches":
        pipeline.consumer(**settings).run_batches(for_batch, 16, **options)
    else:
        pipeline.consumer(**settings).run(function, 4 if kind == "threads" else 1, **options)


KINDS = pytest.mark.parametrize("kind", ["run", "threads", "batches", "async", "async batches"])


@KINDS
def test_result_is_sent_with_the_key_timestamp_and_trace_of_its_record(pipeline, kind):
    results = [{"a": 1}, b"\xff", "é", None, [1, 2], Event(5), 0, False]
    fill_with_keys(pipeline, len(results), 1, timestamp_ms=TIME_MS, headers=[TRACE, ("own", "x")])
    run(pipeline, kind, lambda record: results[int(record.value)], key_deserializer="json")
    records = stored(pipeline)
    expected = [b'{"a":1}', b"\xff", "é".encode(), b"[1,2]", b'{"number":5}', b"0", b"false"]
    assert [one.value for one in records] == expected
    assert {(one.key, one.timestamp, one.headers) for one in records} == {(b"0", TIME_MS, (TRACE,))}


@pytest.mark.parametrize("headers", [[], [TRACE], [("own", "x")], [("own", None), TRACE]])
def test_returned_and_yielded_results_are_sent_alike(pipeline, headers):
    """A returned value takes a shorter path."""
    fill_with_keys(pipeline, 4, 1, timestamp_ms=TIME_MS, headers=headers)
    results = [Event(5), Event(5), iter([Event(5)]), Countdown(1)]
    run(pipeline, "run", lambda record: results[int(record.value)])
    sent = [(one.value, one.key, one.timestamp, one.headers) for one in stored(pipeline)]
    assert sent == [(b'{"number":5}', b"0", TIME_MS, (TRACE,) if TRACE in headers else ())] * 4


def test_generator_sends_several_and_output_chooses_where(pipeline):
    fill_with_keys(pipeline, 1, headers=[TRACE])
    other = f"{pipeline.name}-other"
    pipeline.admin.create_topic(other)

    def split(record):
        yield {"n": 1}
        yield None
        yield Output(None, key=7)
        yield Output("x", key=None, topic=other, headers={"kind": "copy"})

    pipeline.consumer().run(split, until_end=True, output=pipeline.sink)
    assert [(one.key, one.value) for one in stored(pipeline)] == [(b"0", b'{"n":1}'), (b"7", None)]
    (copy,) = stored(pipeline, other)
    assert (copy.key, copy.value, copy.headers) == (None, b"x", (("kind", b"copy"), TRACE))


@pytest.mark.parametrize("batches", [False, True])
def test_async_generator_sends_several(pipeline, batches):
    pipeline.fill(3)

    async def twice(given):
        for record in given if batches else [given]:
            yield record.value
            yield record.value

    async def main():
        async with pipeline.async_consumer() as consumer:
            method = consumer.run_batches if batches else consumer.run
            await method(twice, until_end=True, output=pipeline.sink)

    asyncio.run(main())
    assert pipeline.output() == [0, 0, 1, 1, 2, 2]


@KINDS
@pytest.mark.parametrize("mode", ["ordered", "shared"])
def test_failed_call_sends_nothing_and_costs_no_other_attempt(pipeline, kind, mode):
    fill_with_keys(pipeline, 60)
    work = failing_at(7, 30)

    def function(record):
        yield record.value
        work(record)

    run(pipeline, kind, function, group_mode=mode)
    assert sorted(pipeline.output()) == numbers_except(60, 7, 30)
    until(lambda: sorted(pipeline.dead_letters()) == dead_letters_of(7, 30), pipeline.dead_letters)


UNSTORABLE = {
    "not JSON": object,
    "too large for the topic": lambda: b"x" * 3_000,
    "too large for the broker": lambda: b"x" * 20_000_000,
    "unknown topic": lambda: Output(b"", topic="no-such-topic"),
    "endless": lambda: iter(bytes, None),
}


@pytest.mark.parametrize(
    ("kind", "problem"),
    [
        *(("run", one) for one in UNSTORABLE),
        *((one, "too large for the topic") for one in ("threads", "batches", "async")),
        ("batches", "not JSON"),
    ],
)
def test_output_that_cannot_be_stored_fails_its_own_record(pipeline, kind, problem):
    fill_with_keys(pipeline, 90)
    work = failing_at()

    def function(record):
        return UNSTORABLE[problem]() if record.offset in {7, 50} else work(record)

    run(pipeline, kind, function)
    assert sorted(pipeline.output()) == numbers_except(90, 7, 50)
    letters = pipeline.dead_letters
    until(lambda: sorted(one[:2] for one in letters()) == [(7, 2), (50, 2)], letters)


@KINDS
@pytest.mark.parametrize("order", ["key", "block"])
def test_later_records_of_a_key_wait_for_the_retry_of_a_refused_output(pipeline, kind, order):
    fill_with_keys(pipeline, 90)

    def function(record):
        return b"x" * 3_000 if (record.offset, record.attempt) == (7, 1) else record.value

    run(pipeline, kind, function, retry_order=order)
    output = pipeline.output()
    assert sorted(output) == list(range(90))
    assert [one for one in output if one % 3 == 1] == list(range(1, 90, 3))


def test_batch_with_a_refused_output_is_split_until_its_record_is_alone(pipeline):
    fill_with_keys(pipeline, 40)

    def function(records):
        for record in records:
            yield b"x" * 3_000 if record.offset == 7 else record.value

    pipeline.consumer().run_batches(function, 16, until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == numbers_except(40, 7)
    assert {one.key for one in stored(pipeline)} == {None}
    until(lambda: [one[:2] for one in pipeline.dead_letters()] == [(7, 2)], pipeline.dead_letters)


def test_batch_that_names_a_bad_record_sends_the_others_once(pipeline):
    fill_with_keys(pipeline, 20)

    def function(records):
        yield from (one.value for one in records)
        if bad := {at: "bad" for at, one in enumerate(records) if one.offset == 7}:
            raise BadRecords(bad)

    pipeline.consumer().run_batches(function, until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == numbers_except(20, 7)


@pytest.mark.parametrize("answer", ["nack", "reject"])
def test_batch_sends_nothing_that_it_yielded_for_a_record_that_it_failed(pipeline, answer):
    pipeline.fill(20)
    consumer = pipeline.consumer()

    def function(records):
        for record in records:
            yield record.value
            if record.offset == 7:
                getattr(consumer, answer)(record)

    consumer.run_batches(function, until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == numbers_except(20, 7)
    until(lambda: [one[0] for one in pipeline.dead_letters()] == [7], pipeline.dead_letters)


@pytest.mark.parametrize("fault", ["nack", "reject", "no JSON", "refused"])
def test_list_in_another_order_loses_no_output_for_a_bad_record(pipeline, fault):
    fill_with_keys(pipeline, 20, 20)
    consumer = pipeline.consumer()

    def result_of(record):
        if record.offset != 7:
            return Output(record.value, key=record.key)
        if fault in ("nack", "reject"):
            getattr(consumer, fault)(record)
            return None
        return Output(object() if fault == "no JSON" else b"x" * 3_000, key=record.key)

    def function(records):
        return [result_of(one) for one in reversed(records)]

    consumer.run_batches(function, until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == numbers_except(20, 7)
    until(lambda: [one[0] for one in pipeline.dead_letters()] == [7], pipeline.dead_letters)


def test_list_with_none_for_a_rejected_record_repeats_no_call(pipeline):
    pipeline.fill(20)
    consumer = pipeline.consumer()
    calls = []

    def function(records):
        calls.extend(one.offset for one in records)
        for record in records:
            if record.offset == 7:
                consumer.reject(record)
        return [None if one.offset == 7 else Output(one.value, key=None) for one in records]

    consumer.run_batches(function, until_end=True, output=pipeline.sink)
    assert calls == list(range(20))
    assert pipeline.output() == numbers_except(20, 7)


@pytest.mark.parametrize("is_list", [False, True])
def test_queued_batch_that_loses_a_record_is_called_again(pipeline, monkeypatch, is_list):
    pipeline.fill(20)
    consumer = pipeline.consumer()
    is_lost = threading.Event()
    write_all = writer.OutputWriter._write_all
    monkeypatch.setattr(
        writer.OutputWriter, "_write_all", lambda self: is_lost.wait(60) and write_all(self)
    )
    earlier = []

    def function(records):
        if len(earlier) > 7 and not is_lost.is_set():
            consumer.reject(earlier[7])
            is_lost.set()
        earlier.extend(records)
        outputs = [Output(one.value, key=None) for one in reversed(records)]
        return outputs if is_list else iter(outputs)

    consumer.run_batches(function, 10, until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == numbers_except(20, 7)


def test_batch_that_fails_after_its_records_were_taken_back_keeps_the_order(pipeline, monkeypatch):
    fill_with_keys(pipeline, 8, 1)
    consumer = pipeline.consumer()
    is_second = threading.Event()
    write_all = writer.OutputWriter._write_all
    monkeypatch.setattr(
        writer.OutputWriter, "_write_all", lambda self: is_second.wait(60) and write_all(self)
    )

    def function(records):
        if not is_second.is_set() and records[0].offset == 0:
            return [Output(b"x" * 3_000, key=one.key) for one in records]
        if not is_second.is_set():
            is_second.set()  # the refusal of the first batch now takes both batches back
            queued = consumer._in_group("run").core.backlog.prefetched
            until(lambda: len(queued) == 8)
            raise LookupError
        return [Output(one.value, key=one.key) for one in records]

    consumer.run_batches(function, 4, until_end=True, output=pipeline.sink)
    assert pipeline.output() == list(range(8))


@pytest.mark.parametrize(("count", "value"), [(100_000, b""), (32, bytes(2**20))], ids=["n", "MiB"])
def test_one_call_may_yield_up_to_the_documented_limits(count, value):
    assert len(results.serialized(iter([value] * count)).items) == count
    with pytest.raises(RecordTooLarge, match="one call"):
        results.serialized(iter([value] * (count + 1)))


def test_record_that_the_handler_rejects_has_no_output(pipeline):
    pipeline.fill(5)
    consumer = pipeline.consumer()

    def function(record):
        if record.offset == 2:
            consumer.reject(record)
        return record.value

    consumer.run(function, until_end=True, output=pipeline.sink)
    assert pipeline.output() == [0, 1, 3, 4]


def test_scattered_failures_start_no_pause(pipeline, caplog):
    pipeline.fill(600)

    def function(record):
        if record.offset % 6 == 5:
            raise RuntimeError("of no known kind")
        return record.value

    run(pipeline, "run", function, max_attempts=1)
    assert len(pipeline.output()) == 500
    assert "slowed down" not in caplog.text


def test_mistakes_end_the_run_before_any_record_is_used(pipeline):
    pipeline.fill(5)
    consumer = pipeline.consumer()
    options = {"until_end": True, "output": pipeline.sink}

    async def never_awaited(record):
        return record.value

    with pytest.raises(UnknownTopic):
        consumer.run(str, output="no-such-topic")
    with pytest.raises(InvalidArgument, match="idempotent"):
        consumer.run(idempotent(MemoryStore(), name="n")(str), **options)
    with pytest.raises(InvalidArgument, match="never awaited"):
        consumer.run(lambda record: never_awaited(record), **options)  # noqa: PLW0108 hides it
    consumer.run(failing_at(), **options)
    assert pipeline.output() == list(range(5))


def test_a_handlers_own_ack_fails_only_that_record(pipeline, caplog):
    def skip_one(record):
        return consumer.ack(record) if record.value == b"2" else record.value

    pipeline.fill(5)
    consumer = pipeline.consumer()
    consumer.run(skip_one, until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == [0, 1, 3, 4]
    assert "without its output" in caplog.text


def test_deleted_output_topic_ends_the_run_and_uses_no_attempt(pipeline):
    pipeline.fill(5)
    consumer = pipeline.consumer()

    def function(record):
        if record.offset == 0:
            pipeline.admin.delete_topic(pipeline.sink)
        return record.value

    with pytest.raises(UnknownTopic):
        consumer.run(function, output=pipeline.sink)
    pipeline.admin.create_topic(pipeline.sink)
    consumer.run(failing_at(), until_end=True, output=pipeline.sink)
    assert sorted(pipeline.output()) == list(range(5))


def test_slow_call_is_in_no_transaction(pipeline):
    pipeline.fill(3)

    def function(record):
        if record.offset == 2:
            pipeline.wait_for_output([0, 1])
            until(lambda: [one.state for one in own_ids(pipeline)] == ["committed"])
        return record.value

    run(pipeline, "run", function)
    assert pipeline.output() == [0, 1, 2]


def own_ids(pipeline):
    listed = pipeline.admin.list_transactions(include_finished=True)
    return [one for one in listed if one.transactional_id.startswith(f"{pipeline.name}.")]


def test_members_and_restarts_share_few_ids(pipeline):
    fill_with_keys(pipeline, 0, partitions=4)
    for turn in range(3):
        consumers = [pipeline.consumer() for _ in range(2)]
        threads = [
            threading.Thread(target=one.run, args=[failing_at()], kwargs={"output": pipeline.sink})
            for one in consumers
        ]
        for thread in threads:
            thread.start()
        with BatchProducer(pipeline.address) as producer:
            for number in range(200 * turn, 200 * (turn + 1)):
                producer.send(pipeline.source, str(number), key=number)
        pipeline.wait_for_output(range(200 * (turn + 1)), sorted)
        for consumer, thread in zip(consumers, threads, strict=True):
            consumer.close()
            thread.join()
    assert 1 <= len(own_ids(pipeline)) <= 2


def test_stuck_output_stops_the_calls_and_fails_no_record(pipeline, monkeypatch):
    monkeypatch.setattr(queue, "MAX_QUEUED_BYTES", 2_000)
    monkeypatch.setattr(queue, "SLOW_MS", 1_500)
    is_free = threading.Event()
    write = writer.OutputWriter._write
    monkeypatch.setattr(
        writer.OutputWriter, "_write", lambda *given: is_free.wait() and write(*given)
    )
    pipeline.fill(100)
    consumer = pipeline.consumer(max_processing_ms=1_000, max_attempts=1, ack_timeout_ms=1_000)
    calls = []

    def function(record):
        calls.append(record.offset)
        time.sleep(0.001)
        return record.value

    options = {"until_end": True, "output": pipeline.sink}
    thread = threading.Thread(target=consumer.run, args=[function], kwargs=options)
    thread.start()
    try:
        until(lambda: "are not stored" in consumer.health().why, consumer.health)
        assert len(calls) < 20
    finally:
        is_free.set()
        thread.join()
    assert pipeline.output() == calls == list(range(100))


def test_job_does_not_sit_out_the_batch_wait(pipeline):
    pipeline.fill(25)
    sizes = []
    pipeline.consumer().run_batches(
        lambda got: sizes.append(len(got)), 10, 3_600_000, until_end=True
    )
    assert sizes == [10, 10, 5]


def test_text_from_any_deserializer_is_retried_in_place(pipeline):
    fill_with_keys(pipeline, 600, keys=23)
    calls = []

    def function(record):
        calls.append(record.offset)
        if record.offset % 12 == 5:
            raise ValueError("bad")

    run(pipeline, "run", function, value_deserializer=bytes.decode, retry_backoff_ms=500)
    assert calls[calls.index(593) + 1] == 593


@pytest.mark.parametrize("kind", ["run", "threads", "async"])
def test_futile_retries_happen_in_place_and_keep_the_rules(pipeline, kind):
    pipeline.admin.create_topic(pipeline.source)
    with BatchProducer(pipeline.address, value_serializer="json") as producer:
        for number in range(1_200):
            producer.send(pipeline.source, {"number": number}, key=number % 23)
    bad, late, rejected = range(5, 1_200, 12), 1_198, 1_196
    calls = []

    def function(record):
        number = record.value.pop("number")  # so each attempt needs a fresh value
        calls.append((number, record.attempt))
        if (number, record.attempt) == (rejected, 2):
            raise RejectRecord("never")
        if number in bad or (number in (late, rejected) and record.attempt < 2):
            raise ValueError("bad")
        return number

    run(pipeline, kind, function, value_deserializer="json", retry_backoff_ms=500)
    expected = numbers_except(1_200, *bad, rejected)
    assert sorted(pipeline.output(), key=lambda one: one % 23) == sorted(
        expected, key=lambda one: one % 23
    )
    assert sorted(calls) == sorted(
        [(one, 1) for one in range(1_200)] + [(one, 2) for one in (*bad, late, rejected)]
    )
    letters = pipeline.admin.list_dead_letters(pipeline.source, pipeline.name)
    assert sorted((one.offset, one.attempts) for one in letters) == [
        (one, 2) for one in sorted([*bad, rejected])
    ]
    if kind == "run":
        assert calls[calls.index((bad[-1], 1)) + 1] == (bad[-1], 2)
