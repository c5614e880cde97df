"""Ordinary Python gives the right output: reused objects, deletions, sorted batches and loops."""

import asyncio
import json
from datetime import UTC, datetime

import pytest

from ringlog.client import AsyncBatchProducer, BatchProducer, InvalidArgument, Output, Record
from ringlog.client.outputs.batch_results import serialized_batch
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


@KINDS
@pytest.mark.parametrize("is_compacted", [True, False])
def test_deletion_reaches_a_compacted_output(pipeline, kind, is_compacted):
    pipeline.sink += "-copy"
    pipeline.admin.create_topic(pipeline.sink, config=COMPACTED if is_compacted else {})
    pipeline.admin.create_topic(pipeline.source)
    with BatchProducer(pipeline.address) as producer:
        for key, value in [("a", "1"), ("a", None), ("b", "null"), (None, None), ("c", "0")]:
            producer.send(pipeline.source, value, key=key)
    run(pipeline, kind, lambda record: record.value or None, value_deserializer="json")
    deletions = [(b"a", None)] if is_compacted else []
    assert [(one.key, one.value) for one in stored(pipeline)] == [(b"a", b"1"), *deletions]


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
    with pytest.raises(InvalidArgument, match="another order"):  # noqa: PT012 one of the two
        if is_async:
            asyncio.run(main())
        else:
            pipeline.consumer(value_deserializer="json").run_batches(largest_first, **options)
    assert stored(pipeline) == []


def paired(function, key=str):
    values = [{"customer": f"c{n}", "cents": 1000 + n} for n in range(8)]
    records = [Record(key=key(n), value=value) for n, value in enumerate(values)]
    return serialized_batch(function(values), records, records, records)


@pytest.mark.parametrize(
    "function",
    [
        lambda values: values[::-1],
        lambda values: [{**one, "rank": 1} for one in reversed(values)],
        lambda values: [Output(one["customer"]) for one in reversed(values)],
        lambda values: [*values[1:], None],
    ],
)
def test_results_of_other_records_are_noticed(function):
    with pytest.raises(InvalidArgument, match="another order"):
        paired(function)
    assert len(paired(function, key=lambda _: "the same")) == 8


@pytest.mark.parametrize(
    "function",
    [
        lambda values: [Output(one, key=one["customer"]) for one in reversed(values)],
        lambda values: [values[-1] for _ in values],
        lambda values: [None, *values[:-1]],
        lambda values: [{"next": values[n - 7]["cents"], **one} for n, one in enumerate(values)],
    ],
)
def test_results_may_use_other_records(function):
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
