"""`ringlog bench scheduled`: measure scheduled delivery while many other records are pending.

Lateness runs from a record's due time until a consumer has it. Memory is the broker's peak, minus
what it had before the first record.
"""

import time
from itertools import cycle, islice
from pathlib import Path

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.protocol.scheduled import DELIVER_AT, SUFFIX
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import PARTITIONS, invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.process_usage import peak_rss_bytes, usage_of
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

TOPIC = "bench"
DAY_MS = 86_400_000
WAIT_S = 300
_COLUMNS = {
    "added_mib": "Added to the broker, MiB",
    "p99_ms": "Lateness p99, ms",
    "rate": "Burst, records/s",
    "pass_mib": "With a compaction pass, MiB",
}


def measure(
    folder: Path | None, *, rows: list[Row], pending: int, rate: int, seconds: int
) -> dict[str, Grid]:
    """Deliver `rate` records a second for `seconds`, and then as many again all at once."""
    with (
        working_directory(folder, 1_000 * pending) as workdir,
        running_process(BrokerProcess(workdir)) as broker,
        Admin(broker.address) as admin,
        BatchProducer(broker.address) as producer,
    ):
        admin.create_topic(TOPIC, PARTITIONS)
        before = usage_of(broker.pid).rss_bytes
        for number, row in enumerate(islice(cycle(rows), pending)):
            producer.schedule(TOPIC, *row, delay_ms=DAY_MS + number * 7_919 % DAY_MS)
        with Consumer(TOPIC, bootstrap_servers=broker.address) as consumer:
            _deliver(producer, consumer, rows[:1], 0)  # waits for the index to catch up
            some = list(islice(cycle(rows), rate * seconds))
            steady = _deliver(producer, consumer, some, 1_000 / rate)
            burst = _deliver(producer, consumer, some, 0)
        added = peak_rss_bytes(broker.pid) - before
        admin.compact_topic(TOPIC + SUFFIX)
        with_pass = peak_rss_bytes(broker.pid) - before
    p99_ms = steady[len(steady) * 99 // 100]
    figures = (added / 2**20, p99_ms, 1_000 * len(burst) / burst[-1], with_pass / 2**20)
    row_name = f"{pending:,} pending, {rate:,} due per second"
    grid = Grid(
        "Scheduled delivery", _COLUMNS, {row_name: dict(zip(_COLUMNS, figures, strict=True))}
    )
    return {"scheduled": grid}


def _deliver(
    producer: BatchProducer, consumer: Consumer, rows: list[Row], interval_ms: float
) -> list[float]:
    """Schedule records at an interval, and return their sorted lateness in milliseconds."""
    first_ms = time.time() * 1_000 + 500 + len(rows) / 10
    for number, row in enumerate(rows):
        producer.schedule(TOPIC, *row, deliver_at=int(first_ms + number * interval_ms))
    producer.flush()
    late: list[float] = []
    while len(late) < len(rows):
        if not (records := consumer.poll(WAIT_S)):
            raise invalid(f"only {len(late):,} of {len(rows):,} records were delivered")
        now_ms = time.time() * 1_000
        late += [now_ms - int(dict(one.headers)[DELIVER_AT] or 0) for one in records]
    if min(late) < 0:
        raise invalid("a record was delivered early")
    return sorted(late)
