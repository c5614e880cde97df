"""Deletes the checkpoints that have passed the retention period, and the packs that only they use.

Each checkpoint continues the one before it, so a span that one of them drops never returns. A span
is therefore unused if it is not newer than the oldest checkpoint that is kept, and that one does
not list it. No other checkpoint needs to be read, and new ones can be written meanwhile.
"""

from bisect import bisect_right
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import takewhile

from ringlog.copying.archive import Archive, PackName, StoreFailed
from ringlog.copying.formats import Checkpoint
from ringlog.copying.history_expiry import HistoryId, expire_histories
from ringlog.copying.stores import PAGE_KEYS

MAX_INTERVAL_MS = 86_400_000


def expiry_interval_ms(retention_ms: int) -> int:
    """Return the time between two expiries, for a backup's retention period."""
    return min(MAX_INTERVAL_MS, retention_ms // 7)


def expire(
    archive: Archive,
    newest: Checkpoint,
    before_ms: int,
    pause: Callable[[], None],
    in_use: Container[HistoryId] = (),
) -> set[str]:
    """Delete what is not needed to restore a time from `before_ms` on. Raises StoreFailed.

    Args:
        archive: The backup.
        newest: A checkpoint that the caller has written.
        before_ms: The start of the retention period, as a `Checkpoint.steady_ms`.
        pause: Called between deletions. It may raise to end the work.
        in_use: The histories that the registry has.

    Returns:
        The names of the spans of `newest` that lack a pack.
    """

    def check() -> None:
        pause()
        if archive.checkpoint(newest.number).writer != newest.writer:
            raise StoreFailed("another store has been mounted")

    numbers = archive.ascending()
    first = next(numbers, newest.number)
    candidates = range(first, newest.number + 1)
    oldest = archive.last_up_to(candidates, lambda one: one.steady_ms > before_ms, lambda _: None)
    oldest = oldest or Checkpoint()
    if first < oldest.number:  # checkpoints go first, so that none ever lacks a pack
        expired = [first, *takewhile(lambda number: number < oldest.number, numbers)]
        keys = (key(one) for one in expired for key in (archive.spare_key, archive.checkpoint_key))
        archive.delete(keys, check)
    lacking = _expire_packs(archive, oldest, newest, check)
    return lacking | expire_histories(archive, oldest, newest, in_use, check)


def _expire_packs(
    archive: Archive, oldest: Checkpoint, newest: Checkpoint, check: Callable[[], None]
) -> set[str]:
    spans = [(uuid, span) for uuid, span in newest.spans() if not span.history]
    kept = {span.name for _, span in (*oldest.spans(), *newest.spans())}
    counts = {span.name: 0 for _, span in spans}
    for _, span in spans:  # an unfinished copy may have more packs of the same span
        counts[span.name] = max(counts[span.name], span.packs)
    lacking = dict(counts)
    starts = sorted(archive.span_prefix(uuid, span) for uuid, span in spans)

    def is_wanted(pack: PackName) -> bool:
        return pack.number <= oldest.number or pack.span in counts

    def unused() -> Iterator[str]:
        for pack in _wanted_packs(archive, is_wanted, starts):
            if pack.span not in kept:
                yield pack.key
            elif pack.is_finished and pack.position < counts.get(pack.span, 0):
                lacking[pack.span] -= 1

    archive.delete(unused(), check)
    return {name for name, count in lacking.items() if count > 0}


def _wanted_packs(
    archive: Archive, is_wanted: Callable[[PackName], bool], starts: Sequence[str]
) -> Iterator[PackName]:
    """List the oldest packs of each topic and those of the spans at `starts`, but few others.

    A topic's packs are listed in the order of their checkpoints. With a long retention, most lie
    between the expired ones and those that are still current, and the listing jumps over them.
    Release 0.3.0 did not pad the numbers, so its packs come last, and all of them are listed.
    """
    packs = archive.packs()
    unwanted = 0
    while (pack := next(packs, None)) is not None:
        if is_wanted(pack):
            unwanted = 0
            yield pack
            continue
        unwanted += 1
        if unwanted >= PAGE_KEYS and pack.span.startswith("0"):
            unpadded = f"{pack.key.rpartition('/')[0]}/1"
            index = bisect_right(starts, pack.key)
            packs = archive.packs(after=min([unpadded, *starts[index : index + 1]]))
            unwanted = 0
