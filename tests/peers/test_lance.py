"""The queue API's `lance` backend, checked by reading the dataset with Lance itself."""

import asyncio
import math
import signal

import msgspec
import pytest

import ringlog
from ringlog import queue
from ringlog.client import AsyncAdmin, InvalidArgument
from tests.fixtures.processes import run_program
from tests.queue.queues import ids, install, rows, with_session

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
    assert [row["n"] for row in stored()] == [1, None, None, None]
    assert [row["tags"] for row in stored()] == [None, ["a"], None, []]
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
