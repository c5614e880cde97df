"""Cuts ranges of offsets out of a batch, for a reader that wants only those.

The result looks like a compacted batch. It keeps the base offset and base timestamp, so its records
are copied byte for byte. It is not compressed, and is never stored.
"""

from array import array
from bisect import bisect_left
from collections.abc import Sequence

from msgspec.structs import replace

from ringlog import speedups
from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import CODEC_MASK, HEADER_SIZE, BatchHeader, pack_header
from ringlog.storage.records.codec import MAX_HEADER_COUNT
from ringlog.storage.records.compression import decompress
from ringlog.storage.records.gaps import record_starts
from ringlog.storage.records.varint import MAX_VARINT32_BYTES, MAX_VARINT64_BYTES, read_raw_varint
from ringlog.storage.types import Buffer


class IndexedBatch:
    """The uncompressed records of a batch, and the position of each."""

    def __init__(self, batch: Buffer, header: BatchHeader, *, max_bytes: int) -> None:
        """Index a batch whose CRC has been verified.

        Raises:
            TooLarge: It decompresses to more than `max_bytes`.
            CorruptBatch: Its records cannot be told apart.
        """
        stored = memoryview(batch)[HEADER_SIZE : header.size_bytes]
        self.header = header
        self._data = (
            decompress(header.codec, stored, max_bytes=max_bytes) if header.codec else bytes(stored)
        )
        located = speedups.locate(self._data, header, header.base_offset, MAX_HEADER_COUNT)
        try:
            self._starts = array("q", located or record_starts(self._data, header.record_count))
        except IndexError:
            raise CorruptBatch("the batch ends in the middle of a record") from None
        if self._starts[-1] != len(self._data):
            raise CorruptBatch("the last record does not end with the batch")
        self._compressed = bytes(batch[: header.size_bytes]) if header.codec else b""
        index_bytes = len(self._starts) * self._starts.itemsize
        self.memory_bytes = len(self._data) + len(self._compressed) + index_bytes

    def count(self, start: int, end: int) -> int:
        """Return the number of records in a range of the batch's offsets."""
        return self._index_of(end) - self._index_of(start)

    def first_offset_from(self, offset: int) -> int:
        """Return the first offset from `offset` that has a record, or the end of the batch."""
        index = self._index_of(offset)
        if index == self.header.record_count:
            return self.header.next_offset
        return self.header.base_offset + self._delta_at(self._starts[index])

    def cut(self, ranges: Sequence[tuple[int, int]]) -> bytes:
        """Return a batch of the records in these ascending ranges of the batch's offsets.

        Return the whole batch instead if it is compressed, and therefore smaller.
        """
        indexes = [(self._index_of(start), self._index_of(end)) for start, end in ranges]
        data = b"".join(self._data[self._starts[low] : self._starts[high]] for low, high in indexes)
        if 0 < len(self._compressed) < HEADER_SIZE + len(data):
            return self._compressed
        header = replace(
            self.header,
            size_bytes=HEADER_SIZE + len(data),
            attributes=self.header.attributes & ~CODEC_MASK,
            last_offset_delta=ranges[-1][1] - 1 - self.header.base_offset,
            record_count=sum(high - low for low, high in indexes),
        )
        return pack_header(header, data) + data

    def _index_of(self, offset: int) -> int:
        """Return the number of records below `offset`."""
        delta = offset - self.header.base_offset
        if not self.header.has_gaps:
            return delta
        return bisect_left(self._starts, delta, hi=self.header.record_count, key=self._delta_at)

    def _delta_at(self, position: int) -> int:
        """Return a record's offset delta, which follows its length, attributes and timestamp."""
        _, position = read_raw_varint(self._data, position, MAX_VARINT32_BYTES)
        _, position = read_raw_varint(self._data, position + 1, MAX_VARINT64_BYTES)
        return read_raw_varint(self._data, position, MAX_VARINT32_BYTES)[0] >> 1


def batch_with(batches: Sequence[IndexedBatch], offset: int) -> IndexedBatch | None:
    """Return the batch that covers an offset."""
    for batch in batches:
        if batch.header.base_offset <= offset < batch.header.next_offset:
            return batch
    return None
