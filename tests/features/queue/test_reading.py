"""Reading a queue: choosing buckets, waiting, streaming, offsets and the blocking API."""

import asyncio
from pathlib import Path

import pytest

from ringlog import queue
from ringlog.client import (
    AsyncAdmin,
    AsyncBatchProducer,
    ClientClosed,
    DeserializationFailed,
    InvalidArgument,
    RinglogError,
)
from tests.features.queue.queues import ids, restart_session, rows, with_session
from tests.fixtures.waiting import collect_garbage


async def filled(count, **options):
    writer = await queue.write("q", **options)
    await writer.put(rows(count))
    return writer


@with_session
async def test_reader_reads_the_chosen_buckets(broker):
    writer = await filled(40)
    for choice, buckets in [
        ({}, [0, 1, 2, 3]),
        ({"bucket_id": 0}, [0]),
        ({"bucket_ids": [1, 2]}, [1, 2]),
        ({"rank": 0, "world_size": 2}, [0, 2]),
        ({"rank": 1, "world_size": 2}, [1, 3]),
        ({"rank": 4, "world_size": 5}, []),
    ]:
        reader = await queue.read("q", **choice)
        assert reader.bucket_ids == buckets
        assert ids(await reader.get()) == [
            n for n in range(40) if writer.get_bucket_id(n) in buckets
        ]


@with_session
async def test_invalid_reader_arguments_are_rejected(broker):
    for options, message in [
        ({"bucket_id": 4}, "from 0 to 3"),
        ({"bucket_id": 0, "bucket_ids": [1]}, "only one of"),
        ({"rank": 0}, "together"),
        ({"rank": 2, "world_size": 2}, "rank is 2"),
        ({"name": "a/b"}, "reader name"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            await queue.read("q", **options)
    reader = await queue.read("q", bucket_id=1)
    with pytest.raises(InvalidArgument, match="limit is -1"):
        await reader.get(-1)
    with pytest.raises(InvalidArgument, match="timeout is -1"):
        await reader.get(wait=True, timeout=-1)
    with pytest.raises(InvalidArgument, match=r"must be in \[1\]"):
        reader.set_offset(0, bucket_id=2)
    with pytest.raises(InvalidArgument, match="named reader"):
        await reader.commit()


@with_session
async def test_offsets_advance_by_the_records_returned(broker):
    await filled(25)
    reader = await queue.read("q")
    records = []
    for expected in (10, 10, 5, 0):
        batch = await reader.get(limit=10)
        assert len(batch) == expected
        records += batch
        assert sum(reader.offsets.values()) == len(records)
    assert ids(records) == list(range(25))
    stats = await reader.stats()
    assert stats["offsets"] == {b: one["total_count"] for b, one in stats["buckets"].items()}


@with_session
async def test_records_can_be_read_again_from_any_offset(broker):
    writer = await filled(10, num_buckets=1)
    reader = await queue.read("q")
    assert await reader.get() == rows(10)
    reader.reset()
    assert await reader.get(3) == rows(3)
    reader.set_offset(8, bucket_id=0)
    assert await reader.get() == rows(2, 8)
    assert await writer.get(bucket_id=0, limit=2, offset=4) == rows(2, 4)

    reader.set_offset(12)  # beyond the end
    assert await reader.get() == []
    await writer.put(rows(4, 10))
    assert await reader.get() == rows(2, 12)

    async with AsyncAdmin(broker.address) as admin:
        await admin.delete_records("q", 0, 11)
    reader.reset()
    assert await reader.get() == rows(3, 11)


@with_session
async def test_get_on_an_empty_queue_returns_at_once_or_after_the_timeout(broker):
    reader = await queue.read("q")
    assert await reader.get() == []
    assert await reader.get(wait=True, timeout=0) == []
    now = asyncio.get_running_loop().time
    start = now()
    assert await reader.get(wait=True, timeout=0.3) == []
    assert now() - start >= 0.3


@with_session
async def test_waiting_get_returns_the_first_record_of_any_bucket(broker):
    writer, reader = await queue.write("q"), await queue.read("q")
    for bucket in (3, 0):
        waiting = asyncio.create_task(reader.get(limit=10, wait=True))
        assert await reader.get() == []
        assert not waiting.done()
        row = next(row for row in rows(99) if writer.get_bucket_id(row["id"]) == bucket)
        await writer.put(row)
        assert await waiting == [row]


@with_session
async def test_reset_reaches_a_waiting_get(broker):
    await filled(3, num_buckets=1)
    reader = await queue.read("q")
    await reader.get()
    waiting = asyncio.create_task(reader.get(wait=True))
    await asyncio.sleep(0)
    reader.reset()
    assert await waiting == rows(3)


@with_session
async def test_cancelled_get_consumes_nothing(broker):
    await filled(30)
    reader, turns = await queue.read("q"), 0
    while True:  # cancel later each time, until the call wins
        task = asyncio.create_task(reader.get())
        turns += 1 + turns // 4
        for _ in range(turns):
            await asyncio.sleep(0)
        if not task.cancel():
            break
        await asyncio.wait([task])
    assert ids(task.result()) == list(range(30))


@with_session
async def test_streaming_waits_for_records_and_ends_on_close(broker):
    writer, reader = await filled(5, num_buckets=1), await queue.read("q")
    async for record in reader:
        if record["id"] == 1:
            break
    assert await reader.get(1) == rows(1, 2)

    seen = []
    async for record in reader:
        seen.append(record)
        if record["id"] == 4:
            putting = asyncio.create_task(writer.put({"id": 5}))
        elif record["id"] == 5:
            closing = asyncio.create_task(reader.close())
    await asyncio.gather(putting, closing)
    assert seen == rows(3, 3)
    with pytest.raises(ClientClosed):
        await reader.get()


@with_session
async def test_named_readers_resume_after_shutdown(broker):
    await filled(40)
    records = []
    for rank in (0, 1):
        reader = await queue.read("q", rank=rank, world_size=2, name="job")
        records += await reader.get(7)
        await reader.commit()
    await restart_session(broker)
    records += await (await queue.read("q", name="job")).get()
    assert ids(records) == list(range(40))
    assert len(await (await queue.read("q", name="other")).get()) == 40


@with_session
async def test_only_a_commit_saves_offsets(broker, caplog):
    await filled(10, num_buckets=1)
    reader = await queue.read("q", name="job")
    await reader.get(3)
    await reader.commit()
    await anext(reader)
    while await reader.get(2):
        pass
    await restart_session(broker)
    assert "was closed without a commit" in caplog.text
    assert await (await queue.read("q", name="job")).get() == rows(7, 3)


@with_session
async def test_a_reader_that_has_committed_closes_quietly(broker, caplog):
    await filled(10)
    reader = await queue.read("q", name="job")
    assert len(await reader.get()) == 10
    await reader.commit()
    await (await queue.read("q")).get()
    await restart_session(broker)
    assert "commit" not in caplog.text
    assert await (await queue.read("q", name="job")).get() == []


@with_session
async def test_records_after_the_last_commit_are_read_again_with_their_ids(broker):
    await filled(10, num_buckets=1)
    first = await queue.read("q", name="job")
    await first.get(4)
    await first.commit()
    processed = set(ids(await first.get(2)))  # its process would crash here

    again = await (await queue.read("q", name="job")).get()
    assert again == rows(6, 4)
    assert [row for row in again if row["id"] not in processed] == rows(4, 6)


@with_session
async def test_a_reader_that_never_commits_is_told_once(broker, monkeypatch, caplog):
    monkeypatch.setattr("ringlog.queue.reader._WARN_AFTER_S", 0)
    await filled(10, num_buckets=1)
    reader = await queue.read("q", name="job")
    for _ in range(3):
        await reader.get(3)
    assert caplog.text.count("await reader.commit()") == 1
    assert (await queue.read("q", name="job")).offsets == {0: 0}


@with_session
async def test_recreated_queue_is_read_from_the_start(broker):
    await filled(5, num_buckets=1)
    old = await queue.read("q", name="job")
    await old.get()
    await old.commit()
    async with AsyncAdmin(broker.address) as admin:
        await admin.delete_topic("q")
    await filled(20, num_buckets=2)
    assert ids(await (await queue.read("q", name="job")).get()) == list(range(20))
    for _ in range(2):
        with pytest.raises(RinglogError, match=r"deleted|recreated"):
            await old.get(wait=True)


@with_session
async def test_foreign_record_is_reported_and_can_be_skipped(broker):
    writer = await filled(2, num_buckets=1)
    async with AsyncBatchProducer(broker.address) as producer:
        await producer.send("q", b"plain text")
    await writer.put({"id": 3})
    reader = await queue.read("q")
    assert await reader.get() == rows(2)
    for _ in range(2):
        with pytest.raises(DeserializationFailed, match=r"set_offset\(3, bucket_id=0\)"):
            await reader.get()
    reader.set_offset(3, bucket_id=0)
    assert await reader.get() == rows(1, 3)


@with_session
async def test_dropped_readers_release_their_connections(broker):
    def descriptors():
        return len(list(Path("/proc/self/fd").iterdir()))

    await filled(1)
    before = descriptors()
    for _ in range(20):
        assert await (await queue.read("q")).get() == rows(1)
    collect_garbage()
    while descriptors() > before + 10:
        await asyncio.sleep(0.01)


@with_session
async def test_sync_handles_block_in_threads_and_raise_on_the_loop(broker):
    writer = (await queue.write("q", num_buckets=1)).sync()
    reader = (await queue.read("q")).sync()

    def work():
        assert writer.put({"id": 0}) == {"bucket_id": 0, "status": "ok"}
        writer.put(rows(2, 1))
        writer.flush()
        assert reader.get(limit=2) == rows(2)
        reader.set_offset(1)
        assert next(iter(reader)) == {"id": 1}
        assert reader.offsets == {0: 2}
        with pytest.raises(ValueError, match="Missing partition column"):
            writer.put({})

    await asyncio.to_thread(work)
    for call in (lambda: writer.put({"id": 9}), writer.flush, reader.get):
        with pytest.raises(RuntimeError, match="event loop's thread"):
            call()
