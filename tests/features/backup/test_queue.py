"""The queue API's readers and datasets recognise a restored or imported queue."""

import asyncio

import pytest

import ringlog
from ringlog.client import Admin, InvalidArgument
from ringlog.client.errors import InvalidConfig
from tests.features.kafka.wire import KafkaBroker
from tests.features.mirror.test_queue import put_and_read
from tests.features.queue.queues import install, rows


def test_named_readers_resume_after_two_restores_and_skip_nothing(site):
    with site.source() as source, site.target() as target, Admin(source.address) as admin:
        put_and_read(source, rows(3), "behind")
        site.now(source)
        put_and_read(source, rows(2, 3), "ahead")
        admin.delete_topic("q")
        site.restore(source, "--topics", "q")
        assert put_and_read(source, rows(3, 10), "new") == [0, 1, 2, 10, 11, 12]
        site.now(source)
        site.restore(target, "--topics", "q")
        assert put_and_read(target, rows(1, 13), "new") == [13]
        for name in ("behind", "ahead"):
            assert put_and_read(target, [], name) == [10, 11, 12, 13]
        with pytest.raises(InvalidConfig, match="is invalid"):
            admin.alter_topic("q", {"import.ancestors": "[1]"})


def test_a_named_reader_resumes_after_an_import(site):
    with KafkaBroker(site.folder / "source") as source, site.target() as target:
        put_and_read(source, rows(3), "reader")
        assert (
            site.run("import", "kafka", "--source", source.kafka, "--target", target.address)[0]
            == 0
        )
        assert put_and_read(target, rows(1, 3), "reader") == [3]


@pytest.mark.peers
def test_a_dataset_continues_unless_it_has_records_that_the_restore_lost(site, monkeypatch):
    lance = install("pylance==15.0.0", "lance", monkeypatch)

    async def store(broker, records, folder):
        await ringlog.init(broker.address)
        try:
            place = {"backend": "lance", "storage_path": str(site.folder / folder)}
            writer = await ringlog.queue.write("q", num_buckets=1, **place)
            await writer.put(records)
            await writer.flush()
        finally:
            await ringlog.shutdown()
        return lance.dataset(site.folder / folder / "q.lance").to_table()["id"].to_pylist()

    with site.source() as source, site.target() as target:
        asyncio.run(store(source, rows(2), "behind"))
        site.now(source)
        site.restore(target)
        asyncio.run(store(source, rows(1, 2), "ahead"))
        assert asyncio.run(store(target, rows(1, 10), "behind")) == [0, 1, 10]
        assert asyncio.run(store(target, rows(1, 11), "behind")) == [0, 1, 10, 11]
        with pytest.raises(InvalidArgument, match="from offset 2"):
            asyncio.run(store(target, [], "ahead"))
