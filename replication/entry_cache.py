"""The newest batches of a log, in memory: what leaves for followers without touching a disk.

Owns which batches are kept and how many bytes. Must not know Raft or files.

Invariants:
    TL1 What is kept is one run of whole batches that ends at the log end.
    TL2 `forget` and `give_up` drop nothing that is not written; `forget` drops behind
        `keep_from` only what is over the cap.

Source: ringlog's push replication: the leader sends what is not written yet.

The memory that the tails of all partitions of a broker take together.

Owns the sum, and who has to give something up when it is too much. Must not know logs or Raft:
a tail knows what of it can be read from the disk again.

Invariants:
    TB1 Over the limit the largest tails give up first, until an eighth below the limit, so that
        this is not done for every batch. What is not written is never given up: where little
        else is kept the sum may stay above the limit.
    TB2 A tail that is gone is counted only until the limit is passed the next time.

Source: ringlog's push replication: the leader sends what is not written yet.
"""

from bisect import bisect_left
from typing import Final, Protocol
from weakref import WeakSet

from ringlog.storage.types import LOG_BEGIN, Buffer, Offset

LIMIT_BYTES: Final = 64 << 20


class Holder(Protocol):
    """A tail."""

    size_bytes: int
    """What it keeps."""

    def give_up(self, size_bytes: int) -> None:
        """Drop at least `size_bytes`, oldest first, or all that is written."""


class TailBudget:
    """Of one broker.

    Attributes:
        used_bytes: what all tails keep; too much after one of them has gone (TB2).
    """

    __slots__ = ("_holders", "_limit_bytes", "_look_at_bytes", "used_bytes")

    def __init__(self, limit_bytes: int = LIMIT_BYTES) -> None:
        self._limit_bytes = self._look_at_bytes = limit_bytes
        self._holders: WeakSet[Holder] = WeakSet()
        self.used_bytes = 0

    def join(self, holder: Holder) -> None:
        """Count `holder`, which is empty."""
        self._holders.add(holder)

    def grew(self, size_bytes: int) -> None:
        """A tail keeps `size_bytes` more."""
        self.used_bytes += size_bytes
        if self.used_bytes > self._look_at_bytes:
            self._shrink()

    def shrank(self, size_bytes: int) -> None:
        """A tail keeps `size_bytes` less."""
        self.used_bytes -= size_bytes
        if self.used_bytes <= self._limit_bytes:
            self._look_at_bytes = self._limit_bytes

    def _shrink(self) -> None:
        holders = sorted(self._holders, key=lambda holder: holder.size_bytes, reverse=True)
        self.used_bytes = sum(holder.size_bytes for holder in holders)
        step_bytes = self._limit_bytes // 8
        for holder in holders:
            if self.used_bytes <= self._limit_bytes - step_bytes:
                break
            holder.give_up(self.used_bytes - self._limit_bytes + step_bytes)
        # Where nothing more can go it is no use to look again at once.
        self._look_at_bytes = max(self._limit_bytes, self.used_bytes + step_bytes)


class Tail:
    """Owned by `RaftView`. Batch i kept has offsets `_begins[i]` to `_ends[i]` (exclusive)."""

    __slots__ = (
        "__weakref__", "_batches", "_begins", "_budget", "_ends", "_written", "size_bytes",
    )  # fmt: skip

    def __init__(self, budget: TailBudget) -> None:
        self._budget = budget
        self._written = LOG_BEGIN.offset
        self._begins: list[Offset] = []
        self._ends: list[Offset] = []
        self._batches: list[Buffer] = []
        self.size_bytes = 0
        budget.join(self)

    def add(self, begin: Offset, end: Offset, batch: Buffer) -> None:
        """Keep the newest batch, with offsets `begin` to `end` (exclusive)."""
        assert not self._ends or self._ends[-1] == begin, f"TL1: a hole before {begin}"
        self._begins.append(begin)
        self._ends.append(end)
        self._batches.append(batch)
        self.size_bytes += len(batch)
        self._budget.grew(len(batch))

    def cut(self, offset: Offset) -> None:
        """The log now ends at `offset`, a batch edge."""
        self._written = min(self._written, offset)
        first = bisect_left(self._begins, offset)
        self._note_dropped(sum(map(len, self._batches[first:])))
        del self._begins[first:], self._ends[first:], self._batches[first:]

    def forget(self, keep_from: Offset, *, written: Offset, cap_bytes: int) -> None:
        """Drop written batches that end at or below `keep_from`, and more while over the cap.

        `written`: end of what is written of the log.
        """
        self._written = written
        self._drop_oldest(keep_from, cap_bytes)

    def give_up(self, size_bytes: int) -> None:
        """Drop at least `size_bytes` of written batches, or all of them."""
        self._drop_oldest(LOG_BEGIN.offset, self.size_bytes - size_bytes)

    def batches(
        self, begin: Offset, limit: Offset, max_bytes: int
    ) -> tuple[Offset, list[Buffer]] | None:
        """Return batches from `begin`, a batch edge, up to `limit` (exclusive), and their end.

        Within `max_bytes`, but for the first one. None: they begin before what is kept.
        """
        if not self._begins or begin < self._begins[0]:
            return None
        first = last = bisect_left(self._begins, begin)
        end, size_bytes = begin, 0
        while last < len(self._ends) and self._ends[last] <= limit:
            size_bytes += len(self._batches[last])
            if last > first and size_bytes > max_bytes:
                break
            end, last = self._ends[last], last + 1
        return end, self._batches[first:last]

    def _drop_oldest(self, keep_from: Offset, cap_bytes: int) -> None:
        count, left, written = 0, self.size_bytes, self._written
        for end in self._ends:
            if end > written or (end > keep_from and left <= cap_bytes):
                break
            left -= len(self._batches[count])
            count += 1
        if count:
            del self._begins[:count], self._ends[:count], self._batches[:count]
            self._note_dropped(self.size_bytes - left)

    def _note_dropped(self, size_bytes: int) -> None:
        self.size_bytes -= size_bytes
        self._budget.shrank(size_bytes)
