"""`ringlog bench mirror`: compare the mirror's speed with the producer whose records it copies.

A `BatchProducer` writes to one broker while the mirror process is paused. The mirror then copies
that backlog to a second broker. Both brokers flush before they acknowledge. The mirror runs next to
the second broker, and a proxy can delay its link to the first one and all links to the arbiter.

With an arbiter, the producer then sends at a steady rate, and the first broker is killed.
"""

import signal
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

from ringlog.client import Admin, BatchProducer
from ringlog.client.errors import RinglogError, UnknownTopic
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.runtime.config import ClientConfig
from ringlog.services.mirror.sites import SiteClient, wait_for
from ringlog.tools.bench.cluster_processes import running_broker, watched_broker
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.scenarios.produce import FLUSH_TIMEOUT_S, TOPIC, cap_batch_records
from ringlog.tools.bench.stats import Spread, spread
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import PROGRAM, BrokerProcess
from ringlog.tools.launch.delaying_proxy import delayed
from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.zookeeper_server import ZooKeeperServer

POLL_S = 0.005
STEADY_RECORDS = 10_000
STEADY_RATE = 2_000
STEADY_BATCH = 20


class MirrorFigures(msgspec.Struct):
    """Rates in records per second over all runs, and the mirror's memory."""

    producer: Spread
    mirror: Spread
    ratio: Spread
    """The mirror's rate divided by the producer's in the same run."""
    peak_rss_bytes: int
    rpo_s: float | None = None
    """The longest time for which an acknowledged record was on the primary only."""
    rto_s: float | None = None
    """The time from killing the primary to the producer's first acknowledgement by the standby."""


def measure(
    folder: Path | None,
    *,
    records: int,
    value_bytes: int,
    batch_records: int,
    partitions: int,
    runs: int,
    round_trip_ms: int = 0,
    failover_after: int = 0,
) -> MirrorFigures:
    """Produce and copy `records` records `runs` times, after one run as a warm-up."""
    value, rates, rpo_s, rto_s = b"x" * value_bytes, [], None, None
    with ExitStack() as stack:
        enter = stack.enter_context
        workdir = enter(working_directory(folder, 2 * (runs + 1) * records * value_bytes))
        options = []
        if failover_after:
            arbiter = enter(delayed(enter(_running_arbiter(workdir)), round_trip_ms))
            options = ["--arbiter", arbiter, "--failover-after", f"{failover_after}s"]
        source = f"{HOST}:{free_port()}"
        far = enter(delayed(source, round_trip_ms))
        primary = BrokerProcess(workdir / "source", ["--advertise", far], address=source)
        stack.callback(primary.kill)
        primary.start()
        target = enter(running_broker(workdir / "target"))
        batch_size = cap_batch_records(batch_records, value_bytes)
        one = enter(BatchProducer(source, batch_size=batch_size, standby_servers=target))
        there, mirror = enter(Admin(target)), enter(_running_mirror(far, target, options))
        with watched_broker(primary), Admin(source) as here:
            here.create_topic(TOPIC, partitions)
            _wait_for_copy(there, 0, mirror)
            for run in range(1, runs + 2):
                mirror.send_signal(signal.SIGSTOP)
                produced = _produce(one, value, records)
                mirror.send_signal(signal.SIGCONT)
                start = time.perf_counter()
                _wait_for_copy(there, run * records, mirror)
                rates.append((produced, records / (time.perf_counter() - start)))
            if failover_after:
                rpo_s = _longest_exposure(one, value, there)
                _wait_until_armed(target)
        if failover_after:
            start = time.perf_counter()
            primary.kill()
            one.send(TOPIC, value).result()
            rto_s = time.perf_counter() - start
        peak = peak_rss_bytes(mirror.pid)
    return MirrorFigures(
        spread([produced for produced, _ in rates[1:]]),
        spread([copied for _, copied in rates[1:]]),
        spread([copied / produced for produced, copied in rates[1:]]),
        *(peak, rpo_s, rto_s),
    )


def _longest_exposure(producer: BatchProducer, value: bytes, target: Admin) -> float:
    """Send at a steady rate. Return the longest time from an acknowledgement to the copy."""
    first = sent = _copied(target)
    waiting, longest_s, start = deque[tuple[int, float]](), 0.0, time.perf_counter()
    while waiting or sent < first + STEADY_RECORDS:
        if sent < first + STEADY_RECORDS:
            _produce(producer, value, STEADY_BATCH)
            sent += STEADY_BATCH
            waiting.append((sent, time.perf_counter()))
        copied = _copied(target)
        longest_s = max(longest_s, time.perf_counter() - waiting[0][1])
        if longest_s > FLUSH_TIMEOUT_S:
            raise RinglogError("the mirror has stopped copying", hint="run the benchmark again")
        while waiting and waiting[0][0] <= copied:
            waiting.popleft()
        time.sleep(max(0.001, start + (sent - first) / STEADY_RATE - time.perf_counter()))
    return longest_s


def _copied(target: Admin) -> int:
    return sum(row.high_watermark for row in target.describe_topic(TOPIC).partitions)


def _wait_until_armed(target: str) -> None:
    with SiteClient(ClientConfig((target,))) as site:
        until_ms = monotonic_ms() + int(FLUSH_TIMEOUT_S * 1000)
        wait_for("automatic failover", lambda: site.survey().record.may_take_over or None, until_ms)


@contextmanager
def _running_arbiter(workdir: Path) -> Iterator[str]:
    zookeeper = ZooKeeperServer(workdir / "arbiter", port=free_port())
    zookeeper.folder.mkdir()
    try:
        zookeeper.start()
        yield zookeeper.address
    finally:
        zookeeper.stop()


def _produce(producer: BatchProducer, value: bytes, records: int) -> float:
    start = time.perf_counter()
    for _ in range(records):
        producer.send(TOPIC, value)
    producer.flush(FLUSH_TIMEOUT_S)
    return records / (time.perf_counter() - start)


def _wait_for_copy(target: Admin, records: int, mirror: subprocess.Popen[bytes]) -> None:
    until_ms = monotonic_ms() + FLUSH_TIMEOUT_S * 1000
    while mirror.poll() is None and monotonic_ms() < until_ms:
        with suppress(UnknownTopic):
            rows = target.describe_topic(TOPIC).partitions
            if rows and sum(row.high_watermark for row in rows) == records:
                return
        time.sleep(POLL_S)
    raise RinglogError("the mirror did not copy the records", hint="run the benchmark again")


@contextmanager
def _running_mirror(
    source: str, target: str, options: list[str]
) -> Iterator[subprocess.Popen[bytes]]:
    words = [*PROGRAM, "mirror", "run", "--source", source, "--target", target, *options]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()
