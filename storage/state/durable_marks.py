"""The `durable-marks` file, which records how far each partition's log is flushed.

Recovery treats invalid data below a partition's mark as damage, and invalid data above it as a torn
write. One file serves the whole data directory.

The file consists of blocks of two 4,096-byte pages, each with 32 slots of 128 bytes. A partition
uses slot i of both pages, so losing one page never destroys both slots of a pair. A slot is
big-endian and padded with zeros (sizes in bytes)::

    crc 4 | format 1 | flags 1 | partition 4 | topic UUID 16 | sequence 8 | offset 8 |
    control entry count 8 | segment base offset 8 | position in segment 8 | segment crc 4

`crc` is a CRC-32C of the rest of the slot. It is seeded with the slot number to detect misdirected
writes. Flag 1 means a clean shutdown, and flag 2 means that the segment CRC is known. An all-zero
slot is free.

- The slot with the higher sequence number is current. Journal entries name the sequence number
  that they follow, so **writing a mark voids the partition's entries** (`storage.journal.replay`).
- A write never overwrites a pair's only durable slot. After a crash, `get` therefore returns the
  last flushed mark or a later one.
- Creating or lowering a mark writes and flushes both slots in turn. A pair with one corrupt and one
  free slot was thus never in use, whereas two corrupt slots indicate damage.
"""

import hashlib
import itertools
import struct
import threading
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from uuid import UUID

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import DamagedState, ReadFailed, WrongDirectory
from ringlog.storage.fs.interface import FAILED_FLUSH_NAME, Directory, File
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX
from ringlog.storage.types import LOG_BEGIN, Offset, Position

DURABLE_MARKS_NAME = "durable-marks"
MARK_FORMAT = 1
JOURNAL_MARK_FORMAT = 2
"""The format of the journal's mark while it is in use. Releases without a journal refuse it."""

_PAGE_BYTES = 4096
_SLOT_BYTES = 128
_SLOTS_PER_PAGE = _PAGE_BYTES // _SLOT_BYTES
_SLOT = struct.Struct(">BBI16sQqqqqI")
_CRC = struct.Struct(">I")
_PADDING = bytes(_SLOT_BYTES - _CRC.size - _SLOT.size)
_FREE_SLOT = bytes(_SLOT_BYTES)
_LOST_SLOT = b"\xff" * _SLOT_BYTES
"""Placeholder for an unreadable slot, which decodes as neither free nor valid."""
_LOST_PAGE = _LOST_SLOT * _SLOTS_PER_PAGE
_FLAG_CLEAN = 1
_FLAG_CRC = 2


class MarkKey(NamedTuple):
    """Identifies a partition by topic UUID and partition number."""

    topic_uuid: UUID
    partition: int


class Mark(msgspec.Struct, frozen=True, gc=False):
    """The position up to which one log is flushed."""

    position: Position
    """Exclusive end of the flushed data in both the segments and `raft-log`."""
    segment_base: Offset
    """Base offset of the segment that contains the position."""
    position_bytes: int
    """Number of flushed bytes in that segment."""
    clean: bool
    """True if the log was shut down cleanly at this position."""
    segment_crc: int | None = None
    """Seeded CRC-32C of the segment's first `position_bytes` bytes, or None if unknown."""

    def bytes_in(self, base: Offset) -> int:
        """Return the flushed bytes of the segment at `base`, which is this one or a later one."""
        return self.position_bytes if base == self.segment_base else 0


FIRST_MARK = Mark(LOG_BEGIN, Offset(0), 0, clean=True)
"""The mark of a newly created partition."""

JOURNAL_KEY = MarkKey(UUID(bytes=b"ringlog journal\0"), 0)
"""The key of the journal's own mark. See `storage.journal.file`."""


class _Pair(msgspec.Struct, gc=False):
    """A partition's pair of slots and its current mark."""

    number: int
    """Index of the pair in the file."""
    newest: int
    """The slot that holds `mark`, 0 or 1."""
    sequence: int
    mark: Mark
    generation: int
    """The file's write counter when slot `newest` was written."""
    is_twice: bool = False
    """True if both slots are known to hold `mark` durably."""


class _Slot(NamedTuple):
    key: MarkKey
    sequence: int
    mark: Mark


class DurableMarks:
    """The open `durable-marks` file.

    The class is thread-safe, but calls for the same partition must not overlap. Its methods can
    block on the disk, so the reactor thread must not call them.
    """

    def __init__(self, directory: Directory, file: File) -> None:
        self._path = f"{directory.path}/{DURABLE_MARKS_NAME}"
        self._file = file
        self.found_inode = file.inode()
        """The inode number of the file as the last run left it, before any repair."""
        self.follows_failed_flush = directory.exists(FAILED_FLUSH_NAME)
        """Whether a flush is known to have failed since the last clean shutdown."""
        # Guards the fields below. It is held during writes but never during a flush.
        self._lock = threading.Lock()
        # Held while pairs are created, including the flushes. The file then grows one page at a
        # time, so a power cut cannot leave garbage in both slots of a new pair.
        self._growth = threading.Lock()
        self._pairs: dict[MarkKey, _Pair] = {}
        # Pairs whose creation failed on a full disk. A retry must reuse the same pair, or the
        # partition would have two pairs after a restart.
        self._unfinished: dict[MarkKey, _Pair] = {}
        self._free: list[int] = []
        self._end_number = 0
        self._first_sequence = 0
        self._lost_pairs: list[int] = []
        # Writes are numbered, and all writes up to `_flushed` are durable.
        self._generation = 0
        self._flushed = 0

    @classmethod
    def open(cls, directory: Directory, *, repair: bool = True) -> DurableMarks:
        """Open the file, creating it if needed, and read all marks.

        With `repair`, a file that has an unreadable page is rebuilt, because a partial write to
        such a page would fail.

        Raises:
            WrongDirectory: A valid slot has a newer format.
            LogDirFailed, DiskFull: The file cannot be flushed or rebuilt.
        """
        created = not directory.exists(DURABLE_MARKS_NAME)
        file = directory.open(DURABLE_MARKS_NAME, create=created)
        # Marks written by a killed process, even initial ones, may be only in the page cache.
        file.sync()
        file.drop_cached(0)
        if created:
            directory.sync()
        marks = cls(directory, file)
        is_readable = marks._read_all()
        if repair and not is_readable:
            marks._rebuild_file(directory)
        return marks

    def get(self, key: MarkKey) -> Mark | None:
        """Return the partition's current mark, or None if it has none.

        Raises:
            DamagedState: No mark was found, and the file has a corrupt pair that may be this
                partition's.
        """
        with self._lock:
            pair = self._pairs.get(key)
            if pair is not None:
                return pair.mark
            if self._lost_pairs:
                positions = ", ".join(str(_position(number, 0)) for number in self._lost_pairs)
                raise DamagedState(
                    f"both copies of a mark are damaged (at bytes {positions}); it may "
                    f"belong to partition {key.partition} of topic {key.topic_uuid}",
                    path=self._path,
                    hint="a replicated partition is re-replicated from its leader; for a "
                    "single replica, run ringlog log verify --repair --dry-run DATA_DIR",
                )
            return None

    def keys(self) -> list[MarkKey]:
        """Return the keys of all partitions that have a mark."""
        with self._lock:
            return [key for key in self._pairs if key != JOURNAL_KEY]

    def sequence(self, key: MarkKey) -> int:
        """Return the sequence number of a partition's mark, or 0 if it has none. Does not block."""
        pair = self._pairs.get(key)
        return 0 if pair is None else pair.sequence

    def begin_sequences_after(self, sequence: int) -> None:
        """Make the first mark of a partition void the journal entries of a predecessor."""
        with self._lock:
            self._first_sequence = max(self._first_sequence, sequence)

    def inode(self) -> int:
        """Return the file's inode number, or 0 if it is unknown."""
        return self._file.inode()

    def digest(self) -> bytes:
        """Return a hash that changes whenever a mark is written."""
        with self._lock:
            slots = [_encode(key, one.sequence, one.mark, 0) for key, one in self._pairs.items()]
        return hashlib.sha256(b"".join(sorted(slots))).digest()

    def put(self, key: MarkKey, mark: Mark, *, after_sequence: int = 0) -> None:
        """Advance a partition's mark. The change is durable after the next `flush`.

        A partition's first mark is made durable immediately, as with `lower`. `after_sequence` is
        the number of a mark that a power cut may have lost.

        Raises:
            LogDirFailed, DiskFull: The write failed.
        """
        with self._lock:
            pair = self._pairs.get(key)
            if pair is not None:
                assert mark.position >= pair.mark.position, "only lower() may lower a mark"
                pair.sequence = max(pair.sequence, after_sequence)
                self._write(key, pair, self._slot_to_write(pair), mark)
                return
        self.lower(key, mark)

    def lower(self, key: MarkKey, mark: Mark) -> None:
        """Write and flush a mark in both slots. Unlike `put`, this may move it backwards.

        Raises:
            LogDirFailed, DiskFull: A write or flush failed.
        """
        with self._lock:
            pair = self._pairs.get(key)
        if pair is None:
            self.begin([key], mark)
        elif not (pair.is_twice and pair.mark == mark):
            self._write_both([(key, pair)], mark)

    def begin(self, keys: Iterable[MarkKey], mark: Mark = FIRST_MARK) -> None:
        """Durably write the first mark of several partitions, skipping those that have one.

        Raises:
            LogDirFailed, DiskFull: A write or flush failed.
        """
        with self._growth:
            with self._lock:
                new = [(self._new_pair(key, mark), key) for key in keys if key not in self._pairs]
            new.sort(key=lambda row: row[0].number)
            # Write one block at a time, so a crash cannot corrupt both slots of a new pair.
            for _, block in itertools.groupby(new, lambda row: row[0].number // _SLOTS_PER_PAGE):
                self._write_both([(key, pair) for pair, key in block], mark)

    def flush(self) -> None:
        """Make all earlier `put` calls durable. Does no I/O if they already are.

        Raises:
            LogDirFailed: The flush failed, and it is unknown which marks are durable.
        """
        with self._lock:
            generation = self._generation
            if generation == self._flushed:
                return
        self._file.sync()
        with self._lock:
            self._flushed = max(self._flushed, generation)

    def forget(self, key: MarkKey) -> None:
        """Durably free the slots of a removed partition.

        Raises:
            LogDirFailed: A write or flush failed.
        """
        with self._lock:
            pair = self._pairs.get(key)
            if pair is None:
                return
            first = self._slot_to_write(pair)
            self._write_bytes(_position(pair.number, first), _FREE_SLOT)
        self.flush()
        with self._lock:
            self._write_bytes(_position(pair.number, 1 - first), _FREE_SLOT)
        self.flush()
        with self._lock:
            del self._pairs[key]
            self._free.append(pair.number)
        self.begin_sequences_after(pair.sequence)

    def close(self) -> None:
        """Close the file without flushing it."""
        self._file.close()

    def _new_pair(self, key: MarkKey, mark: Mark) -> _Pair:
        pair = self._unfinished.get(key)
        if pair is None:
            pair = _Pair(self._take_number(), 1, self._first_sequence, mark, self._flushed)
            self._unfinished[key] = pair
        return pair

    def _write_both(self, rows: Sequence[tuple[MarkKey, _Pair]], mark: Mark) -> None:
        with self._lock:
            for key, pair in rows:
                self._write(key, pair, self._slot_to_write(pair), mark)
        # Flush between the two writes, so that a crash can tear at most one slot.
        self.flush()
        with self._lock:
            for key, pair in rows:
                self._write(key, pair, 1 - pair.newest, mark)
                self._pairs[key] = pair
                self._unfinished.pop(key, None)
        self.flush()
        for _, pair in rows:
            pair.is_twice = True

    def _slot_to_write(self, pair: _Pair) -> int:
        """Return the slot to write next, which is never the pair's only durable slot."""
        return 1 - pair.newest if pair.generation <= self._flushed else pair.newest

    def _write(self, key: MarkKey, pair: _Pair, slot: int, mark: Mark) -> None:
        sequence = pair.sequence + 1
        self._write_bytes(
            _position(pair.number, slot), _encode(key, sequence, mark, 2 * pair.number + slot)
        )
        pair.newest, pair.sequence, pair.mark = slot, sequence, mark
        pair.generation = self._generation
        pair.is_twice = False

    def _write_bytes(self, position: int, data: bytes) -> None:
        self._file.pwrite([data], position)
        self._generation += 1

    def _take_number(self) -> int:
        if self._free:
            return self._free.pop()
        self._end_number += 1
        return self._end_number - 1

    def _rebuild_file(self, directory: Directory) -> None:
        """Atomically replace the file with one rebuilt from the marks in memory."""
        new_name = DURABLE_MARKS_NAME + TEMPORARY_SUFFIX
        new = directory.open(new_name, create=True)
        new.truncate(0)
        for slot in (0, 1):
            for number in self._lost_pairs:
                new.pwrite([_LOST_SLOT], _position(number, slot))
            for key, pair in self._pairs.items():
                data = _encode(key, pair.sequence, pair.mark, 2 * pair.number + slot)
                new.pwrite([data], _position(pair.number, slot))
        new.sync()
        directory.rename(new_name, DURABLE_MARKS_NAME)
        directory.sync()
        self._file.close()
        self._file = new

    def _read_page(self, position: int) -> bytes:
        try:
            return self._file.pread(_PAGE_BYTES, position)
        except ReadFailed:
            return _LOST_PAGE

    def _read_all(self) -> bool:
        """Load all pairs from the file. Return False if a page is unreadable."""
        pages = [self._read_page(at) for at in range(0, self._file.size_bytes(), _PAGE_BYTES)]
        data = b"".join(pages)
        blocks = -(-len(data) // (2 * _PAGE_BYTES))
        data = data.ljust(blocks * 2 * _PAGE_BYTES, b"\0")
        self._end_number = blocks * _SLOTS_PER_PAGE
        for number in range(self._end_number):
            self._read_pair(data, number)
        # Reverse the list so that `pop` returns the lowest free pair.
        self._free.reverse()
        return _LOST_PAGE not in pages

    def _read_pair(self, data: bytes, number: int) -> None:
        begins = (_position(number, 0), _position(number, 1))
        raw = [data[begin : begin + _SLOT_BYTES] for begin in begins]
        slots = [_decode(raw[slot], 2 * number + slot, self._path) for slot in (0, 1)]
        whole = [slot for slot in (0, 1) if slots[slot] is not None]
        if not whole:
            if _FREE_SLOT in raw:
                self._free.append(number)
            else:
                self._lost_pairs.append(number)
            return
        first, second = slots
        if first is not None and second is not None:
            same = first.key == second.key
            newest = 1 if second.sequence > first.sequence else 0
        else:
            same = True
            newest = whole[0]
        slot = slots[newest]
        assert slot is not None
        # Treat the pair as corrupt if it names two partitions or repeats another pair's.
        if not same or self._pairs.pop(slot.key, None) is not None:
            self._lost_pairs.append(number)
            return
        # The file was just flushed, so the other slot can be written next.
        self._pairs[slot.key] = _Pair(number, newest, slot.sequence, slot.mark, self._flushed)


def _position(number: int, slot: int) -> int:
    """Return the byte position of a slot in pair `number`."""
    block, index = divmod(number, _SLOTS_PER_PAGE)
    return (2 * block + slot) * _PAGE_BYTES + index * _SLOT_BYTES


def _encode(key: MarkKey, sequence: int, mark: Mark, slot_number: int) -> bytes:
    has_crc = mark.segment_crc is not None
    fields = _SLOT.pack(
        JOURNAL_MARK_FORMAT if not mark.clean and key == JOURNAL_KEY else MARK_FORMAT,
        (_FLAG_CLEAN if mark.clean else 0) | (_FLAG_CRC if has_crc else 0),
        key.partition,
        key.topic_uuid.bytes,
        sequence,
        mark.position.offset,
        mark.position.own,
        mark.segment_base,
        mark.position_bytes,
        mark.segment_crc or 0,
    )
    rest = fields + _PADDING
    return _CRC.pack(crc32c(rest, slot_number)) + rest


def _decode(raw: bytes, slot_number: int, path: str) -> _Slot | None:
    rest = raw[_CRC.size :]
    if raw == _FREE_SLOT or _CRC.unpack_from(raw)[0] != crc32c(rest, slot_number):
        return None
    (mark_format, flags, partition, uuid, sequence, offset, own, base, position,
     segment_crc) = _SLOT.unpack_from(rest)  # fmt: skip
    is_journal = mark_format == JOURNAL_MARK_FORMAT and uuid == JOURNAL_KEY.topic_uuid.bytes
    if mark_format != MARK_FORMAT and not is_journal:
        raise WrongDirectory(
            f"{path} contains a mark in format {mark_format}; this version supports "
            f"format {MARK_FORMAT}",
            hint="use the ringlog version that wrote this data directory, or a newer one",
        )
    mark = Mark(
        Position(Offset(offset), own),
        Offset(base),
        position,
        bool(flags & _FLAG_CLEAN),
        segment_crc if flags & _FLAG_CRC else None,
    )
    return _Slot(MarkKey(UUID(bytes=uuid), partition), sequence, mark)
