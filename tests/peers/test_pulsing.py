"""The real `pulsing` package with `PulsingBackend`, and as the peer in `ringlog bench queue`."""

import asyncio
import contextlib
import importlib
import json

import pytest

import ringlog
from ringlog.queue import PulsingBackend
from tests.fixtures import processes
from tests.queue.queues import ids, install, rows, with_session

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


@pytest.mark.cluster
def test_bench_queue_compares_ringlog_with_pulsing(pulsing, tmp_path):
    options = ["--records", "200", "--runs", "1", "--data-dir", tmp_path, "--json"]
    done = processes.ringlog("bench", "queue", *options)
    assert done.returncode == 0, done.stderr
    for step in ("put", "get", "put_and_get"):
        ours, theirs = json.loads(done.stdout)[step]["sides"]
        assert theirs["name"] == "Pulsing"
        assert theirs["ratio"][1] == pytest.approx(ours["rates"][1] / theirs["rates"][1])
