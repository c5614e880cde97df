"""The `persisting`, `memory` and custom backends. Lance and Pulsing are in tests/peers."""

import asyncio
import sys

import pytest

import ringlog
from ringlog import queue
from ringlog.client import AsyncAdmin, InvalidArgument
from tests.queue.queues import ids, rows, with_session


class ListBackend:
    """Has only the required methods, and takes `offset` before `limit`."""

    def __init__(self, instances, **arguments):
        self.arguments, self.records, self.flushed = arguments, [], 0
        instances.append(self)

    async def put(self, record):
        self.records.append(record)

    async def get(self, offset, limit):
        return self.records[offset : offset + limit]

    async def flush(self):
        self.flushed = len(self.records)


class FullBackend(ListBackend):
    batches = 0
    closed = False

    async def put_batch(self, records):
        self.batches += 1
        self.records += records

    async def stats(self):
        return {"batches": self.batches}

    def total_count(self):
        return len(self.records)

    async def close(self):
        self.closed = True


@with_session
async def test_persisting_backend_reports_its_log(broker):
    options = {"enable_wal": True, "enable_metrics": True}
    writer = await queue.write("q", num_buckets=1, backend="persisting", backend_options=options)
    await writer.put(rows(3))
    stats = await writer.stats()
    (bucket,) = stats.pop("buckets").values()
    assert stats == {"topic": "q", "backend": "persisting", "bucket_column": "id", "num_buckets": 1}
    assert (bucket["total_count"], bucket["persisted_count"], bucket["buffer_size"]) == (3, 3, 0)
    assert bucket["size_bytes"] > 0
    assert bucket["replicas"] == [bucket["leader"]]


@with_session
async def test_memory_backend_is_a_memory_topic(broker):
    await (await queue.write("q", num_buckets=1, backend="memory")).put(rows(3))
    reader = await queue.read("q")
    assert await reader.get() == rows(3)
    bucket = (await reader.stats())["buckets"][0]
    assert (bucket["backend"], bucket["persisted_count"], bucket["buffer_size"]) == ("memory", 0, 3)
    async with AsyncAdmin(broker.address) as admin:
        assert (await admin.describe_topic("q")).config["storage"] == "memory"
    with pytest.raises(InvalidArgument, match="already uses the backend 'memory'"):
        await queue.write("q", backend="persisting")


@with_session
async def test_invalid_backend_arguments_create_nothing(broker, monkeypatch):
    for options, message in [
        ({"backend": "disk"}, "Unknown backend 'disk'. Valid values: persisting, memory, lance"),
        ({"backend_options": {"speed": 1}}, "Unknown backend option 'speed'"),
        ({"backend_options": {"enable_wal": False}}, "enable_wal"),
        ({"backend": "lance", "storage_path": "s3://bucket"}, "local directory"),
        ({"batch_size": 0}, "batch_size is 0"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            await queue.write("q", **options)
    monkeypatch.setitem(sys.modules, "lance", None)
    monkeypatch.delitem(sys.modules, "ringlog.queue.lance_store", raising=False)
    with pytest.raises(ImportError, match=r"pip install 'ringlog\[lance\]'"):
        await queue.write("q", backend="lance")
    with pytest.raises(TypeError, match="lacks the async methods put, flush"):
        queue.register_backend("dict", dict)
    with pytest.raises(InvalidArgument, match="built-in"):
        queue.register_backend("memory", ListBackend)
    async with AsyncAdmin(broker.address) as admin:
        assert await admin.list_topics() == []


@with_session
async def test_registered_backend_has_one_instance_per_bucket_in_this_process(broker):
    instances = []
    queue.register_backend("list", ListBackend)
    writer = await queue.write(
        "q",
        num_buckets=2,
        batch_size=7,
        storage_path="/data",
        backend="list",
        backend_options={"instances": instances},
    )
    assert [one.arguments for one in instances] == [
        {"bucket_id": n, "storage_path": f"/data/bucket_{n}", "batch_size": 7} for n in (0, 1)
    ]
    reader = await queue.read("q")
    waiting = asyncio.create_task(reader.get(limit=4, wait=True))
    await asyncio.sleep(0)
    await writer.put(rows(10))
    assert ids(await waiting + await reader.get()) == list(range(10))
    await writer.flush()
    assert sum(one.flushed for one in instances) == 10
    assert {writer.get_bucket_id(row["id"]) for row in instances[1].records} == {1}
    with pytest.raises(InvalidArgument, match="already uses the backend 'list'"):
        await queue.write("q", backend="memory")


@with_session
async def test_optional_backend_methods_are_used(broker):
    instances = []
    options = {"backend": FullBackend, "backend_options": {"instances": instances}}
    writer = await queue.write("q", num_buckets=1, **options)
    await writer.put(rows(5))
    assert (await writer.stats())["buckets"] == {
        0: {"bucket_id": 0, "backend": "FullBackend", "total_count": 5, "batches": 1}
    }
    await (await queue.write("in-the-log")).put(rows(1))
    with pytest.raises(InvalidArgument, match="already uses the backend 'persisting'"):
        await queue.write("in-the-log", **options)
    await ringlog.shutdown()
    assert [(one.flushed, one.closed) for one in instances] == [(5, True)]


@with_session
async def test_custom_backend_is_refused_after_a_reader_opened_the_log(broker):
    await queue.read("q")
    with pytest.raises(InvalidArgument, match="already uses the backend 'persisting'"):
        await queue.write("q", backend=ListBackend, backend_options={"instances": []})
