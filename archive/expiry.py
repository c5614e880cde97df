"""Deletes the checkpoints that have passed the retention period, and the packs that only they use.

Each checkpoint continues the one before it, so a span that one of them drops never returns. A span
is therefore unused if it is not newer than the oldest checkpoint that is kept, and that one does
not list it. No other checkpoint needs to be read, and new ones can be written meanwhile.
The same holds for pages. If a page cannot be read, no pack of its topic is deleted.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import takewhile

from ringlog.archive.archive import Archive, PackName, StoreFailed
from ringlog.archive.formats import Checkpoint
from ringlog.archive.history_expiry import HistoryId, expire_histories
from ringlog.archive.span_tree import Inventory
from ringlog.archive.stores import PAGE_KEYS
from ringlog.registry.history import HistoryRecord

MAX_INTERVAL_MS = 86_400_000


def expiry_interval_ms(retention_ms: int) -> int:
    """Return the time between two expiries, for a backup's retention period."""
    return min(MAX_INTERVAL_MS, retention_ms // 7)


def expire(
    archive: Archive,
    newest: Checkpoint,
    before_ms: int,
    pause: Callable[[], None],
    in_use: Mapping[HistoryId, HistoryRecord] | None = None,
) -> set[str]:
    """Delete what is not needed to restore a time from `before_ms` on. Raises StoreFailed.

    Args:
        archive: The backup.
        newest: A checkpoint that the caller has written.
        before_ms: The start of the retention period, as a `Checkpoint.steady_ms`.
        pause: Called between deletions. It may raise to end the work.
        in_use: The histories that the registry had just after `newest` was written.

    Returns:
        The start of the keys of each span or page of `newest` that lacks an object.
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
    # A listing or a deletion also succeeds on the bare mount point, and `check` cannot see that
    # once the store is back.
    if oldest.number and next(archive.ascending(), 0) != oldest.number:
        raise StoreFailed("the store has changed or was unmounted while checkpoints were deleted")
    lacking = _expire_packs(archive, oldest, newest, check)
    return lacking | expire_histories(archive, oldest, newest, in_use or {}, check)


def find_lacking(
    archive: Archive,
    newest: Checkpoint,
    pause: Callable[[], None],
    in_use: Mapping[HistoryId, HistoryRecord],
) -> set[str]:
    """Return what `expire` returns, but keep all checkpoints, catalogues and packs."""
    oldest = Checkpoint()  # every object is newer than this
    lacking = _expire_packs(archive, oldest, newest, pause)
    return lacking | expire_histories(archive, oldest, newest, in_use, pause)


def _expire_packs(
    archive: Archive, oldest: Checkpoint, newest: Checkpoint, check: Callable[[], None]
) -> set[str]:
    kept = Inventory(archive)
    kept.add((uuid, span) for uuid, span in newest.spans() if not span.history)
    counts = dict(kept.packs)
    lacking = dict(counts)
    kept.add((uuid, span) for uuid, span in oldest.spans() if not span.history)

    def is_wanted(pack: PackName) -> bool:
        return pack.number <= oldest.number or pack.prefix in counts

    def unused() -> Iterator[str]:
        for pack in _wanted_packs(archive, is_wanted, sorted(counts)):
            if pack.is_finished and pack.position < counts.get(pack.prefix, 0):
                lacking[pack.prefix] -= 1
            elif pack.prefix not in kept.packs and pack.folder not in kept.incomplete:
                yield pack.key

    archive.delete(unused(), check)
    return {prefix for prefix, count in lacking.items() if count > 0}


def _wanted_packs(
    archive: Archive, is_wanted: Callable[[PackName], bool], starts: Sequence[str]
) -> Iterator[PackName]:
    """List the oldest packs of each topic and those of the spans at `starts`, but few others.

    A topic's packs are listed in the order of their checkpoints. With a long retention, most lie
    between the expired ones and those that are still current, and the listing jumps over them.
    Packs whose numbers are not padded come last, and all of them are listed.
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
