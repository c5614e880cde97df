"""Ordinary Python gives the right output: reused objects, deletions, sorted batches and loops."""

import asyncio
import json
from datetime import UTC, datetime

import pytest

from ringlog.client import AsyncBatchProducer, BatchProducer, InvalidArgument, Output, Record
from ringlog.client.outputs.batch_results import serialized_batch
from ringlog.testing import run_worker
from tests.features.outputs.test_outputs import KINDS, TIME_MS, fill_with_keys, run, stored

COMPACTED = {"cleanup.policy": "compact"}


@KINDS
def test_output_is_what_it_was_at_its_yield(pipeline, kind):
    def split(_record):
        line = {}
        headers = {}
        for number in range(2):
            line["n"] = number
            headers["n"] = str(number)
            yield line
            yield Output(line, headers=headers)

    fill_with_keys(pipeline, 1)
    run(pipeline, kind, split)
    assert [(json.loads(one.value)["n"], one.headers) for one in stored(pipeline)] == [
        *((0, ()), (0, (("n", b"0"),))),
        *((1, ()), (1, (("n", b"1"),))),
    ]


def test_async_generator_may_reuse_its_object(pipeline):
    async def count(_record):
        line = {}
        for line["n"] in range(3):
            yield line

    async def main():
        async with pipeline.async_consumer() as consumer:
            await consumer.run(count, until_end=True, output=pipeline.sink)

    pipeline.fill(1)
    asyncio.run(main())
    assert [json.loads(one.value)["n"] for one in stored(pipeline)] == [0, 1, 2]


def with_a_deletion(pipeline, *, is_compacted=True):
    pipeline.sink += "-copy"
    pipeline.admin.create_topic(pipeline.sink, config=COMPACTED if is_compacted else {})
    pipeline.admin.create_topic(pipeline.source)
    with BatchProducer(pipeline.address) as producer:
        for key, value in [("a", "1"), ("b", "null"), (None, None), ("c", "0"), ("a", None)]:
            producer.send(pipeline.source, value, key=key)


@KINDS
@pytest.mark.parametrize("answer", ["delete", "nothing", "None"])
def test_a_stage_says_what_becomes_of_a_tombstone(pipeline, kind, answer):
    def copy(record):
        if record.offset < 4:
            return record.value or None
        return {"delete": Output(None), "nothing": iter(()), "None": None}[answer]

    with_a_deletion(pipeline, is_compacted=answer != "None")
    run(pipeline, kind, copy, value_deserializer="json")
    deletions = [(b"a", None)] if answer == "delete" else []
    assert [(one.key, one.value) for one in stored(pipeline)] == [(b"a", b"1"), *deletions]


@KINDS
def test_none_for_a_tombstone_fails_only_that_record(pipeline, kind, caplog):
    with_a_deletion(pipeline)
    run(pipeline, kind, lambda record: record.value or None, value_deserializer="json")
    assert [(one.key, one.value) for one in stored(pipeline)] == [(b"a", b"1")]
    assert caplog.text.count("offset 4 will become a dead letter") == 1
    assert "return Output(None)" in caplog.text


def test_a_record_that_a_batch_handler_leaves_out_fails_alone():
    def positive(numbers: list[int]):
        return [one for one in numbers if one > 0]

    result = run_worker(positive, [1, 2, -3, 4], output="positive", batch=5)
    assert result.outputs == [1, 2, 4]
    (letter,) = result.dead_letters
    assert letter.offset == 2
    assert "returned 0 results for 1 records" in letter.reason


def test_a_stage_may_reject_a_tombstone(pipeline):
    def copy(record):
        if record.value is None:
            consumer.reject(record)

    with_a_deletion(pipeline)
    consumer = pipeline.consumer()
    consumer.run(copy, until_end=True, output=pipeline.sink)
    assert stored(pipeline) == []


def test_run_worker_refuses_the_same():
    def copy(customer: dict | None):
        return customer

    result = run_worker(copy, [Record(key="a", value={}), Record(key="a")], output="copy")
    assert ["None for a tombstone" in one.reason for one in result.dead_letters] == [True]
    with pytest.raises(InvalidArgument, match="does not say its key"):
        run_worker(lambda values: values, [Record(key="a", value={})], output="copy", batch=5)


@pytest.mark.parametrize("is_async", [False, True])
def test_sorted_batch_stores_nothing(pipeline, is_async):
    def largest_first(records):
        return sorted((one.value for one in records), key=lambda value: -value["n"])

    async def in_loop(records):
        return largest_first(records)

    async def main():
        async with pipeline.async_consumer(value_deserializer="json") as consumer:
            await consumer.run_batches(in_loop, **options)

    pipeline.admin.create_topic(pipeline.source)
    with BatchProducer(pipeline.address, value_serializer="json") as producer:
        for number in range(6):
            producer.send(pipeline.source, {"n": number}, key=number)
    options = {"until_end": True, "output": pipeline.sink}
    with pytest.raises(InvalidArgument, match="does not say its key"):  # noqa: PT012 one of the two
        if is_async:
            asyncio.run(main())
        else:
            pipeline.consumer(value_deserializer="json").run_batches(largest_first, **options)
    assert stored(pipeline) == []


def paired(function, key=str):
    values = [{"customer": f"c{n}", "cents": 1000 + n} for n in range(8)]
    records = [Record(key=key(n), value=value) for n, value in enumerate(values)]
    return serialized_batch(function(values), records, is_changed=False)


@pytest.mark.parametrize(
    "function",
    [
        lambda values: values,
        lambda values: [Output(one["customer"]) for one in values],
        lambda values: [*(Output(one, key="k") for one in values[1:]), b""],
        lambda values: [iter([Output(one, key="k"), one]) for one in values],
    ],
)
def test_a_result_without_a_key_is_refused_if_the_records_have_keys(function):
    with pytest.raises(InvalidArgument, match=r"key=record\.key"):
        paired(function)
    assert len(paired(function, key=lambda _: None)) == 8


@pytest.mark.parametrize(
    "function",
    [
        lambda values: [Output(one, key=one["customer"]) for one in reversed(values)],
        lambda values: [Output(one, key=None) for one in values],
        lambda values: [None for _ in values],
        lambda values: [iter(()) for _ in values],
    ],
)
def test_results_that_say_their_keys_are_accepted(function):
    assert len(paired(function)) == 8


@KINDS
def test_output_that_is_an_input_is_refused(pipeline, kind):
    fill_with_keys(pipeline, 2)
    pipeline.sink = pipeline.source
    with pytest.raises(InvalidArgument, match="also an input"):
        run(pipeline, kind, lambda record: record.value)
    assert len(stored(pipeline)) == 2


def test_output_may_name_an_input(pipeline):
    def count_down(record):
        return Output("0", topic=pipeline.source) if record.value == b"1" else None

    fill_with_keys(pipeline, 2)
    pipeline.sink = pipeline.source
    run(pipeline, "run", count_down)
    assert [one.value for one in stored(pipeline)] == [b"0", b"1", b"0"]


@KINDS
def test_output_chooses_its_timestamp(pipeline, kind):
    times = [TIME_MS + 1, datetime.fromtimestamp(86_400 * 400, UTC), None]
    fill_with_keys(pipeline, 3, 1, timestamp_ms=TIME_MS)
    run(pipeline, kind, lambda record: Output("x", timestamp_ms=times[int(record.value)]))
    assert [one.timestamp for one in stored(pipeline)] == [TIME_MS + 1, 86_400_000 * 400, TIME_MS]


def test_send_and_wait_takes_a_timestamp(pipeline):
    """Later sends take the short path."""

    async def send_in_loop():
        async with AsyncBatchProducer(pipeline.address) as producer:
            for time in times:
                await producer.send_and_wait(pipeline.sink, "x", timestamp_ms=time, timeout=30)

    times = range(TIME_MS, TIME_MS + 20)
    with BatchProducer(pipeline.address) as producer:
        for time in times:
            producer.send_and_wait(pipeline.sink, "x", timestamp_ms=time, timeout=30)
        with pytest.raises(InvalidArgument, match="looks like seconds"):
            producer.send_and_wait(pipeline.sink, "x", timestamp_ms=TIME_MS // 1000, timeout=30)
    asyncio.run(send_in_loop())
    assert [one.timestamp for one in stored(pipeline)] == 2 * list(times)
