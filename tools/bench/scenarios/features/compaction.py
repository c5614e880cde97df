"""`ringlog bench compaction`: measure how long compaction takes, and how it affects producers.

Each size gets a new broker and one partition in which every key has ten records, in random order.
Single `send().result()` calls to that partition are timed during the compaction, and also before
and after it. A second topic with the same records is then compacted by a broker
without a rate limit, which shows the cost of the work itself.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S, TOPIC
from ringlog.tools.bench.stats import percentile
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

RECORDS_PER_KEY = 10
IDLE_SENDS = 2000
"""Number of sends that are timed before the compaction, and again after it."""

_SETTINGS = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 1}
_UNLIMITED = {"RINGLOG_COMPACTION_BYTES_PER_SECOND": "64GiB"}


class CompactionFigures(msgspec.Struct):
    """The result for one size. Latencies are in microseconds."""

    records: int
    bytes_before: int
    bytes_after: int
    seconds: float
    unlimited_seconds: float
    """The time without a rate limit and without a producer."""
    broker_peak_rss_bytes: int
    idle_p50: float
    idle_p99: float
    busy_p50: float
    busy_p99: float


def measure(folder: Path | None, *, records: int, value_bytes: int) -> CompactionFigures:
    """Fill and compact a partition twice: at the default rate under load, and at full speed."""
    with working_directory(folder, records * (value_bytes + 25)) as place:
        with running_process(BrokerProcess(place)) as broker, Admin(broker.address) as admin:
            _fill(admin, broker.address, records, value_bytes)
            with BatchProducer(broker.address) as producer, ThreadPoolExecutor(1) as pool:
                idle = [_time_send(producer, value_bytes) for _ in range(IDLE_SENDS)]
                busy: list[float] = []
                began_s = time.perf_counter()
                compacting = pool.submit(admin.compact_topic, TOPIC)
                while not (busy and compacting.done()):
                    busy.append(_time_send(producer, value_bytes))
                (result,), seconds = compacting.result(), time.perf_counter() - began_s
                idle += [_time_send(producer, value_bytes) for _ in range(IDLE_SENDS)]
            peak_bytes = peak_rss_bytes(broker.pid)
            admin.delete_topic(TOPIC)
        unlimited = BrokerProcess(place, settings=_UNLIMITED)
        with running_process(unlimited), Admin(unlimited.address) as admin:
            _fill(admin, unlimited.address, records, value_bytes)
            began_s = time.perf_counter()
            admin.compact_topic(TOPIC)
            unlimited_seconds = time.perf_counter() - began_s
    latencies = [1e6 * percentile(one, share) for one in (idle, busy) for share in (0.5, 0.99)]
    sizes = result.size_bytes_before, result.size_bytes
    return CompactionFigures(records, *sizes, seconds, unlimited_seconds, peak_bytes, *latencies)


def _fill(admin: Admin, address: str, records: int, value_bytes: int) -> None:
    admin.create_topic(TOPIC, config=_SETTINGS)
    rng, keys = random.Random(0), max(1, records // RECORDS_PER_KEY)  # noqa: S311  must be repeatable
    value = rng.randbytes(value_bytes)
    with BatchProducer(address) as producer:
        for _ in range(records):
            producer.send(TOPIC, value, key=b"customer-%d" % int(keys * rng.random()))
        producer.flush(FLUSH_TIMEOUT_S)


def _time_send(producer: BatchProducer, value_bytes: int) -> float:
    began_s = time.perf_counter()
    producer.send(TOPIC, b"x" * value_bytes, key=b"probe").result(FLUSH_TIMEOUT_S)
    return time.perf_counter() - began_s
