"""`ringlog bench import`: compare `ringlog import kafka` with a consumer that reads the same data.

Both read from one Apache Kafka, in alternation. The import is timed as a whole command, with its
start and its comparison, and writes to a broker that flushes before it acknowledges. The consumer
is timed from its creation, takes 10,000 records per call, and does nothing with them.
"""

import subprocess
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from itertools import cycle, islice
from pathlib import Path

import confluent_kafka
import msgspec
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from ringlog.client import Admin
from ringlog.client.errors import RinglogError
from ringlog.storage.records.batch import assign
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.types import LeaderEpoch, Offset
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.peers import records as sample
from ringlog.tools.bench.peers.warm_up import WarmUp, warm
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.stats import Spread, spread
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch import peer_servers
from ringlog.tools.launch.broker_process import PROGRAM

BATCHED, SINGLE = "batched", "single"
TIMEOUT_S = 60
DISTINCT_RECORDS = 100_000


class ImportFigures(msgspec.Struct):
    """Rates in records per second over all runs, and the import's memory."""

    consumer: Spread
    imported: Spread
    ratio: Spread
    """The import's rate divided by the consumer's in the same run."""
    peak_rss_bytes: int
    warm_up: WarmUp


def measure(
    folder: Path | None,
    *,
    records: int,
    batch_records: int,
    single_records: int,
    partitions: int,
    runs: int,
    warm_up: float,
) -> dict[str, ImportFigures]:
    """Write log lines to Kafka, in batches and one by one. Read and import them `runs` times."""
    counts = {BATCHED: records, SINGLE: single_records}
    rows = sample.real(min(max(counts.values()), DISTINCT_RECORDS))
    size_bytes = 2 * sample.total_value_bytes(rows) * sum(counts.values()) // len(rows)
    with ExitStack() as stack:
        workdir = stack.enter_context(working_directory(folder, 2 * size_bytes))
        (workdir / "kafka").mkdir()
        kafka = stack.enter_context(peer_servers.kafka(workdir / "kafka"))
        target = stack.enter_context(running_broker(workdir / "target"))
        _create(kafka.address, list(counts), partitions)
        _produce(kafka.address, islice(cycle(rows), records), batch_records)
        with kafka.stopped():
            _write_segments(workdir / "kafka" / "data", rows, single_records, partitions)
        return {
            topic: _compare(kafka, target, topic, count, partitions, runs=runs, warm_up=warm_up)
            for topic, count in counts.items()
        }


def _compare(
    kafka: peer_servers.Server,
    target: str,
    topic: str,
    records: int,
    partitions: int,
    *,
    runs: int,
    warm_up: float,
) -> ImportFigures:
    rates, peak = [], 0
    source = kafka.address

    def read() -> int:
        _consume(source, topic, records, partitions)
        return records

    warmed = warm("Kafka", [kafka.pid], f"reading {topic} records", read, warm_up)
    with Admin(target) as admin:
        for _ in range(runs):
            consumed = records / _consume(source, topic, records, partitions)
            took_s, rss_bytes = _import(source, target, topic)
            if sum(row.high_watermark for row in admin.describe_topic(topic).partitions) != records:
                raise RinglogError("the import did not copy all records")
            admin.delete_topic(topic)
            rates.append((consumed, records / took_s))
            peak = max(peak, rss_bytes)
    return ImportFigures(
        spread([consumed for consumed, _ in rates]),
        spread([copied for _, copied in rates]),
        spread([copied / consumed for consumed, copied in rates]),
        peak,
        warmed,
    )


def _create(address: str, topics: list[str], partitions: int) -> None:
    admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
    for made in admin.create_topics([NewTopic(one, partitions) for one in topics]).values():
        made.result(TIMEOUT_S)


def _write_segments(folder: Path, rows: list[sample.Row], count: int, partitions: int) -> None:
    """Write a stopped Kafka's segments, because a request for each record would take too long."""
    now_ms = int(time.time() * 1000)
    batches = cycle(
        encode_batch(
            [value],
            keys=[key],
            headers=[[(name, text.encode()) for name, text in (headers or {}).items()]],
            timestamps=now_ms + n // 10,
        )
        for n, (value, key, headers) in enumerate(rows)
    )
    for number in range(partitions):
        segment = folder / f"{SINGLE}-{number}" / f"{0:020}.log"
        segment.with_suffix(".index").unlink()  # Kafka then rebuilds the indexes
        with segment.open("wb") as file:
            for offset, batch in enumerate(islice(batches, len(range(number, count, partitions)))):
                file.write(assign(Offset(offset), LeaderEpoch(0), len(batch)) + batch[16:])


def _produce(address: str, rows: Iterable[sample.Row], batch: int) -> None:
    settings = {"batch.num.messages": batch, "linger.ms": 100, "enable.idempotence": True}
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "log_level": 0, **settings})
    for number, (value, key, headers) in enumerate(rows):
        producer.produce(BATCHED, value, key, headers=list((headers or {}).items()))
        if number % 50_000 == 0:
            producer.flush(TIMEOUT_S)
    producer.flush(TIMEOUT_S)


def _consume(address: str, topic: str, count: int, partitions: int) -> float:
    start = time.perf_counter()
    # By default the consumer stops fetching for a second whenever its queue is full.
    settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    with closing(confluent_kafka.Consumer({"bootstrap.servers": address, **settings})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, n, 0) for n in range(partitions)])
        while count:
            if not (messages := consumer.consume(min(count, 10_000), TIMEOUT_S)):
                raise RinglogError("the consumer did not get all records")
            count -= len(messages)
        return time.perf_counter() - start


def _import(source: str, target: str, topic: str) -> tuple[float, int]:
    """Run the command, and return its seconds and its peak memory."""
    command = [
        *PROGRAM,
        "import",
        "kafka",
        "--source",
        source,
        "--target",
        target,
        "--topics",
        topic,
    ]
    start, peak = time.perf_counter(), 0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(OSError, IndexError):  # it has just exited
                peak = peak_rss_bytes(process.pid)
            time.sleep(0.01)
    if process.returncode:
        raise RinglogError(f"the import exited with code {process.returncode}")
    return time.perf_counter() - start, peak
