"""Finds checkpoints in a backup, and reads and checks their packs."""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime

from ringlog.copying.archive import Archive
from ringlog.copying.formats import Checkpoint, Extent, Span, TopicBackup
from ringlog.copying.target import ImportRefused
from ringlog.storage.errors import DamagedState

READ_AHEAD = 3

Pack = list[tuple[Extent, memoryview]]


def time_of(ms: int) -> str:
    """Format a time so that `--at` accepts it and finds the same checkpoint."""
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


class History:
    """The checkpoints that a backup has now. Corrupt ones are passed over with a warning."""

    def __init__(self, archive: Archive, warn: Callable[[str], None]) -> None:
        self.numbers = list(archive.ascending())
        self._archive = archive
        self._warn = warn

    def newest_intact(self) -> Checkpoint | None:
        """Return the newest checkpoint that can be read."""
        return self._archive.last_intact(self.numbers, self._on_damage)

    def oldest_intact(self) -> Checkpoint | None:
        """Return the oldest checkpoint that can be read."""
        return self._archive.last_intact(self.numbers[::-1], self._on_damage)

    def at(self, at_ms: int | None) -> Checkpoint:
        """Return the last intact checkpoint up to a time. With None, the newest must be intact."""
        if at_ms is None:
            try:
                return self._archive.checkpoint(max(self.numbers, default=0))
            except DamagedState as error:
                error.hint = "add --at now to use the newest checkpoint that is intact"
                raise
        if found := self._archive.last_up_to(self.numbers, at_ms, self._on_damage):
            return found
        oldest = self.oldest_intact()
        raise ImportRefused(
            f"the backup has no checkpoint up to {time_of(at_ms)}",
            hint=f"the oldest is from {time_of(oldest.time_ms)}" if oldest else "none is intact",
        )

    def back_from(self, checkpoint: Checkpoint | None) -> Iterator[Checkpoint]:
        """Yield a checkpoint, and then each earlier one that may be the last of some topic."""
        while checkpoint is not None:
            yield checkpoint
            number = checkpoint.number - 1 if checkpoint.earlier is None else checkpoint.earlier
            earlier = self.numbers[: bisect_right(self.numbers, number)]
            checkpoint = self._archive.last_intact(earlier, self._on_damage)

    def _on_damage(self, error: DamagedState) -> None:
        self._warn(str(error))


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
    spans = [(topic, span) for topic in topics for span in topic.spans]
    done, total, found = 0, sum(span.size_bytes for _, span in spans), []
    for topic, size_bytes, pack in read_packs(archive, spans):
        try:
            pack.result()
        except DamagedState as error:
            found.append(f"topic {topic.name!r}: {error}")
        on_progress(done := done + size_bytes, total)
    return found
