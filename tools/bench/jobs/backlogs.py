"""`ringlog bench backlogs`: read the same orders from logs that were written in different ways.

Each topic has six partitions, and is in the page cache. A run is timed from its first record.
"""

import json
import random
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S
from ringlog.tools.bench.scenarios.reads import PARTITIONS, RECORD_BYTES, random_order
from ringlog.tools.bench.workdir import working_directory

COMPACTED = "compacted to half"
PRODUCERS: dict[str, dict[str, Any]] = {
    "large batches": {},
    "batches of ten": {"batch_size": 10},
    "batches of ten, lz4": {"batch_size": 10, "compression": "lz4"},
    "batches of one": {"batch_size": 1},
    COMPACTED: {},
}
"""The producer settings of each log."""

_WAIT_S = 60


def measure(folder: Path | None, *, records: int, runs: int) -> dict[str, Comparison]:
    """Return the comparisons for a "group" that acks each record, and for a "replay"."""
    rng = random.Random(0)  # noqa: S311 not for cryptography
    values = [json.dumps(vars(random_order(rng, number))) for number in range(records)]
    value_bytes = sum(map(len, values)) // records
    with (
        working_directory(folder, 2 * len(PRODUCERS) * records * RECORD_BYTES) as workdir,
        running_broker(workdir) as address,
    ):
        topics = {name: _fill(address, name, values, rng) for name in PRODUCERS}

        def compared(title: str, read: Callable[[str, str, int], float]) -> Comparison:
            sides = [
                Side(name, partial(read, address, topic, records)) for name, topic in topics.items()
            ]
            return compare(title, sides, runs=runs, records=records, value_bytes=value_bytes)

        return {"group": compared("a group", _consume), "replay": compared("replay", _replay)}


def _fill(address: str, name: str, values: list[str], rng: random.Random) -> str:
    """Create a topic that has each value once, and return its name."""
    topic = uuid.uuid4().hex
    numbers = list(range(len(values)))
    config = {}
    if name == COMPACTED:
        numbers *= 2
        rng.shuffle(numbers)
        config = {"cleanup.policy": "compact"}
    with (
        Admin(address) as admin,
        BatchProducer(address, **PRODUCERS[name]) as producer,
    ):
        admin.create_topic(topic, PARTITIONS, config=config)
        for count, number in enumerate(numbers, 1):
            producer.send(topic, values[number], f"order-{number}")
            if count % 10_000 == 0:  # a longer queue of small batches could time out
                producer.flush(FLUSH_TIMEOUT_S)
        producer.flush(FLUSH_TIMEOUT_S)
        if name == COMPACTED:
            admin.compact_topic(topic)
    return topic


def _consume(address: str, topic: str, records: int) -> float:
    with Consumer(bootstrap_servers=address, group_id=uuid.uuid4().hex) as consumer:
        consumer.subscribe([topic])
        count, began_s = 0, 0.0
        while count < records and (polled := consumer.poll(_WAIT_S)):
            began_s = began_s or time.perf_counter()
            for record in polled:
                consumer.ack(record)
            count += len(polled)
        return _rate(count, records, began_s)


def _replay(address: str, topic: str, records: int) -> float:
    with Consumer(bootstrap_servers=address) as consumer:
        replay = consumer.replay(topic)
        next(replay)
        began_s = time.perf_counter()
        return _rate(1 + sum(1 for _ in replay), records, began_s)


def _rate(count: int, records: int, began_s: float) -> float:
    if count != records:
        raise RuntimeError(f"read {count} of {records} records")
    return count / (time.perf_counter() - began_s)
