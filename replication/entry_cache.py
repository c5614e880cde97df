"""In-memory cache of each log's newest batches, and the memory budget that the caches share.

The leader replicates from this cache, so it can send batches without reading the disk and before it
has written them. A cache holds one contiguous run of whole batches that ends at the log end.
Batches that are not yet written are never evicted, so the total size can exceed the budget.

When the broker's budget is exceeded, the largest caches are evicted from first. Eviction continues
until the total is an eighth below the limit, so that it does not run for every batch.
"""

from bisect import bisect_left
from typing import Final, Protocol
from weakref import WeakSet

from ringlog.storage.records.batch import peek_size, read_header
from ringlog.storage.records.gaps import clip_gap
from ringlog.storage.records.runs import iter_runs
from ringlog.storage.types import LOG_BEGIN, Buffer, Offset

LIMIT_BYTES: Final = 64 << 20


class Evictable(Protocol):
    """A cache whose size `CacheBudget` can reduce."""

    size_bytes: int
    """Total size of the cached batches."""

    def evict(self, size_bytes: int) -> None:
        """Evict at least `size_bytes` of written batches, oldest first, or all there are."""


class CacheBudget:
    """The memory limit shared by the entry caches of all partitions on a broker.

    Attributes:
        used_bytes: Total size of all caches. Caches that were garbage-collected remain in the total
            until the next eviction pass.
    """

    __slots__ = ("_caches", "_evict_at_bytes", "_limit_bytes", "used_bytes")

    def __init__(self, limit_bytes: int = LIMIT_BYTES) -> None:
        self._limit_bytes = self._evict_at_bytes = limit_bytes
        self._caches: WeakSet[Evictable] = WeakSet()
        self.used_bytes = 0

    def register(self, cache: Evictable) -> None:
        """Start tracking an empty cache."""
        self._caches.add(cache)

    def grew(self, size_bytes: int) -> None:
        """Add `size_bytes` to the total, and evict batches if the limit is exceeded."""
        self.used_bytes += size_bytes
        if self.used_bytes > self._evict_at_bytes:
            self._shrink()

    def shrank(self, size_bytes: int) -> None:
        """Subtract `size_bytes` from the total."""
        self.used_bytes -= size_bytes
        if self.used_bytes <= self._limit_bytes:
            self._evict_at_bytes = self._limit_bytes

    def _shrink(self) -> None:
        caches = sorted(self._caches, key=lambda cache: cache.size_bytes, reverse=True)
        self.used_bytes = sum(cache.size_bytes for cache in caches)
        step_bytes = self._limit_bytes // 8
        for cache in caches:
            if self.used_bytes <= self._limit_bytes - step_bytes:
                break
            cache.evict(self.used_bytes - self._limit_bytes + step_bytes)
        # If too little could be evicted, let the total grow before trying again.
        self._evict_at_bytes = max(self._limit_bytes, self.used_bytes + step_bytes)


class EntryCache:
    """The newest batches of one log. Batch i spans `_begins[i]` to `_ends[i]` (exclusive)."""

    __slots__ = (
        "__weakref__", "_batches", "_begins", "_budget", "_ends", "_written", "size_bytes",
    )  # fmt: skip

    def __init__(self, budget: CacheBudget) -> None:
        self._budget = budget
        self._written = LOG_BEGIN.offset
        self._begins: list[Offset] = []
        self._ends: list[Offset] = []
        self._batches: list[Buffer] = []
        self.size_bytes = 0
        budget.register(self)

    def add(self, begin: Offset, end: Offset, batch: Buffer) -> None:
        """Append a batch or a `Run` that spans the offsets `begin` to `end` (exclusive)."""
        assert not self._ends or self._ends[-1] == begin, (
            f"gap in the entry cache before offset {begin}"
        )
        self._begins.append(begin)
        self._ends.append(end)
        self._batches.append(batch)
        self.size_bytes += len(batch)
        self._budget.grew(len(batch))

    def truncate(self, offset: Offset) -> None:
        """Drop all batches from `offset` onwards. `offset` must be a batch boundary."""
        self._written = min(self._written, offset)
        self._split_run(offset)
        first = bisect_left(self._begins, offset)
        self._note_dropped(sum(map(len, self._batches[first:])))
        del self._begins[first:], self._ends[first:], self._batches[first:]

    def trim(self, keep_from: Offset, *, written: Offset, cap_bytes: int) -> None:
        """Evict written batches that end at or below `keep_from`, and more if over `cap_bytes`.

        `written` is the offset up to which the log has been written to its files.
        """
        self._written = written
        if self._ends and (self._ends[0] <= keep_from or self.size_bytes > cap_bytes):
            self._drop_oldest(keep_from, cap_bytes)

    def evict(self, size_bytes: int) -> None:
        """Evict at least `size_bytes` of written batches, oldest first, or all there are."""
        self._drop_oldest(LOG_BEGIN.offset, self.size_bytes - size_bytes)

    def batches(
        self, begin: Offset, limit: Offset, max_bytes: int
    ) -> tuple[Offset, list[Buffer]] | None:
        """Return the end offset and the cached batches from `begin` up to `limit` (exclusive).

        `begin` must be a batch boundary or lie in an empty batch. The batches fit in `max_bytes`,
        except that the first is included whatever its size. Return None if `begin` is before the
        cached range.
        """
        if not self._begins or begin < self._begins[0]:
            return None
        self._split_run(begin)
        first = last = bisect_left(self._begins, begin)
        if first and (end := self._ends[first - 1]) > begin:
            return end, [clip_gap(read_header(self._batches[first - 1]), begin, end)]
        end, size_bytes = begin, 0
        while last < len(self._ends) and self._ends[last] <= limit:
            size_bytes += len(self._batches[last])
            if last > first and size_bytes > max_bytes:
                break
            end, last = self._ends[last], last + 1
        return end, self._batches[first:last]

    def _split_run(self, offset: Offset) -> None:
        """If `offset` lies inside a run, replace the run with the parts around that offset."""
        i = bisect_left(self._begins, offset) - 1
        if i < 0 or self._ends[i] <= offset:
            return
        data = memoryview(self._batches[i])
        if peek_size(data, 0) == len(data):
            return
        # Unlike a lone batch, those of a run have their base offsets.
        parts = list(iter_runs(data, split_at=offset))
        self._begins[i : i + 1] = [header.base_offset for _, header in parts]
        self._ends[i : i + 1] = [header.next_offset for _, header in parts]
        self._batches[i : i + 1] = [data[at : at + header.size_bytes] for at, header in parts]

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
