"""The real `pulsing` package with `PulsingBackend`, and as the peer in `ringlog bench queue`."""

import asyncio
import contextlib
import importlib
import inspect
import json

import pytest

import ringlog
from ringlog.queue import PulsingBackend
from tests.features.queue.queues import ids, install, rows, with_session
from tests.fixtures import processes

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]


@pytest.fixture
def pulsing(monkeypatch):
    module = install("pulsing==0.1.2", "pulsing", monkeypatch)
    importlib.import_module("pulsing.streaming").register_backend("ringlog", PulsingBackend)
    return module


@contextlib.asynccontextmanager
async def running(pulsing):
    await pulsing.init(addr="127.0.0.1:0")
    try:
        yield
    finally:
        await pulsing.shutdown()


@with_session
async def test_pulsing_queue_is_stored_in_ringlog_and_survives_a_restart(broker, pulsing):
    options = {"backend": "ringlog", "num_buckets": 6}
    async with running(pulsing):
        writer = await pulsing.queue.write("q", **options)
        results = await writer.put(rows(40))
        await writer.flush()
        stats = await writer.queue.stats()
        assert sum(bucket["persisted_count"] for bucket in stats["buckets"].values()) == 40
    async with running(pulsing):
        reader = await pulsing.queue.read("q", **options)
        assert ids(await reader.get(limit=15) + await reader.get()) == list(range(40))
        assert await reader.get() == []

    ours = await ringlog.queue.write("q", num_buckets=6)
    assert ids(await ours.get()) == list(range(40))
    assert await ours.put(rows(40)) == results


@with_session
async def test_pulsing_reader_waits_for_a_record(broker, pulsing):
    address = {"bootstrap_servers": broker.address, "topic": "stored", "num_buckets": 1}
    options = {"backend": "ringlog", "num_buckets": 1, "backend_options": address}
    async with running(pulsing):
        writer = await pulsing.queue.write("q", **options)
        reader = await pulsing.queue.read("q", **options)
        assert await reader.get(wait=True, timeout=0.1) == []
        waiting = asyncio.create_task(reader.get(wait=True))
        await writer.put({"id": 0})
        assert await waiting == rows(1)
    assert await (await ringlog.queue.read("stored")).get() == rows(1)


@with_session
async def test_backend_separates_storage_paths(broker):
    first, second = (PulsingBackend(0, f"/{top}/data/bucket_0") for top in "ab")
    await first.put_batch(rows(3))
    assert first.total_count() == 3
    assert await first.get(limit=1, offset=1) == rows(1, 1)
    assert await second.get(limit=10, offset=0) == []
    await asyncio.gather(first.close(), second.close())


@pytest.mark.parametrize(
    "name", ["write_queue", "read_queue", "register_backend", "get_backend_class", "Queue"]
)
def test_parameters_are_those_of_pulsing(pulsing, name):
    ours, theirs = (
        list(inspect.signature(getattr(module, name)).parameters)
        for module in (ringlog.queue, pulsing.streaming)
    )
    first = 2 if name == "Queue" else 0  # its first two have two names each
    assert ours[first : len(theirs)] == theirs[first:]
    assert set(theirs) <= set(ours)


async def queue_program(api, system):
    early = await api.read_queue(system, "q")
    writer = await api.write_queue(system, "q", "id", 4, 10, None, "memory")
    seen = [await writer.put(rows(20)), ids(await early.get())]
    seen.append(ids(await (await api.read_queue(system, "q", None, None, 1, 2)).get()))
    direct = api.Queue(system=system, topic="direct", bucket_column="id", num_buckets=3)
    seen += [direct.get_bucket_id("x"), await direct.put(rows(9)), await direct.get(1, offset=1)]

    class Marking(api.MemoryBackend):
        async def put(self, record):
            await super().put(record | {"bucket": self.bucket_id})

    api.register_backend("lance", Marking)
    seen += [api.get_backend_class("lance") is Marking, "lance" in api.list_backends()]
    marked = await api.write_queue(system, "marked", backend="lance")
    await marked.put({"id": 1})
    seen.append(await (await api.read_queue(system, "marked", backend="lance")).get())
    with pytest.raises(ValueError, match="Unknown backend"):
        api.get_backend_class("none")

    backend = api.get_backend_class("memory")(bucket_id=2, storage_path="unused")
    await backend.put_batch(rows(150))
    seen += [isinstance(backend, api.StorageBackend), backend.total_count(), await backend.stats()]
    seen.append([batch async for batch in backend.get_stream(500, 10, wait=True, timeout=0.01)])
    waiting = asyncio.ensure_future(anext(backend.get_stream(1, 150, wait=True)))
    await asyncio.sleep(0)
    await backend.put({"id": "last"})
    return [*seen, await waiting, await backend.get(2, 3)]


@with_session
async def test_program_gives_the_same_results_as_on_pulsing(broker, pulsing, monkeypatch):
    monkeypatch.setattr("ringlog.queue.backends._registered", {})
    async with running(pulsing):
        expected = await queue_program(pulsing.streaming, pulsing.get_system())
    assert await queue_program(ringlog.queue, await ringlog.init()) == expected


@pytest.mark.cluster
def test_bench_queue_compares_ringlog_with_pulsing(pulsing, tmp_path):
    options = ["--records", "200", "--runs", "1", "--data-dir", tmp_path, "--json"]
    done = processes.ringlog("bench", "queue", *options)
    assert done.returncode == 0, done.stderr
    for step in ("put", "get", "put_and_get"):
        ours, theirs = json.loads(done.stdout)[step]["sides"]
        assert theirs["name"] == "Pulsing"
        assert theirs["ratio"][1] == pytest.approx(ours["rates"][1] / theirs["rates"][1])
