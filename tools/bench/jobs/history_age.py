"""`ringlog bench history`: the cost of a round and of a segment's deletion, by a history's age.

Each history gets three new brokers and a store in a directory. Its past is synthetic: real pages
that list full spans, whose packs are empty files. So the check that reads packs back is off, but
expiry reads all pages and lists all packs. The records of the measured rounds are real.
"""

import itertools
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from msgspec.structs import replace

from ringlog.archive import lineage
from ringlog.archive.catalogues import Catalogues
from ringlog.archive.formats import Copy, Share, Span
from ringlog.archive.selection import find_archive
from ringlog.archive.span_editor import HEAD_ENTRIES, SpanEditor
from ringlog.archive.span_tree import SpanTree
from ringlog.archive.target import Batch, Chunk, Target, Topic
from ringlog.broker.backup.uploader import PACK_BYTES, SPAN_PACKS
from ringlog.client import BatchProducer
from ringlog.client.network.engine import wall_ms
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import BackupRequest, BackupStatus
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.records.codec import encode_batch
from ringlog.tools.bench.outcome import Grid
from ringlog.tools.bench.peers.driver import invalid
from ringlog.tools.bench.peers.records import Row
from ringlog.tools.bench.process_usage import peak_rss_bytes, usage_of
from ringlog.tools.bench.workdir import working_directory
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import free_port
from ringlog.tools.launch.zookeeper_server import ZooKeeperServer

TOPIC = "history"
SPAN_BYTES = SPAN_PACKS * PACK_BYTES
SPAN_OFFSETS = 50_000
YOUNG_SPANS = 2
SPAN_MS = 1_800_000
_WAIT_S = 900
_CONFIG = {"remote.storage.enable": "true", "retention.ms": "3650d", "local.retention.bytes": "0"}
_SETTINGS = {
    "RINGLOG_BACKUP_INTERVAL_MS": "3600000",
    "RINGLOG_JOURNAL_BYTES": "0",  # its writes in the background would hide those of a round
    "RINGLOG_BACKUP_CHECK_BYTES_PER_SECOND": "0",
    "RINGLOG_RETENTION_CHECK_INTERVAL_MS": "500",
}
_COLUMNS = {
    "round_ms": "Round, CPU ms",
    "round_kb": "Round, kB",
    "deletion_ms": "Deletion, CPU ms",
    "deletion_kb": "Deletion, kB",
    "peak": "Broker's peak, MiB",
    "elections": "Leader changes",
}


def measure(
    folder: Path | None, *, rows: list[Row], gigabytes: int, partitions: int, runs: int
) -> dict[str, Grid]:
    """Return the grid `age`. Each round uploads `rows`."""
    old_spans = max(YOUNG_SPANS + 1, gigabytes * 10**9 // SPAN_BYTES)
    found = {}
    for name, spans in (("Young", YOUNG_SPANS), (f"{gigabytes:,} GB", old_spans)):
        with working_directory(folder, 2 << 30) as workdir, _cluster(workdir) as cluster:
            trial = _Trial(cluster, workdir.absolute() / "store", partitions)
            with closing(trial):
                trial.prepare(spans)
                found[name] = trial.run(rows, runs)
    young, old = found.values()
    found["Old / young"] = {name: old[name] / young[name] for name in old if name != "elections"}
    return {"age": Grid("Age of a history", _COLUMNS, found)}


@contextmanager
def _cluster(workdir: Path) -> Iterator[LocalCluster]:
    zookeeper = ZooKeeperServer(workdir / "zookeeper", port=free_port())
    zookeeper.folder.mkdir()
    options = ("--object-store", (workdir.absolute() / "store").as_uri())
    try:
        zookeeper.start()
        with LocalCluster(workdir, zookeeper.address, settings=_SETTINGS, options=options) as found:
            yield found
    finally:
        zookeeper.stop()


class _Trial:
    def __init__(self, cluster: LocalCluster, store: Path, partitions: int) -> None:
        self._cluster = cluster
        self._store = store
        self._partitions = partitions
        self._config = ClientConfig(tuple(cluster.addresses))
        self._client = Client(self._config)
        self._admin = cluster.admin()

    def close(self) -> None:
        self._client.close()
        self._admin.close()

    def prepare(self, spans: int) -> None:
        """Move the logs past the offsets of these spans, and list those in the next catalogue."""
        _wait_for(lambda: len(self._admin.describe_cluster().brokers) == len(self._cluster.brokers))
        end = spans * SPAN_OFFSETS
        last = (end - 1).to_bytes(8) + encode_batch([b"last"], timestamps=wall_ms())[8:]
        with Target(self._config) as target:
            target.open([Topic(TOPIC, "bench", self._partitions, _CONFIG)])
            chunk = Chunk([Batch(end - 1, end, last)], end)
            target.write({(TOPIC, number): chunk for number in range(self._partitions)})
            target.finish()
        self._round()
        self._delete_segments()
        _write_past(self._store, spans)
        self._round()

    def run(self, rows: list[Row], runs: int) -> dict[str, float]:
        """Return the mean costs, and the memory and elections that include an expiry."""
        elections = -self._epochs()
        self._expire()
        totals = defaultdict[str, float](float)
        with BatchProducer(self._cluster.addresses) as producer:
            for _ in range(runs):
                self._admin.alter_topic(TOPIC, {"local.retention.bytes": "-2"})
                for number, (value, key, headers) in enumerate(rows):
                    producer.send(TOPIC, value, key, headers, partition=number % self._partitions)
                producer.flush(_WAIT_S)
                with self._counted(totals, "round", runs):
                    self._round()
                with self._counted(totals, "deletion", runs * self._partitions):
                    self._delete_segments()
        peak = max(peak_rss_bytes(one.pid) for one in self._cluster.brokers) / 2**20
        return totals | {"peak": peak, "elections": elections + self._epochs()}

    @contextmanager
    def _counted(self, totals: dict[str, float], name: str, count: int) -> Iterator[None]:
        """Add a share of the brokers' CPU time, and of all that they read and write in files."""
        pids = [one.pid for one in self._cluster.brokers]
        cpu_s = sum(usage_of(pid).cpu_s for pid in pids)
        size_bytes = sum(map(_file_bytes, pids))
        yield
        totals[f"{name}_ms"] += (sum(usage_of(pid).cpu_s for pid in pids) - cpu_s) * 1000 / count
        totals[f"{name}_kb"] += (sum(map(_file_bytes, pids)) - size_bytes) / 1000 / count

    def _ask(self, request: BackupRequest) -> BackupStatus:
        return self._client.call(AT_CONTROLLER, request).expect(BackupStatus)

    def _round(self, *, is_reset: bool = False) -> None:
        request = BackupRequest(wall_ms(), is_full=is_reset, is_reset=is_reset)
        _wait_for(lambda: self._ask(request).is_done)

    def _expire(self) -> None:
        """Run an expiry, which follows a reset. It ends by reporting a page's missing spare."""
        archive = find_archive(self._store.as_uri(), None)
        (topic,) = archive.checkpoint(max(archive.ascending())).topics
        root = topic.spans[0]
        if root.page is not None:
            archive.delete([archive.pack_key(topic.topic_uuid, root, 1)])
        self._round(is_reset=True)
        _wait_for(lambda: root.page is None or root.name in str(self._ask(BackupRequest()).notes))

    def _delete_segments(self) -> None:
        def is_done() -> bool:
            rows = self._admin.describe_topic(TOPIC).partitions
            return all(row.local_start == row.log_end for row in rows)

        self._admin.alter_topic(TOPIC, {"local.retention.bytes": "0"})
        _wait_for(is_done)

    def _epochs(self) -> int:
        return sum(row.leader_epoch for row in self._admin.describe_topic(TOPIC).partitions)


def _write_past(store: Path, count: int) -> None:
    """Store a catalogue as the controller would, which therefore continues it."""
    archive = find_archive(store.as_uri(), None)
    (topic,) = archive.checkpoint(max(archive.ascending())).topics
    copy = topic.done
    assert copy is not None
    names = (f"{copy.catalogue + 1:012}-{number:016x}" for number in itertools.count())
    editor = SpanEditor(SpanTree(archive, topic.topic_uuid), lambda: next(names))
    spans: tuple[Span, ...] = ()
    for number in range(count):
        span = _span(next(names), copy, number, count)
        first, *others = (store / key for key in archive.pack_keys(topic.topic_uuid, span))
        first.touch()
        for path in others:
            os.link(first, path)
        spans += (span,)
        # The list ends at its longest, so the first measured round also writes pages.
        if len(spans) > 1_000 or (number == count - HEAD_ENTRIES + 1 and len(spans) > 1):
            spans = editor.folded(spans)
    past = lineage.successor(replace(copy, spans=spans), lineage.writer_of(copy))
    Catalogues(archive, topic.topic_uuid, copy.history).add(past)


def _span(name: str, copy: Copy, number: int, count: int) -> Span:
    """Return one of `count` full spans, half an hour apart. Its numbers vary as real ones do."""
    rng = random.Random(number)  # noqa: S311  must be repeatable
    time_ms = copy.began_ms - (count - number) * SPAN_MS
    partitions = range(len(copy.partitions))
    shares = {
        partition: Share(
            begin=number * SPAN_OFFSETS,
            size_bytes=SPAN_BYTES // len(partitions) - rng.randrange(50_000),
            first_ms=time_ms + rng.randrange(60_000),
            last_ms=time_ms + SPAN_MS - rng.randrange(60_000),
        )
        for partition in partitions
    }
    return Span(
        name=name,
        began_ms=time_ms,
        packs=SPAN_PACKS,
        size_bytes=SPAN_BYTES,
        ends=dict.fromkeys(partitions, (number + 1) * SPAN_OFFSETS),
        history=copy.history,
        stored_ms=time_ms + SPAN_MS,
        shares=shares,
    )


def _file_bytes(pid: int) -> int:
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["rchar"]) + int(fields["wchar"])


def _wait_for(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + _WAIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise invalid(f"a step has not ended within {_WAIT_S} s")
        time.sleep(0.1)
