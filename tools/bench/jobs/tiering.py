"""`ringlog bench tiering`: replays from an object store, ingest, and the broker's memory.

One broker keeps its store on a stand-in for S3, which runs in a process of its own and can delay
each request, or on a given server. Each remote replay has a new broker, so nothing is cached.
"""

import os
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from unittest.mock import patch

from ringlog.archive.target import Batch, Chunk, Target, Topic
from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.bucket import KEYS, bucket_process
from ringlog.tools.bench.cluster_processes import running_process
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.process_usage import peak_rss_bytes
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.broker_process import BrokerProcess

PARTITIONS = 6
DELAY_MS = 30
SHAPES = {"large": 1_000, "one-record": 1}
"""The records in each batch."""
INGEST_PASSES = 3
LINES_PER_LARGE_VALUE = 50
_SETTINGS = (
    "backup_interval_ms = 1_000\nretention_check_interval_ms = 1_000\n"
    "backup_check_bytes_per_second = 0\n"
)
_TIERED = {"remote.storage.enable": "true", "retention.ms": "-1", "local.retention.bytes": "0"}
_WAIT_S = 600
_RATIOS = {"ratio": "Speed / the first", "low": "Lowest", "high": "Highest"}


def measure(
    folder: Path | None, *, rows: list[Row], megabytes: int, runs: int, store: str | None
) -> dict[str, Grid]:
    """Return the grids `replay`, `ingest` and `memory`."""
    row_bytes = sum(len(value) + 200 for value, _, _ in rows)
    needed_bytes = 12 * megabytes * 10**6 + (6 + 2 * INGEST_PASSES * runs) * row_bytes
    with working_directory(folder, needed_bytes) as workdir, ExitStack() as stack:
        (workdir / "tiering.toml").write_text(_SETTINGS)
        if store is None:
            stack.enter_context(patch.dict(os.environ, KEYS))
            store = stack.enter_context(bucket_process(workdir / "store", 0))
            slow = stack.enter_context(bucket_process(workdir / "store", DELAY_MS))
            urls = {"the store": store, f"the store, {DELAY_MS} ms away": slow}
        else:
            urls = {"the store": store}
        replays = _replays(workdir, urls, rows, runs)
        with _broker(workdir, store) as broker:
            ingests = _ingests(broker.address, rows, runs)
        memory = dict(_memory(workdir, store, rows, megabytes))
    rates = {"rate": "Records/s", **_RATIOS}
    return {
        "replay": Grid("Replay", rates | {"ratio": "Speed / from disk"}, replays),
        "ingest": Grid("Ingest", rates | {"ratio": "Speed / backed up"}, ingests),
        "memory": Grid("History", {"rate": "Tiered, MB/s", "peak": "Broker's peak, MiB"}, memory),
    }


@contextmanager
def _broker(workdir: Path, url: str) -> Iterator[BrokerProcess]:
    options = ("--object-store", url, "--config", str(workdir.absolute() / "tiering.toml"))
    with running_process(BrokerProcess(workdir, options)) as broker:
        yield broker


def _figures(rates: Sequence[float], others: Sequence[float]) -> dict[str, float]:
    ratios = [rate / other for rate, other in zip(rates, others, strict=True)]
    return {"rate": median(rates), "ratio": median(ratios), "low": min(ratios), "high": max(ratios)}


def _replays(
    workdir: Path, urls: dict[str, str], rows: list[Row], runs: int
) -> dict[str, dict[str, float]]:
    records = {}
    with _broker(workdir, urls["the store"]) as broker:
        for shape, size in SHAPES.items():
            batches = _batches(rows, size)
            _fill(broker.address, f"{shape}-local", {}, batches, 1)
            records[shape] = _fill(broker.address, shape, _TIERED, batches, 1)
    local = defaultdict[str, list[float]](list)
    remote = defaultdict[str, list[float]](list)
    for place, url in [*urls.items()] * runs:
        with _broker(workdir, url) as broker:
            for shape in SHAPES:
                name = f"{shape.capitalize()} batches from {place}"
                replay = partial(_replay, broker.address, records[shape])
                replay(f"{shape}-local")  # a new broker verifies each segment once
                local[name].append(replay(f"{shape}-local"))
                remote[name].append(replay(shape))
    return {name: _figures(remote[name], local[name]) for name in sorted(remote)}


def _replay(address: str, records: int, topic: str) -> float:
    with Consumer(bootstrap_servers=address) as consumer:
        began_s = time.perf_counter()
        if (found := sum(1 for _ in consumer.replay(topic))) != records:
            raise invalid(f"a replay has {found:,} of {records:,} records")
        return records / (time.perf_counter() - began_s)


def _batches(rows: Sequence[Row], size: int) -> list[tuple[int, bytes]]:
    """Return one partition's share of the rows as batches, each after its number of records."""
    share, now_ms = rows[::PARTITIONS], time.time_ns() // 1_000_000
    batches = []
    for at in range(0, len(share), size):
        values, keys, _ = zip(*share[at : at + size], strict=True)
        batches.append((len(values), encode_batch(values, keys=keys, timestamps=now_ms)))
    return batches


def _fill(
    address: str, topic: str, config: dict[str, str], batches: list[tuple[int, bytes]], times: int
) -> int:
    """Import the batches several times into each partition, and return the topic's records."""
    with Target(ClientConfig((address,))) as target:
        target.open([Topic(topic, "bench", PARTITIONS, config)])
        end = target.ends[topic, 0]
        for _ in range(times):
            placed = []
            for records, data in batches:
                placed.append(Batch(end, end + records, end.to_bytes(8) + data[8:]))
                end += records
            target.write({(topic, number): Chunk(placed, end) for number in range(PARTITIONS)})
        target.finish()
    _settle(address, topic)
    return end * PARTITIONS


def _settle(address: str, topic: str) -> None:
    """Wait until a topic is uploaded and, if it is tiered, has left the disk."""
    request = BackupRequest(time.time_ns() // 1_000_000)
    deadline_s = time.monotonic() + _WAIT_S
    with closing(Client(ClientConfig((address,)))) as client, Admin(address) as admin:
        while time.monotonic() < deadline_s:
            status = client.call(AT_CONTROLLER, request).expect(BackupStatus)
            rows = admin.describe_topic(topic).partitions
            if status.is_done and all(row.local_start in {None, row.log_end} for row in rows):
                return
            time.sleep(0.1)
    raise invalid(f"topic {topic} was not uploaded within {_WAIT_S} s")


def _ingests(address: str, rows: list[Row], runs: int) -> dict[str, dict[str, float]]:
    """Produce while the rounds upload, and while a tiered topic is read back and deleted."""
    segments = {"segment.bytes": str(4 << 20)}
    backed_up, tiered = [], []
    for run in range(runs):
        backed_up.append(_ingest(address, f"backed-up-{run}", segments, rows))
        tiered.append(_ingest(address, f"tiered-{run}", segments | _TIERED, rows))
    return {"Tiered topic": _figures(tiered, backed_up)}


def _ingest(address: str, topic: str, config: dict[str, str], rows: list[Row]) -> float:
    with Admin(address) as admin, BatchProducer(address) as producer:
        admin.create_topic(topic, PARTITIONS, config=config)
        began_s = time.perf_counter()
        for value, key, headers in rows * INGEST_PASSES:
            producer.send(topic, value, key, headers)
        producer.flush(_WAIT_S)
        rate = INGEST_PASSES * len(rows) / (time.perf_counter() - began_s)
        _settle(address, topic)
        admin.delete_topic(topic)
    return rate


def _memory(
    workdir: Path, url: str, rows: list[Row], megabytes: int
) -> Iterator[tuple[str, dict[str, float]]]:
    """Grow a history to a size and to ten times that, and replay it each time."""
    lines = [value for value, _, _ in rows[:100_000]]
    starts = range(0, len(lines), LINES_PER_LARGE_VALUE)
    large = [(b"\n".join(lines[at : at + LINES_PER_LARGE_VALUE]), *rows[at][1:]) for at in starts]
    batches = _batches(large, 50)
    pass_bytes = PARTITIONS * sum(len(data) for _, data in batches)
    passes = -(-megabytes * 10**6 // pass_bytes)
    for added, total in ((passes, passes), (9 * passes, 10 * passes)):
        with _broker(workdir, url) as broker:
            began_s = time.monotonic()
            records = _fill(broker.address, "history", _TIERED, batches, added)
            rate = added * pass_bytes / 1e6 / (time.monotonic() - began_s)
            _replay(broker.address, records, "history")
            peak_mib = peak_rss_bytes(broker.pid) / 2**20
        yield f"{total * pass_bytes / 1e6:,.0f} MB", {"rate": rate, "peak": peak_mib}
