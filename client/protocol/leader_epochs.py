"""Leader epochs as the marks of a log: where each begins, and how far a reader got in each.

Owns how the two are compared. Must not know who tells them, nor what follows from a difference.

One leader writes one log, so epoch and offset name a record. What a leader has served stands before
the next epoch in the logs of all its successors, unless it was lost.

Invariants:
    EP1 Who has read records of an epoch behind the place where a later one begins has read what
        that log has lost; a change of leaders alone never looks like that.

Source: KIP-101 (history of leader epochs), KIP-320 (readers that check it).
"""

from collections.abc import Sequence

from ringlog.client.protocol.struct import Int64

NO_EPOCH = -1

EpochOffsets = tuple[tuple[Int64, Int64], ...]
"""(leader epoch, offset), ascending."""

_KEPT = 3
"""Epochs that a reader names: it tells of them long before it has met so many more."""


def end_of(starts: Sequence[tuple[int, int]], epoch: int) -> int | None:
    """Where the first epoch behind `epoch` begins, of a log with these `starts`; None: none has."""
    return next((start for later, start in starts if later > epoch), None)


def has_lost(starts: EpochOffsets, read: EpochOffsets) -> bool:
    """Whether a log with these `starts` has lost any of what was `read` (`EpochsRead.ends`)."""
    ends = ((end_of(starts, epoch), end) for epoch, end in read)
    return any(kept is not None and kept < end for kept, end in ends)


class EpochsRead:
    """What was fetched of one partition since it was granted, whatever was sought meanwhile."""

    __slots__ = ("ends", "is_doubted")

    def __init__(self) -> None:
        self.ends: EpochOffsets = ()
        """Of the newest epochs: the exclusive end of what was fetched of each."""
        self.is_doubted = False
        """Whether a leader has said that it has other records there, since `ends` was told."""

    def note(self, epoch: int, end: int) -> None:
        """A batch of `epoch` that ends at `end` was fetched."""
        ends = dict(self.ends)
        ends[epoch] = max(end, ends.get(epoch, 0))
        self.ends = tuple(sorted(ends.items())[-_KEPT:])
