"""Split one partition's pending acknowledgements into parts that fit in a request.

- The lowest offsets are sent first, whether they are acks or failures. A coordinator that has
  reached its limit for the partition accepts little except what advances the committed offset.
- Only one part is outstanding at a time, and its contents are kept until the coordinator has stored
  it.
- After an offset reset, a member can have two deliveries of the same record. If both fail, only the
  later failure is sent.
"""

from itertools import pairwise
from operator import attrgetter

from msgspec.structs import replace

from ringlog.client.group.membership import Key
from ringlog.client.protocol.chunking import CHUNK_BYTES, size_of
from ringlog.client.protocol.groups import Failure, SettlePartition
from ringlog.client.protocol.leader_epochs import EpochOffsets

_ROW_BYTES = 128
"""Upper bound on the encoded size of a `SettlePartition` with no acknowledgements."""
_RANGE_BYTES = 18
"""Maximum encoded size of one acked range (two 64-bit offsets)."""


class PendingAcks:
    """One round of acknowledgements for a partition, sent in one or more requests."""

    __slots__ = ("acked", "failed", "may_report", "part")

    def __init__(self, acked: list[int], failed: list[Failure]) -> None:
        """Take the acks as sorted flat ranges, and the failures in the order they happened."""
        self.acked = acked
        self.failed = sorted(failed, key=attrgetter("start"))
        if any(low.end > high.start for low, high in pairwise(self.failed)):
            last = {at: one for one in failed for at in range(one.start, one.end)}
            self.failed = [replace(last[at], start=at, end=at + 1) for at in sorted(last)]
        self.part: SettlePartition | None = None
        """The part that has been sent and is awaiting a response."""
        self.may_report = True
        """False while a report that overtakes this round is outstanding, and after one failed."""

    def next_part(
        self, key: Key, handed_end: int, alone: int, *, most: int, read: EpochOffsets = ()
    ) -> SettlePartition:
        """Build the next part, with at most `most` acked or failed ranges.

        The other arguments are copied to the fields of `SettlePartition`.
        """
        edges, count = self._next_part_size(most)
        acked, failed = self.acked[:edges], self.failed[:count]
        self.part = SettlePartition(*key, acked, failed, handed_end, alone, read)
        return self.part

    @property
    def has_more(self) -> bool:
        """Whether more acknowledgements remain after the outstanding part."""
        part = self.part
        return part is not None and (
            len(part.acked) < len(self.acked) or len(part.failed) < len(self.failed)
        )

    def _next_part_size(self, most: int) -> tuple[int, int]:
        """Return how many items of `acked` and of `failed` fit in the next part."""
        acked, failed = self.acked, self.failed
        edges = count = 0
        left_bytes = CHUNK_BYTES - _ROW_BYTES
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

    def mark_part_stored(self) -> bool:
        """Drop the part that the coordinator has stored. Return True if it was the last."""
        if self.part is not None:
            del self.acked[: len(self.part.acked)], self.failed[: len(self.part.failed)]
            self.part = None
        return not (self.acked or self.failed)
