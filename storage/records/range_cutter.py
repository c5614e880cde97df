"""Reduces consecutive batches to the ranges of offsets that a reader has asked for.

The result is a series of *parts*. A part is a run of batches that has every record from the part's
start offset to the end of its last batch. It says nothing about other offsets. In particular, its
first batch may be cut, and then looks as if compaction had removed the records before the start.
"""

from collections.abc import Sequence

from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.compression import CODEC_GZIP
from ringlog.storage.records.cutting import IndexedBatch, batch_with
from ringlog.storage.records.ranges import pass_below
from ringlog.storage.records.validation import QUICK_RECORDS
from ringlog.storage.types import Buffer

WHOLE_SHARE = 0.9
"""A batch is not worth indexing if this share of its offsets is wanted."""

QUICK_BYTES = 2 << 20
"""An event loop may decompress this much for one read, unless it is gzip, which is slow.

That covers a default batch. While a worker thread had it, other readers would miss the cache too.
"""


class Cut:
    """The parts for the leading ranges. The last of these ranges may be incomplete."""

    def __init__(self) -> None:
        self.parts: list[tuple[int, int]] = []
        """The start offset and the size in bytes of each part."""
        self.pieces: list[Buffer] = []
        """The bytes of all parts."""
        self.size_bytes = 0
        self.next_offset = -1
        self.used: list[tuple[IndexedBatch, int]] = []
        """The batches that were cut, each with the number of offsets taken from it."""

    def add(self, batches: Buffer, start: int, next_offset: int) -> None:
        """Append batches that are complete from `start` to `next_offset`."""
        # Two cuts of one batch have the same base offset, so they cannot be in one run.
        if read_header(batches).base_offset == start == self.next_offset:
            part_start, size_bytes = self.parts[-1]
            self.parts[-1] = (part_start, size_bytes + len(batches))
        else:
            self.parts.append((start, len(batches)))
        self.pieces.append(batches)
        self.size_bytes += len(batches)
        self.next_offset = next_offset

    def joined(self, read: bytes) -> bytes:
        """Return the bytes of all parts, which need no copy if they are all that was read."""
        return read if not self.used and self.size_bytes == len(read) else b"".join(self.pieces)


class RangeCutter:
    """Cuts for one read. Any one thread may use it."""

    def __init__(
        self,
        ranges: Sequence[tuple[int, int]],
        indexed: Sequence[IndexedBatch],
        *,
        max_bytes: int,
        max_batch_bytes: int,
    ) -> None:
        """Prepare to cut.

        Args:
            ranges: The wanted offsets, in ascending order.
            indexed: Batches of the same log that have been indexed before.
            max_bytes: The size limit, which only the first batch may exceed.
            max_batch_bytes: A batch that decompresses to more stays whole.
        """
        self.ranges = ranges
        self._indexed = list(indexed)
        self.indexed_bytes = 0
        """The memory of the batches indexed here. A read can decompress to a thousand times its
        size, so the result ends once this reaches `max_batch_bytes`.
        """
        self._max_bytes = max_bytes
        self._max_batch_bytes = max_batch_bytes

    def wants_all(self, data: Buffer, next_offset: int) -> bool:
        """Return True if these batches need no cutting, as is usual at the end of a log."""
        start, end = self.ranges[0]
        return not data or (next_offset <= end and read_header(data).base_offset == start)

    def from_indexed(self) -> Cut | None:
        """Return the result if it needs no read."""
        if not self._indexed:
            return None
        cut = Cut()
        for start, end in self.ranges:
            while (offset := max(start, cut.next_offset)) < end:
                batch = batch_with(self._indexed, offset)
                if batch is None:
                    return cut if cut.used and self._is_large(cut.used[0][0].header) else None
                if not self._add_cut(cut, batch, offset, end):
                    return cut
        return cut

    def _is_large(self, first: BatchHeader) -> bool:
        """Return True if the reader had better ask again than have its first batch read again.

        That holds if the batch would take up most of a read, or is much larger than the ranges.
        """
        span = self.ranges[-1][1] - self.ranges[0][0]
        return 2 * first.size_bytes > self._max_bytes or first.record_count > 4 * span

    def from_read(self, data: Buffer, *, is_quick: bool) -> Cut | None:
        """Cut verified batches, of which the first has the first wanted offset.

        With `is_quick`, return None instead of doing work that is too slow for an event loop.
        """
        view = memoryview(data)
        cut = Cut()
        for start, end in self.ranges:
            while (offset := max(start, cut.next_offset)) < end:
                view = view[pass_below(view, 0, offset)[0] :]
                if not view:
                    return cut
                header = read_header(view)
                batch = batch_with(self._indexed, offset)
                if batch is None and _is_worth_cutting(header, offset, end):
                    batch = self._index(view, header, is_quick=is_quick)
                    if batch is None and is_quick:
                        return None
                if batch is None:
                    fits = self._add_whole(cut, view, offset, end)
                else:
                    fits = self._add_cut(cut, batch, offset, end)
                if not fits:
                    return cut
        return cut

    def _index(
        self, view: memoryview, header: BatchHeader, *, is_quick: bool
    ) -> IndexedBatch | None:
        max_bytes = self._max_batch_bytes
        if is_quick:
            max_bytes = min(max_bytes, QUICK_BYTES - self.indexed_bytes)
            if max_bytes <= 0 or header.codec == CODEC_GZIP or header.record_count > QUICK_RECORDS:
                return None
        try:
            batch = IndexedBatch(view, header, max_bytes=max_bytes)
        except StorageError:
            return None  # a worker sends it whole, and the reader reports it if it is corrupt
        self._indexed.append(batch)
        self.indexed_bytes += batch.memory_bytes
        return batch

    def _add_cut(self, cut: Cut, batch: IndexedBatch, start: int, end: int) -> bool:
        """Add the wanted records of a batch. Return False if the result can take no more."""
        # A gap after the range costs no bytes, and may save the reader a request.
        end = batch.first_offset_from(min(end, batch.header.next_offset))
        piece = batch.cut([(start, end)])
        if cut.pieces and cut.size_bytes + len(piece) > self._max_bytes:
            return False
        cut.add(piece, start, read_header(piece).next_offset)
        cut.used.append((batch, end - start))
        return self.indexed_bytes < self._max_batch_bytes

    def _add_whole(self, cut: Cut, view: memoryview, start: int, end: int) -> bool:
        """Add the first batch, and those after it below `end`. Return False if none fits."""
        first = read_header(view)
        left_bytes = max(0, self._max_bytes - cut.size_bytes)
        if cut.pieces and first.size_bytes > left_bytes:
            return False
        size_bytes, next_offset = pass_below(view[:left_bytes], first.size_bytes, end)
        cut.add(view[:size_bytes], start, max(next_offset, first.next_offset))
        return True


def _is_worth_cutting(header: BatchHeader, start: int, end: int) -> bool:
    wanted = min(end, header.next_offset) - start
    return not header.is_empty and wanted < WHOLE_SHARE * (header.next_offset - header.base_offset)
