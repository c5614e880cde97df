"""Verdicts of one partition on their way to the coordinator, in parts that fit a request.

Owns what goes first. Must not know requests, or what became of a part.

Invariants:
    VP1 The oldest records go first, whatever their verdicts: a ledger at its limit takes little
        but what moves its committed offset.
    VP2 One part is under way at a time, and a verdict stays until its part is stored.
    VP3 A record fails once in a round: behind a reset a member may have two deliveries of it, and
        the later verdict stands.
"""

from itertools import pairwise
from operator import attrgetter

from msgspec.structs import replace

from ringlog.client.group.membership import Key
from ringlog.client.protocol.chunking import PORTION_BYTES, size_of
from ringlog.client.protocol.groups import Failure, SettlePartition
from ringlog.client.protocol.leader_epochs import EpochOffsets

_ROW_BYTES = 128
"""More than a part without verdicts has."""
_RANGE_BYTES = 18
"""Two offsets of the largest kind."""


class Round:
    """See the module."""

    __slots__ = ("acked", "failed", "part")

    def __init__(self, acked: list[int], failed: list[Failure]) -> None:
        """Flat sorted ranges, and failures as they were given."""
        self.acked = acked
        self.failed = sorted(failed, key=attrgetter("start"))
        if any(low.end > high.start for low, high in pairwise(self.failed)):
            last = {at: one for one in failed for at in range(one.start, one.end)}
            self.failed = [replace(last[at], start=at, end=at + 1) for at in sorted(last)]
        self.part: SettlePartition | None = None
        """What is under way."""

    def send(
        self, key: Key, handed_end: int, alone: int, *, most: int, read: EpochOffsets = ()
    ) -> SettlePartition:
        """The next part, of `most` verdicts; the others are as in `SettlePartition`."""
        edges, count = self._fitting(most)
        acked, failed = self.acked[:edges], self.failed[:count]
        self.part = SettlePartition(*key, acked, failed, handed_end, alone, read)
        return self.part

    @property
    def has_more(self) -> bool:
        """Whether the part under way is not the last."""
        part = self.part
        return part is not None and (
            len(part.acked) < len(self.acked) or len(part.failed) < len(self.failed)
        )

    def _fitting(self, most: int) -> tuple[int, int]:
        """How much of `acked` and of `failed` the next part has."""
        acked, failed = self.acked, self.failed
        edges = count = 0
        left_bytes = PORTION_BYTES - _ROW_BYTES
        while edges // 2 + count < min(most, len(acked) // 2 + len(failed)):
            is_ack = count == len(failed) or (
                edges < len(acked) and acked[edges] < failed[count].start
            )
            left_bytes -= _RANGE_BYTES if is_ack else size_of(failed[count])
            if left_bytes < 0:
                break
            if is_ack:
                edges += 2
            else:
                count += 1
        return edges, count

    def pass_part(self) -> bool:
        """The part under way is stored; whether it was the last."""
        if self.part is not None:
            del self.acked[: len(self.part.acked)], self.failed[: len(self.part.failed)]
            self.part = None
        return not (self.acked or self.failed)
