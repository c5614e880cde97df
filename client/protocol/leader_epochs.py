"""Detection of log truncation by leader epoch, as in KIP-101 and KIP-320.

Each epoch has one leader, so an epoch and an offset together identify a record. Every record that a
leader has served precedes the next epoch in the logs of all later leaders, unless it was lost. If a
consumer has read records of an epoch beyond the offset at which a later epoch starts, the log has
therefore lost them. An ordinary leader change never has this effect.
"""

from collections.abc import Sequence

from ringlog.client.protocol.struct import Int64

NO_EPOCH = -1
GAP_EPOCH = 0
"""No leader has this epoch. A gap has it that stands for lost records in a topic's history."""

EpochOffsets = tuple[tuple[Int64, Int64], ...]
"""(leader epoch, offset) pairs in ascending order."""

_MAX_EPOCHS = 3
"""The number of recent epochs that a consumer tracks. It reports each long before it is evicted."""


def end_of(starts: Sequence[tuple[int, int]], epoch: int) -> int | None:
    """Return the start offset of the first epoch after `epoch`, or None if there is none."""
    return next((start for later, start in starts if later > epoch), None)


def has_lost(starts: EpochOffsets, read: EpochOffsets) -> bool:
    """Return True if a log with epoch `starts` lost records in `read` (`EpochsRead.ends`)."""
    ends = ((end_of(starts, epoch), end) for epoch, end in read if epoch != GAP_EPOCH)
    return any(kept is not None and kept < end for kept, end in ends)


class EpochsRead:
    """The furthest offset fetched in each leader epoch since a partition was assigned.

    Seeks do not reset this history.
    """

    __slots__ = ("ends", "may_have_diverged")

    def __init__(self) -> None:
        self.ends: EpochOffsets = ()
        """(leader epoch, exclusive end of the fetched records) for the newest epochs."""
        self.may_have_diverged = False
        """True if a leader has reported a diverged log since `ends` was sent to the coordinator."""

    def record_batch(self, epoch: int, end: int) -> None:
        """Record that a batch of leader epoch `epoch`, ending at `end`, was fetched."""
        ends = dict(self.ends)
        ends[epoch] = max(end, ends.get(epoch, 0))
        self.ends = tuple(sorted(ends.items())[-_MAX_EPOCHS:])
