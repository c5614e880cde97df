"""Finds a checkpoint in an object store, and reads and checks its packs."""

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime

from ringlog.client.protocol.mirror import IMPORT_SOURCE
from ringlog.copying.archive import Archive
from ringlog.copying.formats import Checkpoint, Extent, Span, TopicBackup
from ringlog.copying.stores import open_store
from ringlog.copying.target import ImportRefused
from ringlog.storage.errors import DamagedState

READ_AHEAD = 3
ORIGIN = "backup "
"""The start of `import.source` in a topic that is being restored."""

Pack = list[tuple[Extent, memoryview]]


def find_archive(url: str, cluster_id: str | None, *, besides: str = "") -> Archive:
    """Return the backup of a cluster, or the only one. That of `besides` is the last choice."""
    found = Archive.all_in(open_store(url))
    chosen = [one for one in found if cluster_id in {None, one.cluster_id}]
    chosen = [one for one in chosen if one.cluster_id != besides] or chosen
    if len(chosen) == 1:
        return chosen[0]
    if not found:
        raise ImportRefused(
            f"there is no backup in {url}", hint="give the URL that the brokers had as object_store"
        )
    names = ", ".join(f"{one.cluster_id} ({_newest(one)})" for one in found[:20])
    raise ImportRefused(
        f"{url} holds backups of the clusters {names}", hint="choose with --cluster"
    )


def _newest(archive: Archive) -> str:
    newest = next(archive.checkpoints(lambda _error: None), None)
    return "corrupt" if newest is None else f"last at {time_of(newest.time_ms)}"


def time_of(ms: int) -> str:
    """Format a time so that `--at` accepts it and finds the same checkpoint."""
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


def find_checkpoint(
    archive: Archive, at_ms: int | None, pattern: str | None, warn: Callable[[str], None]
) -> Checkpoint:
    """Return the newest checkpoint up to `at_ms` that has a topic that matches `pattern`.

    A cluster also backs up a topic that is being restored into it. Such a partial copy must not
    hide the complete one when the restore is run again.
    """

    def on_damage(error: DamagedState) -> None:
        if at_ms is None:
            error.hint = "add --at now to use the newest checkpoint that is intact"
            raise error
        warn(str(error))

    oldest_ms = 0
    for checkpoint in archive.checkpoints(on_damage):
        oldest_ms = checkpoint.time_ms
        is_in_time = at_ms is None or checkpoint.time_ms <= at_ms
        sources = [one.config.get(IMPORT_SOURCE, "") for one in matching(checkpoint, pattern)]
        has_topics = sources and not any(one.startswith(ORIGIN) for one in sources)
        if is_in_time and (pattern is None or has_topics):
            return checkpoint
    what = "" if pattern is None else f" with a topic that matches {pattern!r}"
    when = "" if at_ms is None else f" up to {time_of(at_ms)}"
    raise ImportRefused(
        f"the backup has no checkpoint{when}{what}",
        hint=f"the oldest is from {time_of(oldest_ms)}" if oldest_ms else "none is intact",
    )


def matching(checkpoint: Checkpoint, pattern: str | None) -> list[TopicBackup]:
    """Return the topics whose whole name matches, or all."""
    return [one for one in checkpoint.topics if pattern is None or re.fullmatch(pattern, one.name)]


def read_packs(
    archive: Archive, spans: Iterable[tuple[TopicBackup, Span]]
) -> Iterator[tuple[TopicBackup, int, Future[Pack]]]:
    """Yield the packs of spans in order, each with its topic and its share of the span's size."""
    pool, started = ThreadPoolExecutor(READ_AHEAD), deque[tuple[TopicBackup, int, Future[Pack]]]()
    try:
        for topic, span in spans:
            for index in range(span.packs):
                pack = pool.submit(archive.pack, topic.topic_uuid, span, index)
                started.append((topic, span.size_bytes // span.packs, pack))
                if len(started) > READ_AHEAD:
                    yield started.popleft()
        while started:
            yield started.popleft()
    finally:
        pool.shutdown(cancel_futures=True)


def damaged_objects(
    archive: Archive, topics: Sequence[TopicBackup], on_progress: Callable[[int, int], None]
) -> list[str]:
    """Read every pack of the topics, and describe those that are missing or corrupt."""
    spans = [(topic, span) for topic in topics if topic.done for span in topic.done.spans]
    done, total, found = 0, sum(span.size_bytes for _, span in spans), []
    for topic, size_bytes, pack in read_packs(archive, spans):
        try:
            pack.result()
        except DamagedState as error:
            found.append(f"topic {topic.name!r}: {error}")
        on_progress(done := done + size_bytes, total)
    return found
