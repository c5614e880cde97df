"""Writing to a queue: buckets, results, record types and rejected input."""

import array
import asyncio
import hashlib

import pytest

from ringlog import queue
from ringlog.client import AsyncAdmin, InvalidArgument, RecordTooLarge, SerializationFailed
from tests.features.queue.queues import ids, rows, with_session


@with_session
async def test_bucket_is_md5_of_the_column_and_is_the_partition(broker):
    writer = await queue.write("q", bucket_column="user", num_buckets=5)
    users = ["u1", "u2", 7, 2.5, "é", "u1", None]
    results = await writer.put([{"user": user} for user in users])

    texts = ["u1", "u2", "7", "2.5", "é", "u1", ""]
    expected = [int(hashlib.md5(text.encode()).hexdigest(), 16) % 5 for text in texts]
    assert results == [{"bucket_id": bucket, "status": "ok"} for bucket in expected]
    assert await writer.put({"user": "u1"}) == results[0]
    assert writer.queue.get_bucket_id("u2") == expected[1]
    async with AsyncAdmin(broker.address) as admin:
        topic = await admin.describe_topic("q")
    counts = [[*expected, expected[0]].count(bucket) for bucket in range(5)]
    assert [partition.high_watermark for partition in topic.partitions] == counts
    assert topic.config["retention.ms"] == "-1"


@with_session
async def test_record_is_readable_when_put_returns(broker):
    reader = await queue.read("q")
    writer = await queue.write("q")
    for row in rows(20):
        await writer.put(row)
        assert await reader.get() == [row]
    assert await writer.put([]) == []


@with_session
async def test_values_keep_their_types(broker):
    row = {"id": 1, "b": b"\xff", "n": None, "f": 0.5, "d": {2: [True, "é"]}, "big": "x" * 2**21}
    writer = await queue.write("q")
    await writer.put(row | {"array": array.array("i", [1, 2])})
    assert await writer.get() == [row | {"array": [1, 2]}]


@with_session
async def test_list_with_an_invalid_record_stores_nothing(broker):
    writer = await queue.write("q", backend_options={"max.message.bytes": 2048})
    for bad, error, message in [
        ({"other": 1}, ValueError, "Missing partition column 'id' in record 3"),
        ("text", TypeError, "record 3 is a str"),
        ({"id": 1, "x": object()}, SerializationFailed, "record 3 .* type object"),
        ({"id": 2**70}, SerializationFailed, "record 3"),
        ({"id": 1, "x": b"x" * 2048}, RecordTooLarge, "record 3 .*max.message.bytes"),
    ]:
        with pytest.raises(error, match=message):
            await writer.put([*rows(3), bad])
    await writer.flush()
    assert await writer.get() == []


@with_session
async def test_bucket_count_is_stored_with_the_queue(broker):
    await (await queue.write("q", num_buckets=8)).put(rows(40))
    assert ids(await (await queue.read("q")).get()) == list(range(40))
    assert (await queue.write("q")).num_buckets == 8
    for open_queue in (queue.read, queue.write):
        with pytest.raises(InvalidArgument, match="has 8 buckets, not 4"):
            await open_queue("q", num_buckets=4)
    with pytest.raises(InvalidArgument, match="num_buckets is 0"):
        await queue.write("other", num_buckets=0)


@with_session
async def test_concurrent_writers_and_readers_keep_every_record_in_order(broker):
    async def produce(key):
        writer = await queue.write("q")
        for start in range(0, 1000, 100):
            await writer.put([{"id": key, "n": n} for n in range(start, start + 100)])

    async def consume():
        reader, records = await queue.read("q"), []
        while len(records) < 8000:
            records += await reader.get(limit=333, wait=True)
        assert await reader.get() == []
        return records

    results = await asyncio.gather(consume(), consume(), *map(produce, range(8)))
    for records in results[:2]:
        for key in range(8):
            assert [record["n"] for record in records if record["id"] == key] == list(range(1000))
