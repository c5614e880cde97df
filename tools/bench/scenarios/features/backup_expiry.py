"""The part of `ringlog bench backup` that counts the requests of one day's expiry.

The backup is written directly. It has a checkpoint every five minutes, each with one new pack of a
topic that keeps its records for a day.
"""

from pathlib import Path

from msgspec.structs import replace

from ringlog.archive.archive import Archive
from ringlog.archive.expiry import expire
from ringlog.archive.formats import Checkpoint, Copy, Span, TopicBackup, encode_checkpoint
from ringlog.archive.stores import open_store
from ringlog.broker.backup.uploader import SPAN_PACKS
from ringlog.tools.bench.bucket import Bucket
from ringlog.tools.bench.peers.driver import invalid

INTERVAL_MS = 300_000
PER_DAY = 288
_UUID = bytes(16)


def expiry_requests(folder: Path, checkpoints: int) -> int:
    """Write a backup with this many checkpoints, expire its first day, and count the requests."""
    with Bucket(folder) as bucket:
        archive = Archive(open_store(bucket.url), "cluster")
        newest = _write(folder, archive, checkpoints)
        lacking = expire(archive, newest, (PER_DAY + 1) * INTERVAL_MS, lambda: None)
        count = len(bucket.requests)
        if lacking or next(archive.ascending()) != PER_DAY + 1 or next(archive.packs()).number == 1:
            raise invalid("expiry has not deleted exactly the first day")
    return count


def _write(folder: Path, archive: Archive, checkpoints: int) -> Checkpoint:
    def put(key: str, data: bytes) -> None:
        (folder / key).parent.mkdir(parents=True, exist_ok=True)
        (folder / key).write_bytes(data)

    spans: list[Span] = []
    checkpoint = Checkpoint()
    for number in range(1, checkpoints + 1):
        time_ms = number * INTERVAL_MS
        if not spans or spans[-1].packs == SPAN_PACKS:
            spans.append(Span(f"{number:012}-0", time_ms))
        put(archive.pack_key(_UUID, spans[-1], spans[-1].packs), b"")
        spans[-1] = replace(spans[-1], packs=spans[-1].packs + 1)
        spans = spans[-(PER_DAY // SPAN_PACKS) :]
        topic = TopicBackup("t", _UUID, 0, {}, done=Copy("first", 0, spans=tuple(spans)))
        checkpoint = Checkpoint(number, time_ms, topics=(topic,))
        key = archive.checkpoint_key(number)
        put(key, encode_checkpoint(key, checkpoint))
    return checkpoint
