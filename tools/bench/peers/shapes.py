"""Compare ringlog with Kafka on small batches, a compacted topic and large records.

Each log is written once, and then read from the page cache by new groups of one member. A read is
timed from its first record to its commit, and the size of its values is checked.
"""

import os
import random
import time
import uuid
from collections.abc import Sequence
from contextlib import closing
from typing import Any, NamedTuple

import confluent_kafka

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.peers.driver import PARTITIONS, TIMEOUT_S, Meter, invalid
from ringlog.tools.bench.peers.entrant import Entrant
from ringlog.tools.bench.peers.kafka_driver import CONSUME_RECORDS
from ringlog.tools.bench.peers.records import Row, total_value_bytes

LARGE_SIZES = {"100 kB": 100_000, "1 MB": 1_000_000}
BYTES_PER_ROW = 1_000
"""A log of large values has this many bytes for each of `--records`."""
MAX_LARGE_BYTES = 200_000_000

_FLUSH_RECORDS = 5_000
"""A longer queue of small batches could time out."""
_CONSUME_BYTES = 4_000_000
_SEGMENT_MS = 600_000


class _Log(NamedTuple):
    """The records that a reader gets, and how they are written."""

    rows: Sequence[Row]
    batch_records: int = 1024
    is_compacted: bool = False

    def written(self) -> Sequence[Row]:
        """Return the records to send. Compaction removes a random half of them."""
        if not self.is_compacted:
            return self.rows
        rows = [(value, b"%d" % n, headers) for n, (value, _, headers) in enumerate(self.rows)] * 2
        random.Random(0).shuffle(rows)  # noqa: S311 not for cryptography
        return rows

    def rate(self, count: int, size_bytes: int, began_s: float) -> float:
        """Check what was read, and return records per second."""
        seconds = time.perf_counter() - began_s
        if size_bytes != total_value_bytes(self.rows):
            raise invalid("the records that were read differ from those that were sent")
        return count / seconds


class _RinglogTopic:
    def __init__(self, entrant: Entrant, log: _Log) -> None:
        self._address = entrant.server.address
        self._log = log
        self._topic = uuid.uuid4().hex
        config = {"cleanup.policy": "compact"} if log.is_compacted else {}
        with (
            Admin(self._address) as admin,
            BatchProducer(self._address, batch_size=log.batch_records) as producer,
        ):
            admin.create_topic(self._topic, PARTITIONS, config=config)
            for count, row in enumerate(log.written(), 1):
                producer.send(self._topic, *row)
                if count % _FLUSH_RECORDS == 0:
                    producer.flush(TIMEOUT_S)
            producer.flush(TIMEOUT_S)
            if log.is_compacted:
                admin.compact_topic(self._topic)

    def read(self) -> float:
        count = size_bytes = 0
        began_s = 0.0
        with Consumer(
            self._topic, bootstrap_servers=self._address, group_id=uuid.uuid4().hex
        ) as consumer:
            while count < len(self._log.rows) and (
                records := consumer.poll(TIMEOUT_S, max_records=CONSUME_RECORDS if count else 1)
            ):
                began_s = began_s or time.perf_counter()
                for record in records:
                    size_bytes += len(record.value)
                    consumer.ack(record)
                count += len(records)
            consumer.commit()
            return self._log.rate(count, size_bytes, began_s)


class _KafkaTopic:
    """The clients have the settings of `KafkaDriver`."""

    def __init__(self, entrant: Entrant, log: _Log) -> None:
        self._settings: dict[str, Any] = {
            "bootstrap.servers": entrant.server.address,
            "log_level": 2,
        }
        self._log = log
        self._topic = uuid.uuid4().hex
        self._count = len(log.rows)
        config = {
            "cleanup.policy": "compact",
            "min.cleanable.dirty.ratio": "0",
            "segment.ms": str(_SEGMENT_MS),
        }
        driver: Any = entrant.driver  # a KafkaDriver
        driver.create_topic(self._topic, config=config if log.is_compacted else None)
        own = {
            "enable.idempotence": True,
            "linger.ms": 100,
            "batch.num.messages": log.batch_records,
            "message.max.bytes": 2_000_000,
        }
        producer: Any = confluent_kafka.Producer(self._settings | own)
        for count, (value, key, headers) in enumerate(log.written(), 1):
            producer.produce(self._topic, value, key, headers=headers)
            if count % _FLUSH_RECORDS == 0:
                producer.flush(TIMEOUT_S)
        producer.flush(TIMEOUT_S)
        if log.is_compacted:
            self._compact(producer)

    def _compact(self, producer: confluent_kafka.Producer) -> None:
        """Close each segment with an empty record from the future, and wait for the cleaner."""
        later_ms = int(time.time() * 1000) + 2 * _SEGMENT_MS
        for partition in range(PARTITIONS):
            producer.produce(self._topic, b"", b"last", partition, timestamp=later_ms)
        producer.flush(TIMEOUT_S)
        self._count += PARTITIONS
        deadline_s = time.monotonic() + TIMEOUT_S
        while self._count_stored() != self._count:
            if time.monotonic() > deadline_s:
                raise invalid("Kafka did not compact a topic")
            time.sleep(0.5)

    def _count_stored(self) -> int:
        count = ends = 0
        with closing(self._member({"enable.partition.eof": True})) as consumer:
            while ends < PARTITIONS and (message := consumer.poll(TIMEOUT_S)) is not None:
                ends += message.error() is not None
                count += message.error() is None
        return count

    def read(self) -> float:
        count = size_bytes = 0
        began_s = 0.0
        # `consume` waits until it has all that it was asked for.
        most = min(CONSUME_RECORDS, _CONSUME_BYTES // max(1, len(self._log.rows[0][0])))
        with closing(self._member({})) as consumer:
            while count < self._count and (
                messages := consumer.consume(
                    min(most, self._count - count) if count else 1, TIMEOUT_S
                )
            ):
                began_s = began_s or time.perf_counter()
                for message in messages:
                    size_bytes += len(message.value() or b"")
                count += len(messages)
            consumer.commit(asynchronous=False)
            return self._log.rate(count, size_bytes, began_s)

    def _member(self, more: dict[str, Any]) -> confluent_kafka.Consumer:
        own = {
            "group.id": uuid.uuid4().hex,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 10,
        }
        consumer = confluent_kafka.Consumer(self._settings | own | more)
        consumer.subscribe([self._topic])
        return consumer


def _sender(entrant: Entrant, rows: Sequence[Row]) -> Side:
    entrant.driver.create_topic(topic := uuid.uuid4().hex)

    def send() -> float:
        entrant.driver.produce(topic, rows, meter := Meter(*entrant.server.pids))
        os.sync()  # or the next broker's flushes would wait for what this one left unflushed
        return 1e6 / meter.costs[-1].elapsed_us

    return Side(entrant.broker.name, send)


def _large_rows(rows: Sequence[Row], size_bytes: int) -> list[Row]:
    count = max(1, min(len(rows) * BYTES_PER_ROW, MAX_LARGE_BYTES) // size_bytes)
    values = [os.urandom(size_bytes) for _ in range(20)]
    return [(values[n % len(values)], b"%d" % n, rows[n][2]) for n in range(count)]


def measure(entrants: Sequence[Entrant], runs: int) -> dict[str, Comparison]:
    """Compare the first entrant, which is ringlog, with those that are Kafka."""
    ours = entrants[0]
    theirs = [one for one in entrants if one.broker.is_jvm]
    large = {name: _large_rows(ours.rows, size) for name, size in LARGE_SIZES.items()}
    logs = {
        "batches of one": _Log(ours.rows[::2], batch_records=1),
        "batches of ten": _Log(ours.rows, batch_records=10),
        "a topic compacted to half": _Log(ours.rows, is_compacted=True),
        **{f"values of {name}": _Log(rows) for name, rows in large.items()},
    }
    found = {}

    def run(job: str, sides: list[Side], rows: Sequence[Row]) -> None:
        os.sync()
        value_bytes = total_value_bytes(rows) // len(rows)
        found[job] = compare(job, sides, runs=runs, records=len(rows), value_bytes=value_bytes)

    for one in theirs:
        one.warm("bulk records", one.exercise)
    for name, log in logs.items():
        sides = [Side(ours.broker.name, _RinglogTopic(ours, log).read)]
        sides += [Side(one.broker.name, _KafkaTopic(one, log).read) for one in theirs]
        run(f"Read {name}", sides, log.rows)
    for name, rows in large.items():
        run(f"Send values of {name}", [_sender(one, rows) for one in (ours, *theirs)], rows)
    return found
