"""The queue API's `lance` backend, checked by reading the dataset with Lance itself."""

import asyncio
import math
import signal
import subprocess

import msgspec
import pytest

import ringlog
from ringlog import queue
from ringlog.client import AsyncAdmin, InvalidArgument
from tests.compat.releases import of_releases, python
from tests.compat.releases import release as release
from tests.features.queue.queues import ids, install, rows, with_session
from tests.fixtures.mirror import Pair
from tests.fixtures.processes import run_program

pytestmark = [pytest.mark.peers, pytest.mark.timeout(900)]

CRASHING_PROGRAM = """
import asyncio, os, signal, sys
import lance, ringlog

address, folder, moment = sys.argv[1:]
write_dataset = lance.write_dataset

def write_and_crash(*args, **kwargs):
    if moment == "after":
        write_dataset(*args, **kwargs)
    os.kill(os.getpid(), signal.SIGKILL)

async def main():
    await ringlog.init(address)
    writer = await ringlog.queue.write("q", backend="lance", storage_path=folder)
    await writer.put([{"id": n} for n in range(10)])
    await writer.flush()
    lance.write_dataset = write_and_crash
    await writer.put([{"id": n} for n in range(10, 20)])
    await writer.flush()

asyncio.run(main())
"""

MAINTENANCE_PROGRAM = """
import asyncio, os, signal, sys
import lance, ringlog
from ringlog.queue import lance_dataset

address, folder, step = sys.argv[1:]

def crash_after(owner, name):
    original = getattr(owner, name)
    def crash(*args, **kwargs):
        original(*args, **kwargs)
        os.kill(os.getpid(), signal.SIGKILL)
    setattr(owner, name, crash)

def remove_some(dataset, versions, cleanup=lance.LanceDataset.cleanup_old_versions, **options):
    cleanup(dataset, versions=versions[::2], **options)

async def main():
    await ringlog.init(address)
    writer = await ringlog.queue.write("q", backend="lance", storage_path=folder, batch_size=1)
    for n in range(32):
        await writer.put({"id": n, "price": 1})
    lance.LanceDataset.cleanup_old_versions = remove_some
    crash_after(*{
        "compaction": (lance.dataset(f"{folder}/q.lance").optimize.__class__, "compact_files"),
        "cleanup": (lance.LanceDataset, "cleanup_old_versions"),
        "conversion": (lance_dataset, "convert"),
        "widening": (lance, "write_dataset"),
    }[step])
    await writer.put({"id": 32, "price": 0.5})

asyncio.run(main())
"""

OLD_PROGRAM = """
import asyncio, sys
import ringlog

async def main():
    folder = sys.argv[-1]
    await ringlog.init(data_dir=f"{folder}/data")
    writer = await ringlog.queue.write("q", backend="lance", storage_path=folder, batch_size=1)
    await writer.put({"id": 0, "price": 10, "user": {"name": "a"}})
    await writer.put({"id": 1, "price": 9.5, "user": {"age": 30}, "a.b": 1})
    await ringlog.shutdown()

asyncio.run(main())
"""


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """A function that returns the rows of the dataset."""
    lance = install("pylance==15.0.0", "lance", monkeypatch)
    return lambda: lance.dataset(tmp_path / "q.lance").to_table().to_pylist()


def open_writer(folder, **options):
    return queue.write("q", backend="lance", storage_path=folder, **options)


@with_session
async def test_flushed_and_buffered_records_form_one_sequence(broker, tmp_path, stored):
    writer = await open_writer(tmp_path, num_buckets=1)
    await writer.put(rows(3))
    await writer.flush()
    await writer.flush()
    await writer.put(rows(2, 3))
    assert stored() == [{"id": n, "_bucket": 0, "_offset": n, "_extra": None} for n in range(3)]
    bucket = (await writer.stats())["buckets"][0]
    assert (bucket["persisted_count"], bucket["buffer_size"], bucket["total_count"]) == (3, 2, 5)
    assert await writer.get(offset=2) == rows(3, 2)
    await ringlog.shutdown()
    assert ids(stored()) == list(range(5))


@with_session
async def test_full_batch_is_flushed_automatically(broker, tmp_path, stored):
    writer = await open_writer(tmp_path, num_buckets=1, batch_size=3)
    for row in rows(4):
        await writer.put(row)
    assert ids(stored()) == [0, 1, 2]


@pytest.mark.cluster
@pytest.mark.parametrize(("moment", "kept"), [("before", 10), ("after", 20)])
@with_session
async def test_each_record_is_stored_once_after_a_crash(broker, tmp_path, stored, moment, kept):
    done = run_program(CRASHING_PROGRAM, broker.address, str(tmp_path), moment)
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert ids(stored()) == list(range(kept))
    await (await open_writer(tmp_path)).flush()
    assert ids(stored()) == list(range(20))


@with_session
async def test_concurrent_writers_store_each_record_once(broker, tmp_path, stored):
    async def produce(start):
        writer = await open_writer(tmp_path)
        for first in range(start, start + 30, 10):
            await writer.put(rows(10, first))
            await writer.flush()

    await asyncio.gather(*map(produce, (0, 30, 60)))
    assert ids(stored()) == list(range(90))


@with_session
async def test_records_of_any_shape_are_stored_without_loss(broker, tmp_path, stored):
    records = [
        {"id": 0, "n": 1, "tags": [], "later": None, "point": {"x": 1}, "f": math.inf},
        {"id": 1, "n": 1.5, "tags": ["a"], "later": b"\xff", "point": {"x": 1, "y": 2}},
        {"id": 2, "n": "text", "a.b": 1, "_offset": 7, 5: "five", "mixed": [1, "a"], "empty": {}},
        {"id": 3, "point": {"x": 2}, "tags": [], "n": 2**63},
    ]
    writer = await open_writer(tmp_path, num_buckets=1)
    for record in records:
        await writer.put(record)
        await writer.flush()
    assert [row["n"] for row in stored()] == [1, 1.5, None, 2**63]
    assert [row["tags"] for row in stored()] == [[], ["a"], None, []]
    records[0]["point"]["y"] = records[3]["point"]["y"] = None
    for record, row in zip(records, stored(), strict=True):
        extra = msgspec.msgpack.decode(row["_extra"]) if row["_extra"] else {}
        assert {name: (row | extra)[name] for name in record} == record


@with_session
async def test_dataset_of_a_deleted_queue_is_not_extended(broker, tmp_path, stored):
    await (await open_writer(tmp_path, batch_size=1)).put(rows(3))
    await ringlog.shutdown()
    async with AsyncAdmin(broker.address) as admin:
        await admin.delete_topic("q")
    await ringlog.init(broker.address)
    with pytest.raises(InvalidArgument, match="belongs to another queue"):
        await open_writer(tmp_path)
    assert ids(stored()) == [0, 1, 2]


@with_session
async def test_columns_widen(broker, tmp_path, stored, caplog):
    writer = await open_writer(tmp_path, num_buckets=1, batch_size=1)
    await writer.put({"id": 0, "price": 10, "v": [1], "user": {"name": "a", "tags": []}})
    await writer.put({"id": 1, "price": 9.5, "v": [0.5], "user": {"age": 3, "name": None}})
    await writer.put({"id": 2, "price": 2**53 + 1, "user": {"age": "?", "tags": ["t"]}})
    assert [(row["price"], row["v"], row["user"]) for row in stored()] == [
        (10, [1], {"name": "a", "age": None, "tags": []}),
        (9.5, [0.5], {"name": None, "age": 3, "tags": None}),
        (2**53, None, {"name": None, "age": None, "tags": ["t"]}),
    ]
    assert [row["_extra"] and msgspec.msgpack.decode(row["_extra"]) for row in stored()] == [
        None,
        None,
        {"price": 2**53 + 1, "user": {"age": "?", "tags": ["t"]}},
    ]
    assert "some values of 'price' do not fit" in caplog.text


@pytest.mark.parametrize("keep_s", [3600, 0])
@with_session
async def test_fragments_and_versions_stay_few(broker, tmp_path, stored, monkeypatch, keep_s):
    import lance

    monkeypatch.setattr("ringlog.queue.lance_dataset._KEEP_FILES_S", keep_s)
    monkeypatch.setattr("ringlog.queue.lance_dataset._scan_offsets", None)  # must not be called
    writers = [await open_writer(tmp_path, batch_size=1) for _ in range(2)]
    for row in rows(70):
        await writers[row["id"] % 2].put(row)
        if row["id"] == 5:
            early = lance.dataset(tmp_path / "q.lance")
            early.tags.create("kept", 3)
    assert ids(stored()) == list(range(70))
    dataset = lance.dataset(tmp_path / "q.lance")
    assert len(dataset.get_fragments()) < 15
    assert len(dataset.versions()) < 20
    assert dataset.checkout_version("kept").to_table().num_rows == 3
    if keep_s:
        assert ids(early.to_table().to_pylist()) == list(range(6))
    else:
        assert len(list(tmp_path.glob("q.lance/data/*"))) < 20


@pytest.mark.cluster
@pytest.mark.parametrize("step", ["compaction", "cleanup", "conversion", "widening"])
@with_session
async def test_crash_during_maintenance_loses_and_doubles_nothing(broker, tmp_path, stored, step):
    done = run_program(MAINTENANCE_PROGRAM, broker.address, str(tmp_path), step)
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert ids(stored()) == list(range(33 if step == "widening" else 32))
    await (await open_writer(tmp_path)).flush()
    assert ids(stored()) == list(range(33))
    assert sum(row["price"] for row in stored()) == 32.5


@of_releases("0.2.0")
def test_dataset_of_0_2_0_is_extended_and_widened(release, tmp_path, stored):
    async def extend():
        await ringlog.init(data_dir=tmp_path / "data")
        try:
            await (await open_writer(tmp_path, batch_size=1)).put({"id": 2, "price": 1})
        finally:
            await ringlog.shutdown()

    # The private broker imports ringlog from the working directory.
    subprocess.run([*python(release, OLD_PROGRAM), tmp_path], cwd=release, check=True)
    assert [row["price"] for row in stored()] == [10, None]
    asyncio.run(extend())
    assert [(row["id"], row["price"], row["user"], row["_extra"]) for row in stored()] == [
        (0, 10, {"name": "a", "age": None}, None),
        (1, 9.5, {"name": None, "age": 30}, msgspec.msgpack.encode({"a.b": 1})),
        (2, 1, None, None),
    ]


def test_dataset_continues_on_a_promoted_site_unless_it_is_ahead(stored, tmp_path):
    async def put(site, records, folder):
        await ringlog.init(site.address)
        try:
            path = tmp_path / folder
            await (await queue.write("q", backend="lance", storage_path=path)).put(records)
        finally:
            await ringlog.shutdown()

    with Pair(tmp_path) as pair:
        asyncio.run(put(pair.first, rows(10), "."))
        pair.copy("q")
        asyncio.run(put(pair.first, rows(10, 10), "ahead"))
        pair.lose_first()
        for start in (20, 30):
            asyncio.run(put(pair.second, rows(10, start), "."))
        with pytest.raises(InvalidArgument, match="lost in a failover"):
            asyncio.run(put(pair.second, rows(1), "ahead"))
    assert ids(stored()) == [*range(10), *range(20, 40)]
