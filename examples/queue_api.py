"""Write dicts to a queue, and share them between two readers that remember their offsets.

Uses the broker in RINGLOG_BOOTSTRAP_SERVERS, or starts a private one if that is not set.
"""

import asyncio
import tempfile

import ringlog


async def work(rank: int) -> int:
    """Read this worker's half of the buckets, and return the number of records."""
    reader = await ringlog.queue.read("clicks", rank=rank, world_size=2, name="report")
    count = 0
    while records := await reader.get(limit=5):
        print(f"worker {rank}, buckets {reader.bucket_ids}: {records}")
        count += len(records)
        await reader.commit()  # saves the offsets
    await reader.close()
    return count


async def main(data_dir: str) -> None:
    """Put twelve records and read each of them once."""
    await ringlog.init(data_dir=data_dir)
    try:
        writer = await ringlog.queue.write("clicks", bucket_column="user", num_buckets=4)
        await writer.put([{"user": f"u{n % 6}", "page": n} for n in range(12)])

        print("first pass:", sum(await asyncio.gather(work(0), work(1))), "records")
        print("second pass:", sum(await asyncio.gather(work(0), work(1))), "records")

        # Threads use the blocking version.
        stats = await asyncio.to_thread(writer.sync().stats)
        print("records by bucket:", [one["total_count"] for one in stats["buckets"].values()])
    finally:
        await ringlog.shutdown()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(folder))
