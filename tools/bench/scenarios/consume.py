"""`ringlog bench consume`: compare ringlog's consumers with a minimal log reader.

Each program reads a pre-filled partition from start to end and builds an object for every record.
Group consumers use a new group in each run and ack each record individually. Their run ends when
the coordinator has stored all acks. `ringlog bench dead-letters` adds groups that reject records.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from ringlog.client import Admin, AsyncConsumer, BatchProducer, Consumer
from ringlog.tools.bench import baseline_read
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.produce import (
    FLUSH_TIMEOUT_S,
    TOPIC,
    cap_batch_records,
    check_stored,
)
from ringlog.tools.bench.workdir import working_directory

POLL_S = 60.0
KEYED_TOPIC = "bench-keyed"
KEY = b"customer-0042"
HEADERS = {"trace_id": "4bf92f3577b34da6"}
DEAD_LETTER_BYTES = 400
"""An upper estimate of what a dead letter adds to its record."""
CHECK_S = 0.01


def measure(
    folder: Path | None, *, records: int, value_bytes: int, batch_records: int, runs: int
) -> Comparison:
    """Read `records` records with each kind of consumer. Each group has one member."""
    batch_records = cap_batch_records(batch_records, value_bytes)
    with (
        working_directory(folder, 2 * records * value_bytes) as workdir,
        running_broker(workdir) as address,
    ):
        fill(address, TOPIC, value_bytes, records, batch_records)
        fill(address, KEYED_TOPIC, value_bytes, records, batch_records, key=KEY, headers=HEADERS)

        def group(topic: str, mode: str = "ordered") -> Callable[[], float]:
            return lambda: read_in_group(address, topic, records, group_mode=mode)

        with (
            Consumer(TOPIC, bootstrap_servers=address) as consumer,
            reading_async(address) as read_async,
            baseline_read.running(segments(workdir)) as socket,
        ):
            return compare(
                f"one partition, batches of {batch_records:,}; groups acknowledge each record",
                [
                    Side("group", group(TOPIC)),
                    Side("group with key and header", group(KEYED_TOPIC)),
                    Side("shared group", group(TOPIC, "shared")),
                    Side("Consumer", lambda: read_all(consumer, records)),
                    Side("AsyncConsumer", lambda: read_async(records)),
                    Side("raw loop", lambda: rate_of(lambda: baseline_read.fetch(socket))),
                ],
                runs=runs,
                records=records,
                value_bytes=value_bytes,
            )


def measure_dead_letters(
    folder: Path | None, *, records: int, value_bytes: int, batch_records: int, runs: int
) -> Comparison:
    """Read `records` records in groups of one member that reject none, all or half of them."""
    with (
        working_directory(folder, records * (2 * value_bytes + DEAD_LETTER_BYTES)) as workdir,
        running_broker(workdir) as address,
    ):
        fill(address, TOPIC, value_bytes, records, cap_batch_records(batch_records, value_bytes))
        return compare(
            "one partition; groups that reject count only their dead letters",
            [
                Side("group", lambda: read_in_group(address, TOPIC, records)),
                Side("all rejected", lambda: reject_in_group(address, records, every=1)),
                Side("half rejected", lambda: reject_in_group(address, records, every=2)),
            ],
            runs=runs,
            records=records,
            value_bytes=value_bytes,
        )


def reject_in_group(address: str, records: int, *, every: int) -> float:
    """Reject one record in `every` and ack the others. Return dead letters per second.

    Timing includes the creation of the dead-letter topic, and ends when all copies are stored.
    """
    group_id, rejected = f"rejecting-{time.monotonic_ns()}", len(range(0, records, every))
    with Admin(address) as admin:
        with Consumer(TOPIC, bootstrap_servers=address, group_id=group_id) as consumer:
            start = 0.0
            for offset, record in zip(range(records), consumer, strict=False):
                start = start or time.perf_counter()
                if offset % every:
                    consumer.ack(record)
                else:
                    consumer.reject(record, reason=f"event {offset} has no id")
            consumer.commit()
            deadline = time.perf_counter() + POLL_S
            while (group := admin.describe_group(group_id)).partitions[0].parked < rejected:
                assert time.perf_counter() < deadline, f"dead letters are not stored: {group}"
                time.sleep(CHECK_S)
            rate = rejected / (time.perf_counter() - start)
        stored = admin.count_dead_letters(TOPIC, group_id)
        assert stored == rejected, f"{rejected} records were rejected, but {stored} are stored"
        admin.delete_topic(f"{TOPIC}.{group_id}.dlq")
    return rate


def fill(
    address: str,
    topic: str,
    value_bytes: int,
    records: int,
    batch_records: int,
    *,
    key: bytes | None = None,
    headers: Mapping[str, str] | None = None,
) -> None:
    """Create a topic and write `records` identical records to it."""
    with Admin(address) as admin:
        admin.create_topic(topic)
    value = b"x" * value_bytes
    with BatchProducer(address, batch_size=batch_records) as producer:
        first = last = producer.send(topic, value, key=key, headers=headers)
        for _ in range(records - 1):
            last = producer.send(topic, value, key=key, headers=headers)
        producer.flush(FLUSH_TIMEOUT_S)
        check_stored(first.result(0), last.result(0), records)


def segments(folder: Path) -> list[Path]:
    """Return the segment files of the benchmark partition, in offset order."""
    found = sorted(folder.glob(f"*/{TOPIC}-0/*.log"))
    assert found, f"the broker in {folder} has no partition {TOPIC}-0"
    return found


def rate_of(read: Callable[[], int]) -> float:
    """Time `read`, which returns a record count, and return records per second."""
    start = time.perf_counter()
    return read() / (time.perf_counter() - start)


def read_all(consumer: Consumer, records: int) -> float:
    """Poll `records` records from the start of the partition. Return records per second."""
    consumer.seek_to_beginning()
    left = records
    start = time.perf_counter()
    while left > 0:
        got = len(consumer.poll(POLL_S))
        assert got, "poll timed out without records"
        left -= got
    return records / (time.perf_counter() - start)


def read_in_group(address: str, topic: str, records: int, *, group_mode: str = "ordered") -> float:
    """Consume, ack and commit as the only member of a new group. Return records per second.

    Timing starts at the first record, so that joining the group is not measured.
    """
    group_id = f"{group_mode}-{time.monotonic_ns()}"
    with Consumer(
        topic, bootstrap_servers=address, group_id=group_id, group_mode=group_mode
    ) as consumer:
        ack = consumer.ack
        found = iter(consumer)
        ack(next(found))
        start = time.perf_counter()
        # The range comes first, so that zip stops without waiting for one more record.
        for _, record in zip(range(records - 1), found, strict=False):
            ack(record)
        consumer.commit()
        return records / (time.perf_counter() - start)


@contextmanager
def reading_async(address: str) -> Iterator[Callable[[int], float]]:
    """Yield a function like `read_all` that runs an `AsyncConsumer` in its own event loop."""
    with asyncio.Runner() as loop:
        consumer = AsyncConsumer(TOPIC, bootstrap_servers=address)
        try:
            yield lambda records: loop.run(_read_all(consumer, records))
        finally:
            loop.run(consumer.close())


async def _read_all(consumer: AsyncConsumer, records: int) -> float:
    await consumer.seek_to_beginning()
    left = records
    start = time.perf_counter()
    while left > 0:
        got = len(await consumer.poll(POLL_S))
        assert got, "poll timed out without records"
        left -= got
    return records / (time.perf_counter() - start)
