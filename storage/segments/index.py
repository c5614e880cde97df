"""A segment's sparse index, which maps offsets and timestamps to byte positions.

Each entry holds a batch's base offset, its byte position, and the largest timestamp of all
*earlier* batches in the segment. None of the three ever decreases, so both lookups are binary
searches. The first batch always has an entry.

The index is stored in two files with the same header (sizes in bytes):

    header            magic 4 | format 1 | owner 4 | base offset 8 | size 8 | next offset 8 |
                      max timestamp 8 | creation time 8 | segment crc 4 | count 4 | crc 4
    .index entry      offset minus base offset 4 | byte position 4
    .timeindex entry  largest earlier timestamp 8

`owner` is the partition seed, which also seeds the segment CRC. `crc` covers the header and the
entries. Both files are caches. If they are corrupt or do not match the segment's size and end
offset, the index is rebuilt from the batches.

One thread may add entries while others look them up. `_offsets` is appended to last, so an entry is
complete before it becomes visible.
"""

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final

import msgspec
from crc32c import crc32c

from ringlog.storage.records.runs import Run
from ringlog.storage.types import NO_TIMESTAMP, Buffer, Offset

INDEX_FORMAT: Final = 2
_OFFSET_MAGIC: Final = b"RLIX"
_TIME_MAGIC: Final = b"RLTX"
_HEAD: Final = struct.Struct(">4sBIqqqqqII")
_CRC: Final = struct.Struct(">I")
MAX_RELATIVE_OFFSET: Final = 2**32 - 1
"""Largest difference between a batch's base offset and its segment's base offset."""


class Coverage(msgspec.Struct, frozen=True, gc=False):
    """The state of a segment at the time its index was saved."""

    base_offset: Offset
    size_bytes: int
    next_offset: Offset
    max_timestamp: int
    created_ms: int
    segment_crc: int
    """CRC-32C of the segment's first `size_bytes` bytes, seeded with the partition seed."""


class SparseIndex:
    """One segment's index. The reactor or recovery adds entries, and any thread may read them."""

    __slots__ = ("_interval_bytes", "_max_before", "_next_position", "_offsets", "_positions",
                 "base_offset")  # fmt: skip

    def __init__(
        self,
        base_offset: Offset,
        interval_bytes: int,
        offsets: array[int] | None = None,
        positions: array[int] | None = None,
        max_before: array[int] | None = None,
    ) -> None:
        """Create an empty index, or one from three arrays of equal length."""
        self.base_offset = base_offset
        self._interval_bytes = interval_bytes
        # 32 bits suffice, because offsets are relative and segments are smaller than 2 GiB.
        self._offsets = array("I") if offsets is None else offsets
        self._positions = array("I") if positions is None else positions
        self._max_before = array("q") if max_before is None else max_before
        last = self._positions[-1] if self._positions else -interval_bytes
        self._next_position = last + interval_bytes

    def __len__(self) -> int:
        return len(self._offsets)

    def note(self, offset: Offset, position: int, max_before: int) -> None:
        """Add an entry for a batch if it is at least one index interval after the last entry.

        Args:
            offset: The batch's base offset.
            position: The batch's byte position in the segment.
            max_before: The largest timestamp of the earlier batches, or `NO_TIMESTAMP`.
        """
        if position < self._next_position:
            return
        self._next_position = position + self._interval_bytes
        self._max_before.append(max_before)
        self._positions.append(position)
        self._offsets.append(offset - self.base_offset)

    def note_run(self, run: Run, position: int, max_before: int) -> None:
        """Like `note`, for each batch of a run."""
        positions, count = run.positions, run.batch_count
        while (i := bisect_left(positions, self._next_position - position)) < count:
            newest = max(max_before, run.max_before[i])
            self.note(Offset(run.offsets[i]), position + positions[i], newest)

    def at_offset(self, offset: Offset) -> tuple[Offset, int]:
        """Return (offset, position) of the last entry at or below `offset`, else of the base."""
        i = bisect_right(self._offsets, offset - self.base_offset) - 1
        if i < 0:
            return self.base_offset, 0
        return Offset(self.base_offset + self._offsets[i]), self._positions[i]

    def before_offset(self, offset: Offset) -> tuple[Offset, int, int]:
        """Like `at_offset`, but also return the largest timestamp before that entry."""
        i = bisect_right(self._offsets, offset - self.base_offset) - 1
        if i < 0:
            return self.base_offset, 0, NO_TIMESTAMP
        return (
            Offset(self.base_offset + self._offsets[i]),
            self._positions[i],
            self._max_before[i],
        )

    def at_timestamp(self, timestamp_ms: int) -> tuple[Offset, int]:
        """Return the (offset, position) at which to start searching for `timestamp_ms`.

        All records before that position have earlier timestamps.
        """
        i = bisect_left(self._max_before, timestamp_ms, 0, len(self._offsets)) - 1
        if i < 0:
            return self.base_offset, 0
        return Offset(self.base_offset + self._offsets[i]), self._positions[i]

    def position_at_or_after(self, offset: Offset) -> int | None:
        """Return the byte position of the first entry at or above `offset`, or None."""
        i = bisect_left(self._offsets, max(0, offset - self.base_offset))
        return self._positions[i] if i < len(self._offsets) else None

    def boundary_near(self, begin: int, limit: int) -> int | None:
        """Return a batch boundary near `limit` at which a read from byte `begin` can stop.

        This is the last entry in (begin, limit], or else the first entry after `begin`, or else
        None.
        """
        count = len(self._offsets)
        i = bisect_right(self._positions, limit, 0, count) - 1
        if i >= 0 and self._positions[i] > begin:
            return self._positions[i]
        i = bisect_right(self._positions, begin, 0, count)
        return self._positions[i] if i < count else None

    def entries(self) -> Iterator[tuple[Offset, int]]:
        """Yield the (offset, position) of each entry in order."""
        for offset, position in zip(self._offsets, self._positions, strict=False):
            yield Offset(self.base_offset + offset), position

    def offset_after(self, position: int) -> Offset | None:
        """Return the offset of the first entry after byte `position`, or None."""
        i = bisect_right(self._positions, position, 0, len(self._offsets))
        return Offset(self.base_offset + self._offsets[i]) if i < len(self._offsets) else None

    def prefix(self, size_bytes: int) -> SparseIndex:
        """Return a copy with only the entries below byte `size_bytes`."""
        count = bisect_left(self._positions, size_bytes, 0, len(self._offsets))
        return SparseIndex(
            self.base_offset,
            self._interval_bytes,
            self._offsets[:count],
            self._positions[:count],
            self._max_before[:count],
        )

    def with_entry(self, offset: Offset, position: int, max_timestamp: int) -> SparseIndex:
        """Return a copy with one more entry. `max_timestamp` is the segment's largest timestamp."""
        offsets, positions, max_before = self._offsets[:], self._positions[:], self._max_before[:]
        i = bisect_left(positions, position)
        max_before.insert(i, max_before[i] if i < len(max_before) else max_timestamp)
        positions.insert(i, position)
        offsets.insert(i, offset - self.base_offset)
        return SparseIndex(self.base_offset, self._interval_bytes, offsets, positions, max_before)

    def encode(self, coverage: Coverage, *, seed: int) -> tuple[bytes, bytes]:
        """Return the contents of the `.index` and `.timeindex` files."""
        count = len(self._offsets)
        pairs = array("I", bytes(8 * count))
        pairs[0::2] = self._offsets[:count]
        pairs[1::2] = self._positions[:count]
        times = self._max_before[:count]
        return (
            _encode_file(_OFFSET_MAGIC, coverage, pairs, count, seed),
            _encode_file(_TIME_MAGIC, coverage, times, count, seed),
        )


def decode_index(
    index_file: Buffer, time_file: Buffer, *, interval_bytes: int, seed: int
) -> tuple[SparseIndex, Coverage] | None:
    """Decode both index files. Return None if they are corrupt, differ, or have another owner."""
    offsets = _decode_file(_OFFSET_MAGIC, index_file, 8)
    times = _decode_file(_TIME_MAGIC, time_file, 8)
    if offsets is None or times is None or offsets[:2] != times[:2] or offsets[0] != seed:
        return None
    _owner, coverage, pair_bytes = offsets
    pairs, max_before = array("I", pair_bytes), array("q", times[2])
    if sys.byteorder == "little":
        pairs.byteswap()
        max_before.byteswap()
    if len(max_before) * 2 != len(pairs):
        return None
    index = SparseIndex(coverage.base_offset, interval_bytes, pairs[0::2], pairs[1::2], max_before)
    return index, coverage


def decode_index_header(index_file: Buffer) -> tuple[int, Coverage] | None:
    """Return the owner seed and coverage of an `.index` file, or None if it is corrupt."""
    found = _decode_file(_OFFSET_MAGIC, index_file, 8)
    return None if found is None else found[:2]


def _encode_file(
    magic: bytes, coverage: Coverage, entries: array[int], count: int, seed: int
) -> bytes:
    if sys.byteorder == "little":
        entries.byteswap()
    body = entries.tobytes()
    head = _HEAD.pack(magic, INDEX_FORMAT, seed, *msgspec.structs.astuple(coverage), count)
    return head + _CRC.pack(crc32c(body, crc32c(head))) + body


def _decode_file(
    magic: bytes, data: Buffer, entry_bytes: int
) -> tuple[int, Coverage, bytes] | None:
    body_begin = _HEAD.size + _CRC.size
    if len(data) < body_begin:
        return None
    view = memoryview(data)
    found_magic, found_format, owner, *fields, count = _HEAD.unpack_from(view)
    (crc,) = _CRC.unpack_from(view, _HEAD.size)
    body = view[body_begin:]
    if found_magic != magic or found_format != INDEX_FORMAT or len(body) != count * entry_bytes:
        return None
    if crc32c(body, crc32c(view[: _HEAD.size])) != crc:
        return None
    return owner, Coverage(*fields), bytes(body)
