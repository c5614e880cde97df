"""`ringlog bench mirror`: compare the mirror's speed with the producer whose records it copies.

A `BatchProducer` writes to one broker while the mirror process is paused. The mirror then copies
that backlog to a second broker. Both brokers flush before they acknowledge.
"""

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import RinglogError, UnknownTopic
from ringlog.client.network.engine import monotonic_ms
from ringlog.tools.bench.cluster_processes import running_broker
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.produce import FLUSH_TIMEOUT_S, TOPIC, cap_batch_records
from ringlog.tools.bench.stats import Spread, spread
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import PROGRAM

POLL_S = 0.005


class MirrorFigures(msgspec.Struct):
    """Rates in records per second over all runs, and the mirror's memory."""

    producer: Spread
    mirror: Spread
    ratio: Spread
    """The mirror's rate divided by the producer's in the same run."""
    peak_rss_bytes: int


def measure(
    folder: Path | None,
    *,
    records: int,
    value_bytes: int,
    batch_records: int,
    partitions: int,
    runs: int,
) -> MirrorFigures:
    """Produce and copy `records` records `runs` times, after one run as a warm-up."""
    value, rates = b"x" * value_bytes, []
    with working_directory(folder, 2 * (runs + 1) * records * value_bytes) as workdir:
        for name in ("source", "target"):
            (workdir / name).mkdir()
        with (
            running_broker(workdir / "source") as source,
            running_broker(workdir / "target") as target,
            BatchProducer(source, batch_size=cap_batch_records(batch_records, value_bytes)) as one,
            Admin(source) as here,
            Admin(target) as there,
            _running_mirror(source, target) as mirror,
        ):
            here.create_topic(TOPIC, partitions)
            _wait_for_copy(there, 0, mirror)
            for run in range(1, runs + 2):
                mirror.send_signal(signal.SIGSTOP)
                produced = _produce(one, value, records)
                mirror.send_signal(signal.SIGCONT)
                start = time.perf_counter()
                _wait_for_copy(there, run * records, mirror)
                rates.append((produced, records / (time.perf_counter() - start)))
            peak = peak_rss_bytes(mirror.pid)
    return MirrorFigures(
        spread([produced for produced, _ in rates[1:]]),
        spread([copied for _, copied in rates[1:]]),
        spread([copied / produced for produced, copied in rates[1:]]),
        peak,
    )


def _produce(producer: BatchProducer, value: bytes, records: int) -> float:
    start = time.perf_counter()
    for _ in range(records):
        producer.send(TOPIC, value)
    producer.flush(FLUSH_TIMEOUT_S)
    return records / (time.perf_counter() - start)


def _wait_for_copy(target: Admin, records: int, mirror: "subprocess.Popen[bytes]") -> None:
    until_ms = monotonic_ms() + FLUSH_TIMEOUT_S * 1000
    while mirror.poll() is None and monotonic_ms() < until_ms:
        with suppress(UnknownTopic):
            rows = target.describe_topic(TOPIC).partitions
            if rows and sum(row.high_watermark for row in rows) == records:
                return
        time.sleep(POLL_S)
    raise RinglogError("the mirror did not copy the records", hint="run the benchmark again")


@contextmanager
def _running_mirror(source: str, target: str) -> Iterator["subprocess.Popen[bytes]"]:
    words = [*PROGRAM, "mirror", "run", "--source", source, "--target", target]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()
