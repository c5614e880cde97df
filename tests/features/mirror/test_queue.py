"""Named readers of the queue API on a promoted site."""

import asyncio

import ringlog
from tests.features.queue.queues import ids, rows


def put_and_read(site, records, name, then_offset=None):
    async def main():
        await ringlog.init(site.address)
        try:
            await (await ringlog.queue.write("q", num_buckets=1)).put(records)
            reader = await ringlog.queue.read("q", name=name)
            found = await reader.get()
            if then_offset is not None:
                reader.set_offset(then_offset)
            await reader.commit()
            return ids(found)
        finally:
            await ringlog.shutdown()

    return asyncio.run(main())


def test_named_reader_resumes_and_skips_nothing_that_replaced_lost_records(pair):
    put_and_read(pair.first, rows(3), "behind")
    put_and_read(pair.first, [], "ahead", 5)  # as if the offset had been copied before the records
    pair.copy("q", "q.offsets.behind", "q.offsets.ahead")
    pair.lose_first()
    assert put_and_read(pair.second, rows(2, 10), "behind") == [10, 11]
    assert put_and_read(pair.second, rows(1, 12), "ahead") == [10, 11, 12]
    assert put_and_read(pair.second, rows(1, 13), "ahead") == [13]
