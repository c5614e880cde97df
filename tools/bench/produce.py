"""`ringlog bench produce`: `BatchProducer` beside the raw loop, in turns.

Owns the method: one partition, values of equal size without key, deliveries created and kept,
everything flushed on the broker before it is acknowledged; both sides write to the same file
system.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ringlog.client import Admin, AsyncBatchProducer, AsyncDelivery, BatchProducer, Delivery
from ringlog.client.errors import RinglogError
from ringlog.client.producer.batch import SLOT_OVERHEAD_BYTES
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import RecordMetadata
from ringlog.tools.bench import baseline_write
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.workdir import folder_with_room

TOPIC = "bench"
FLUSH_TIMEOUT_S = 120


def measure(
    folder: Path | None,
    *,
    records: int,
    value_bytes: int,
    batch_records: int,
    runs: int,
) -> Comparison:
    """`BatchProducer` beside its asyncio twin and the raw loop."""
    value = b"x" * value_bytes
    batch_records = fitting(batch_records, value_bytes)
    batches = max(1, records // batch_records)
    count = batches * batch_records
    with (
        folder_with_room(folder, written_bytes(count, value_bytes, runs)) as place,
        running_broker(place) as address,
        baseline_write.running(place) as socket,
        BatchProducer(address, batch_size=batch_records) as producer,
        sending_async(address, batch_records) as send_async,
    ):
        with Admin(address) as admin:
            admin.create_topic(TOPIC)
        return compare(
            f"one partition, batches of {batch_records:,}, flushed before they are acknowledged",
            [
                Side("BatchProducer", lambda: send_all(producer, value, count)),
                Side("AsyncBatchProducer", lambda: send_async(value, count)),
                Side("raw loop", lambda: raw_rate(socket, [value] * batch_records, batches)),
            ],
            runs=runs,
            records=count,
            value_bytes=value_bytes,
        )


def written_bytes(records: int, value_bytes: int, runs: int) -> int:
    """The values of `measure`: of three sides, each with a warm-up."""
    return 3 * (runs + 1) * records * value_bytes


def fitting(batch_records: int, value_bytes: int) -> int:
    """How many of `batch_records` fit into a batch of `BatchProducer`, which bytes fill too.

    A raw loop that was given more would be compared with smaller batches, or refuse its own.
    """
    fit = ProducerConfig().batch_bytes // (value_bytes + SLOT_OVERHEAD_BYTES)
    return max(1, min(batch_records, fit))


def send_all(producer: BatchProducer, value: bytes, records: int) -> float:
    """Send, keep every delivery, wait until all are acknowledged; records per second."""
    kept: list[Delivery] = []
    keep = kept.append
    send = producer.send
    start = time.perf_counter()
    for _ in range(records):
        keep(send(TOPIC, value))
    producer.flush(FLUSH_TIMEOUT_S)
    seconds = time.perf_counter() - start
    check_stored(kept[0].result(0), kept[-1].result(0), records)
    return records / seconds


def check_stored(first: RecordMetadata, last: RecordMetadata, records: int) -> None:
    """Raise RinglogError unless all that were sent from `first` to `last` are in their partition.

    By offsets: to ask each delivery would add to the processor time that is compared.
    """
    if (lost := records - (last.offset - first.offset + 1)) > 0:
        raise RinglogError(
            f"{lost:,} of {records:,} records were not stored, so the run does not count",
            hint="run it again",
        )


def raw_rate(socket: baseline_write.Socket, values: list[bytes], batches: int) -> float:
    """The same through a raw loop."""
    return batches * len(values) / baseline_write.produce(socket, values, batches)


@contextmanager
def sending_async(address: str, batch_records: int) -> Iterator[Callable[[bytes, int], float]]:
    """Yield `send_all` of an `AsyncBatchProducer` in a loop of its own."""
    with asyncio.Runner() as loop:
        producer = AsyncBatchProducer(address, batch_size=batch_records)
        try:
            yield lambda value, records: loop.run(_send_all(producer, value, records))
        finally:
            loop.run(producer.close())


async def _send_all(producer: AsyncBatchProducer, value: bytes, records: int) -> float:
    kept: list[AsyncDelivery] = []
    keep = kept.append
    send = producer.send
    start = time.perf_counter()
    for _ in range(records):
        keep(await send(TOPIC, value))
    await producer.flush(FLUSH_TIMEOUT_S)
    seconds = time.perf_counter() - start
    check_stored(await kept[0], await kept[-1], records)
    return records / seconds
