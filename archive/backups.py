"""Finds checkpoints in a backup, and reads and checks their packs."""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from ringlog.archive.archive import Archive
from ringlog.archive.formats import Checkpoint, Span, TopicBackup, damaged_page, missing, time_of
from ringlog.archive.missing import Coverage, Missing
from ringlog.archive.packs import Pack
from ringlog.archive.span_tree import SpanTree
from ringlog.archive.target import ImportRefused
from ringlog.storage.errors import DamagedState

READ_AHEAD = 3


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
        """Return the last intact checkpoint, or the last one up to a time."""
        if at_ms is None:
            if found := self.newest_intact():
                return found
            key = self._archive.checkpoint_key(max(self.numbers, default=0))
            raise DamagedState("no checkpoint of the backup is intact", path=key)
        if candidates := list(self._last_of_each_run(at_ms)):
            return max(candidates, key=lambda one: one.time_ms)
        oldest = self.oldest_intact()
        raise ImportRefused(
            f"the backup has no checkpoint up to {time_of(at_ms)}",
            hint=f"the oldest is from {time_of(oldest.time_ms)}" if oldest else "none is intact",
        )

    def _last_of_each_run(self, at_ms: int) -> Iterator[Checkpoint]:
        """Search each run of rising times on its own, newest first. A clock may have gone back."""
        archive, numbers = self._archive, self.numbers
        while (last := archive.last_intact(numbers, lambda _error: None)) is not None:
            first = bisect_left(numbers, last.rising_from)
            run = numbers[first:]
            if found := archive.last_up_to(run, lambda one: one.time_ms > at_ms, self._on_damage):
                yield found
            numbers = numbers[:first]

    def is_damaged(self, number: int) -> bool:
        """Return True for a checkpoint that cannot be read, although it has not expired.

        Numbers have no holes, and the lowest ones expire first.
        """
        if not self.numbers or not self.numbers[0] <= number <= self.numbers[-1]:
            return False
        try:
            self._archive.checkpoint(number)
        except DamagedState:
            return True
        return False

    def back_from(self, checkpoint: Checkpoint | None) -> Iterator[Checkpoint]:
        """Yield a checkpoint, and then each earlier one that may be the last of some topic."""
        while checkpoint is not None:
            yield checkpoint
            earlier = self.numbers[: bisect_right(self.numbers, checkpoint.link)]
            checkpoint = self._archive.last_intact(earlier, self._on_damage)

    def _on_damage(self, error: DamagedState) -> None:
        self._warn(str(error))


def spans_of(archive: Archive, topics: Iterable[TopicBackup]) -> Iterator[tuple[TopicBackup, Span]]:
    """Yield the spans to restore, each with its topic. Pages are read on demand."""
    for topic in topics:
        for span in SpanTree(archive, topic.topic_uuid).walk(topic.spans):
            yield topic, span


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


class Findings(NamedTuple):
    """What a verification has found."""

    damage: list[tuple[str, DamagedState]]
    """Each damaged pack, after the name of its topic."""
    missing: list[Missing]


def verify_packs(
    archive: Archive, topics: Sequence[TopicBackup], on_progress: Callable[[int, int], None]
) -> Findings:
    """Read every pack of the topics."""
    coverages = {topic.name: Coverage(topic, topic.name) for topic in topics}
    found = Findings([], [])
    done, total = 0, sum(span.size_bytes for topic in topics for span in topic.spans)
    for topic, size_bytes, pack in read_packs(archive, spans_of(archive, topics)):
        found.missing.extend(coverages[topic.name].add(pack.result()))
        on_progress(done := done + size_bytes, total)
    for name, coverage in coverages.items():
        found.missing.extend(coverage.finish())
        found.damage.extend((name, error) for error in coverage.damage)
    known = {error.path for _, error in found.damage}
    for topic in topics:
        errors = _damaged_pages(archive, topic)
        found.damage.extend((topic.name, error) for error in errors if error.path not in known)
    found.missing.sort()
    return found


def _damaged_pages(archive: Archive, topic: TopicBackup) -> Iterator[DamagedState]:
    """Yield an error for each bad copy of a page."""
    tree = SpanTree(archive, topic.topic_uuid)
    left = list(topic.spans)
    while left:
        if (span := left.pop()).page is not None:
            left += tree.children(span)
            for key in archive.pack_keys(topic.topic_uuid, span):
                try:
                    archive.check(key)
                except DamagedState as error:
                    yield error


def absent_packs(archive: Archive, topic: TopicBackup) -> Iterator[DamagedState]:
    """Yield an error for each pack of a topic that the store does not list. None is read."""
    if topic.spans:
        listed = {one.key for one in archive.packs(topic_uuid=topic.topic_uuid)}
        if topic.done is not None and topic.done.history:
            packs = archive.history_packs(topic.topic_uuid, topic.done.history)
            listed |= {one.key for one in packs}
        for _, span in spans_of(archive, [topic]):
            keys = archive.pack_keys(topic.topic_uuid, span)
            if span.page is not None:
                yield damaged_page(keys[0])
            else:
                yield from (missing(key) for key in keys if key not in listed)
