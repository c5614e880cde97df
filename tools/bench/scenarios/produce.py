"""`ringlog bench produce`: compare ringlog's producers with a minimal log writer.

The producer sends values of equal size, without keys, to one partition and keeps every `Delivery`.
Both servers use the same file system and flush before they acknowledge.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ringlog.client import Admin, AsyncBatchProducer, AsyncDelivery, BatchProducer, Delivery
from ringlog.client.errors import RinglogError
from ringlog.client.producer.batching.batch import SLOT_OVERHEAD_BYTES
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.delivery import RecordMetadata
from ringlog.tools.bench import baseline_write
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.workdir import working_directory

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
    """Measure `BatchProducer`, `AsyncBatchProducer` and the baseline alternately."""
    value = b"x" * value_bytes
    batch_records = cap_batch_records(batch_records, value_bytes)
    batches = max(1, records // batch_records)
    count = batches * batch_records
    with (
        working_directory(folder, written_bytes(count, value_bytes, runs)) as workdir,
        running_broker(workdir) as address,
        baseline_write.running(workdir) as socket,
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
    """Return the total value bytes that `measure` writes for its three programs and the warm-up."""
    return 3 * (runs + 1) * records * value_bytes


def cap_batch_records(batch_records: int, value_bytes: int) -> int:
    """Cap `batch_records` at the number of values that fit into the producer's `batch_bytes`.

    Without the cap, the baseline would send larger batches than the producer, or reject its own.
    """
    fit = ProducerConfig().batch_bytes // (value_bytes + SLOT_OVERHEAD_BYTES)
    return max(1, min(batch_records, fit))


def send_all(producer: BatchProducer, value: bytes, records: int) -> float:
    """Send `records` records, keeping each `Delivery`, and flush. Return records per second."""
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
    """Raise RinglogError unless the offsets from `first` to `last` cover `records` records.

    Checking every `Delivery` instead would add to the CPU time being measured.
    """
    if (lost := records - (last.offset - first.offset + 1)) > 0:
        raise RinglogError(
            f"{lost:,} of {records:,} records were not stored, so the result is invalid",
            hint="run the benchmark again",
        )


def raw_rate(socket: baseline_write.Socket, values: list[bytes], batches: int) -> float:
    """Send `batches` batches of `values` to the baseline server. Return records per second."""
    return batches * len(values) / baseline_write.produce(socket, values, batches)


@contextmanager
def sending_async(address: str, batch_records: int) -> Iterator[Callable[[bytes, int], float]]:
    """Yield a function like `send_all` that runs an `AsyncBatchProducer` in its own event loop."""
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
