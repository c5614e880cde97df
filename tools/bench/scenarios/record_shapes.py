"""`ringlog bench kinds`: measure throughput with keys, headers, text and mixed value lengths.

Each kind of record gets a topic with one partition. A `BatchProducer` fills it and keeps every
`Delivery`, and then a group reads it and acks each record. The other benchmarks use the first kind,
fixed-length values without keys or headers, which is the cheapest.
"""

import random
import time
from collections.abc import Iterator
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.comparison import Comparison, Side, compare
from ringlog.tools.bench.scenarios.consume import read_in_group
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S, TOPIC, check_stored
from ringlog.tools.bench.workdir import working_directory

SAMPLE_BYTES = 1 << 20
"""Approximate size of the sample that is generated for each kind and sent repeatedly."""

_Row = tuple[bytes | str, bytes | None, dict[str, str] | None]


class Kind(NamedTuple):
    """A kind of record.

    With `is_mixed`, values range from 0.5 to 1.5 times the nominal size, and key lengths vary too.
    """

    is_mixed: bool = False
    is_text: bool = False
    has_key: bool = False
    has_header: bool = False


KINDS = {
    "one length": Kind(),
    "one length, key, header": Kind(has_key=True, has_header=True),
    "mixed": Kind(is_mixed=True),
    "mixed, text": Kind(is_mixed=True, is_text=True),
    "mixed, key": Kind(is_mixed=True, has_key=True),
    "mixed, key, header": Kind(is_mixed=True, has_key=True, has_header=True),
}


def measure(
    folder: Path | None, *, records: int, value_bytes: int, runs: int
) -> dict[str, Comparison]:
    """Measure all kinds of records, and return a "produce" and a "consume" comparison."""
    run_comparison = partial(compare, runs=runs, records=records, value_bytes=value_bytes)
    samples = {name: list(_sample(kind, value_bytes)) for name, kind in KINDS.items()}
    mean_bytes = sum(fmean(len(row[0]) for row in sample) for sample in samples.values())
    with (
        working_directory(folder, round((runs + 1) * records * mean_bytes)) as workdir,
        running_broker(workdir) as address,
        Admin(address) as admin,
        BatchProducer(address) as producer,
    ):
        writers, readers = [], []
        for number, (name, sample) in enumerate(samples.items()):
            topic = f"{TOPIC}-{number}"
            admin.create_topic(topic)
            writers.append(Side(name, partial(_send_all, producer, topic, sample, records)))
            readers.append(Side(name, partial(read_in_group, address, topic, records)))
        return {
            "produce": run_comparison(
                "BatchProducer, flushed before they are acknowledged", writers
            ),
            "consume": run_comparison("a group that acknowledges each record", readers),
        }


def _sample(kind: Kind, value_bytes: int) -> Iterator[_Row]:
    rng = random.Random(0)  # noqa: S311 not for cryptography
    for _ in range(max(16, SAMPLE_BYTES // max(100, value_bytes))):
        text = "x" * (round(value_bytes * rng.uniform(0.5, 1.5)) if kind.is_mixed else value_bytes)
        key = (b"customer-%d" if kind.is_mixed else b"customer-%04d") % rng.randrange(2_000)
        yield (
            text if kind.is_text else text.encode(),
            key if kind.has_key else None,
            {"trace_id": rng.randbytes(8).hex()} if kind.has_header else None,
        )


def _send_all(producer: BatchProducer, topic: str, sample: list[_Row], records: int) -> float:
    send, rows = producer.send, islice(cycle(sample), records)
    start = time.perf_counter()
    kept = [send(topic, value, key=key, headers=headers) for value, key, headers in rows]
    producer.flush(FLUSH_TIMEOUT_S)
    seconds = time.perf_counter() - start
    check_stored(kept[0].result(0), kept[-1].result(0), records)
    return records / seconds
