"""Which copies of earlier redrives a group must skip, because it reads their originals again.

A rewind makes the group read both a record that it had dead-lettered and the record's copy. So the
ledger keeps a `Rewind` until the group has passed the copies, and members skip those that it names.
Forgetting a rewind can repeat a record, but never loses one.
"""

from ringlog.client.protocol.groups import Rewinds
from ringlog.client.protocol.record_counts import MAX_REWINDS


def after_move(rewinds: Rewinds, committed: int, progress: int, offset: int, end: int) -> Rewinds:
    """Return a ledger's rewinds after its committed offset has moved to `offset`.

    Args:
        rewinds: Those before the move.
        committed: The committed offset before the move.
        progress: The end of the records that the group had finished.
        offset: The new committed offset.
        end: The end of the log, or 0 to skip only copies that the group has passed.
    """
    kept = []
    for start, stop, copies_end in rewinds:
        # A move forward passes originals without reading them, so their copies count again.
        parts = [(start, min(stop, committed)), (max(start, offset), stop)]
        for first, last in parts if offset > committed else [(start, stop)]:
            if first < last and offset < copies_end:
                kept.append((first, last, copies_end))
    if offset < progress:
        end = max(end, progress)
        kept.append((offset, end, end))
    return tuple(kept[-MAX_REWINDS:])


def at_start(offset: int, end: int) -> Rewinds:
    """Return the rewinds of a new group, whose id an earlier group may have had."""
    return ((offset, end, end),) if offset < end else ()


def truncated(rewinds: Rewinds, cut: int) -> Rewinds:
    """Return the rewinds without the offsets from `cut` on, which new records will get."""
    return tuple((start, min(stop, cut), min(end, cut)) for start, stop, end in rewinds)
