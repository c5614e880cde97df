"""The `persisting`, `memory` and custom backends. Lance and Pulsing are in tests/peers."""

import asyncio
import sys

import pytest

import ringlog
from ringlog import queue
from ringlog.client import AsyncAdmin, InvalidArgument
from ringlog.queue import backends
from tests.features.queue.queues import ids, rows, with_session


@pytest.fixture(autouse=True)
def no_registered_backends(monkeypatch):
    monkeypatch.setattr(backends, "_registered", {})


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
    for module in ("lance_store", "lance_dataset"):
        monkeypatch.delitem(sys.modules, f"ringlog.queue.{module}", raising=False)
    with pytest.raises(ImportError, match=r"pip install 'pylance>="):
        await queue.write("q", backend="lance")
    with pytest.raises(TypeError, match="lacks the async methods put, flush"):
        queue.register_backend("dict", dict)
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


@with_session
async def test_plain_reader_may_come_before_a_memory_writer(broker, caplog):
    reader = await queue.read("q")
    waiting = asyncio.create_task(reader.get(wait=True))
    await (await queue.write("q", backend="memory")).put(rows(1))
    assert await waiting == rows(1)
    assert "already exists on disk" in caplog.text


@with_session
async def test_unused_storage_path_is_reported(broker, tmp_path):
    for name, backend in [("a", None), ("b", "memory"), ("c", "persisting")]:
        for open_queue in (queue.write, queue.read):
            with pytest.warns(UserWarning, match="storage_path is not used") as caught:
                await open_queue(name, backend=backend, storage_path=tmp_path)
            assert caught[0].filename == __file__
    options = {"backend": ListBackend, "backend_options": {"instances": []}}
    await queue.write("q", storage_path=tmp_path, **options)
    await queue.read("q", storage_path=str(tmp_path))
    for arguments in ({}, options):
        with pytest.warns(UserWarning, match="already open in"):
            await queue.read("q", storage_path=tmp_path / "other", **arguments)


@with_session
async def test_registered_backend_replaces_a_built_in_one(broker):
    class Mine(queue.MemoryBackend):
        async def put(self, record):
            await super().put(record | {"mine": True})

    queue.register_backend("lance", Mine)
    assert queue.list_backends() == ["persisting", "memory", "lance"]
    assert queue.get_backend_class("lance") is Mine
    await (await queue.write("q", backend="lance")).put({"id": 1})
    assert await (await queue.read("q")).get() == [{"id": 1, "mine": True}]
    assert isinstance(Mine(0), queue.StorageBackend)
    assert not isinstance({}, queue.StorageBackend)


@with_session
async def test_class_of_a_built_in_backend_selects_it(broker):
    for name in ("memory", "persisting"):
        writer = await queue.write(name, backend=queue.get_backend_class(name))
        await writer.put(rows(1))
        assert await (await queue.read(name, backend=name)).get() == rows(1)


@with_session
async def test_queue_object_opens_on_first_use(broker):
    system = await ringlog.init()
    writer = queue.Queue(system=system, topic="q", num_buckets=2)
    await asyncio.gather(writer.put(rows(2)), writer.put(rows(2, 2)))
    assert ids(await (await queue.read_queue(system, "q")).get()) == [0, 1, 2, 3]
    with pytest.raises(InvalidArgument, match="has 2 buckets, not 4"):
        await queue.Queue(system, "q").get()
    with pytest.raises(InvalidArgument, match=r"ringlog\.init"):
        await queue.write_queue("q", "id")


@with_session
async def test_close_of_a_backend_may_be_a_plain_method(broker):
    closed = []

    class Plain(queue.MemoryBackend):
        def close(self):
            closed.append(self)

    queue.register_backend("plain", Plain)
    await queue.write("q", backend="plain", num_buckets=3)
    await ringlog.shutdown()
    assert len(closed) == 3


@with_session
async def test_pulsing_backend_knows_its_count_before_any_other_call(broker):
    first, restarted = (ringlog.queue.PulsingBackend(1, "queues/q/bucket_1") for _ in range(2))
    assert first.total_count() == 0
    await first.put_batch(rows(3))
    await first.close()
    assert restarted.total_count() == 3
