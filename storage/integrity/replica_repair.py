"""Repair of a damaged closed segment with batches from other replicas.

Replicas of a log without gaps have identical bytes up to the commit position, so any of them can
supply a lost batch. Other logs are repaired by `storage.integrity.replica_rewrite`.
`broker.replicas.repair` fetches the batches, and this module decides which are needed and writes
them. Only batches that differ are written, in place.

A repair makes up to three passes, from cheapest to most expensive:

1. Fetch batches at the position where damage was reported.
2. Scan the whole segment and fetch every invalid batch.
3. Compare every batch with a replica that has just verified its own segment, and write a new seal.
   This is needed if all local batches are valid but the segment CRC is wrong, if the fetched
   batches do not line up with the local ones, or if the patches do not fit in memory.

In the first two passes, patches stay in memory until the patched segment matches its sealed CRC,
because a valid batch from another replica could still belong to a different log.

The segment is closed and committed, so nothing else writes to it. The repair stops if the log is
trimmed or reset. If a write or flush fails, a patched copy of the file atomically replaces the
original.
"""

import contextlib
import enum
from typing import Final

from crc32c import crc32c

from ringlog.storage.errors import (
    AccessRefused,
    CorruptBatch,
    DiskFull,
    FileMissing,
    LogDirFailed,
    ReadFailed,
)
from ringlog.storage.fs.interface import COPY_SUFFIX, File
from ringlog.storage.records.batch import MAX_BATCH_BYTES, check_batch
from ringlog.storage.segments.checksum import crc_of
from ringlog.storage.segments.scan import BrokenChain, check_at, scan_batches
from ringlog.storage.segments.segment import ClosedSegment, save_seal, segment_name
from ringlog.storage.types import NO_TIMESTAMP, Buffer, Offset

PIECE_BYTES: Final = 1 << 20
"""Maximum number of bytes to fetch at a time, unless a single batch is larger."""

MAX_PATCH_BYTES: Final = 64 << 20

NEW_SEGMENT_NAME: Final = f"segment{COPY_SUFFIX}"
"""Temporary name of the patched copy that replaces a segment file."""

_PAGE_BYTES: Final = 4096
"""Granularity of unreadable regions on a disk."""


class _Pass(enum.IntEnum):
    """The repair passes, in order. Each is used only if the previous one was not enough."""

    REPORTED_DAMAGE = 0
    EVERY_BATCH = 1
    EVERY_BYTE = 2
    """Compare all batches with another replica, since valid ones may belong to a different log."""


class SegmentRepair:
    """The repair of one closed segment. Calls to `run` are made on a worker, one at a time.

    Attributes:
        end: The segment's exclusive end offset. Nothing beyond it is requested.
        next_missing: Offset of the next batch to fetch, or None if the repair has ended.
        is_intact: True once the repair has succeeded. False if it is running or was abandoned.
        repaired_bytes: Number of bytes written so far.
        made_progress: True if the last `run` could use any of the batches it was given.
    """

    def __init__(self, closed: ClosedSegment, offset: Offset, position: int) -> None:
        """Prepare to repair damage found in the batch at `offset` and byte `position`."""
        self.end: Offset = closed.segment.next_offset
        self.next_missing: Offset | None = offset
        self.is_intact = False
        self.repaired_bytes = 0
        self.made_progress = False
        self._closed = closed
        self._offset, self._position = offset, position
        # Whole-segment errors are reported at position 0, so the damage could be anywhere.
        self._pass = _Pass.REPORTED_DAMAGE if position else _Pass.EVERY_BATCH
        self._max_timestamp = NO_TIMESTAMP
        self._patches: dict[int, bytes] = {}
        """Replacement batches that have not been written yet, by byte position."""

    @property
    def needs_verified_source(self) -> bool:
        """True if batches must come from a segment that was just verified against its seal."""
        return self._pass is _Pass.EVERY_BYTE

    def run(self, batches: Buffer = b"") -> None:
        """Apply another replica's batches, starting at `next_missing`, and find the next gap.

        The first call passes no batches. Unusable batches are ignored and leave `next_missing`
        unchanged.

        Raises:
            LogDirFailed, DiskFull: A write or flush failed.
            AccessRefused: A file could not be opened. No write has failed.
        """
        is_stale = self._closed.is_stale
        self.made_progress = False
        try:
            if not is_stale():
                self._closed.segment.restore_name(self._closed.files)
                self._accept(memoryview(batches))
                if self.needs_verified_source:
                    self._write()
                self._find_next_gap()
                return
        except AssertionError, LookupError:
            if not is_stale():
                raise
        except FileMissing:
            if not is_stale():
                self._recreate_file()
                return
        self.next_missing = None

    def _recreate_file(self) -> None:
        """Recreate a deleted segment file as an empty one and restart from its first batch."""
        segment, files = self._closed.segment, self._closed.files
        segment.close()
        segment.create_file(files)
        files.directory.sync()
        self._start_pass(_Pass.EVERY_BATCH)
        self.next_missing = self._offset

    def _accept(self, batches: memoryview) -> None:
        segment, epoch_at, at = self._closed.segment, self._closed.epoch_at, 0
        while at < len(batches) and not self._at_end:
            try:
                header = check_at(
                    batches, at, position=self._position, offset=self._offset, epoch_at=epoch_at
                )
            except BrokenChain:
                header = None
            if header is not None and header.has_gaps:
                return  # only a log that allows gaps may store this batch
            left = segment.size_bytes - self._position
            if header is None or not (self.needs_verified_source or header.size_bytes <= left):
                if not self.needs_verified_source and self._contains_missing_offset(batches[at:]):
                    self._start_pass(_Pass.EVERY_BYTE)
                    self.made_progress = True
                return
            batch = batches[at : at + header.size_bytes]
            if self._matches_disk(batch):
                self._patches.pop(self._position, None)
            else:
                self._patches[self._position] = bytes(batch)
            at += header.size_bytes
            self._max_timestamp = max(self._max_timestamp, header.max_timestamp)
            self.made_progress = True
            self._move_to(self._position + header.size_bytes, header.next_offset)

    def _contains_missing_offset(self, batch: memoryview) -> bool:
        """Return True if `batch` is valid on its own and contains the missing offset."""
        try:
            header = check_batch(batch, max_bytes=MAX_BATCH_BYTES)
        except CorruptBatch:
            return False
        return header.base_offset <= self._offset < header.next_offset

    def _matches_disk(self, batch: memoryview) -> bool:
        try:
            return self._closed.segment.file(self._closed.files).pread(
                len(batch), self._position
            ) == bytes(batch)
        except ReadFailed:
            return False

    def _find_next_gap(self) -> None:
        """Advance `next_missing`, switching to the next pass or finishing the repair as needed."""
        if self._pass is _Pass.REPORTED_DAMAGE:
            if self._offset == self.next_missing:
                return
            if self._matches_seal():
                self._finish()
                return
            self._start_pass(_Pass.EVERY_BATCH)
        if self._pass is _Pass.EVERY_BATCH:
            self._skip_valid_batches()
            is_too_much = sum(map(len, self._patches.values())) > MAX_PATCH_BYTES
            is_passed = self._at_end or self._offset >= self.end
            if is_too_much or (is_passed and not self._matches_seal()):
                self._start_pass(_Pass.EVERY_BYTE)
        self.next_missing = self._offset
        if self._at_end:
            self._finish()

    def _start_pass(self, what: _Pass) -> None:
        self._pass = what
        if self.needs_verified_source:
            self._patches.clear()
            self._max_timestamp = NO_TIMESTAMP
        self._move_to(0, self._closed.segment.base_offset)

    @property
    def _at_end(self) -> bool:
        if (
            self.needs_verified_source
        ):  # the local size is unreliable, as the file may be another log's
            return self._offset >= self.end
        return self._position >= self._closed.segment.size_bytes

    def _skip_valid_batches(self) -> None:
        segment, files, epoch_at, _ = self._closed
        batches = scan_batches(
            segment.file(files),
            begin=self._position,
            end=segment.size_bytes,
            first_offset=self._offset,
            epoch_at=epoch_at,
        )
        try:
            for header, position, _data in batches:
                self._move_to(position + header.size_bytes, header.next_offset)
        except BrokenChain, ReadFailed:
            return

    def _move_to(self, position: int, offset: Offset) -> None:
        self._position, self._offset = position, offset

    def _matches_seal(self) -> bool:
        """Return True if the file, with the patches applied, matches its sealed CRC."""
        segment, files, _, _ = self._closed
        expected = segment.sealed_bytes
        if expected is None:
            return False
        file, crc, position = segment.file(files), files.seed, 0
        try:
            for at, batch in sorted(self._patches.items()):
                crc = crc32c(batch, crc_of(file, at, crc, position))
                position = at + len(batch)
            return crc_of(file, expected.size_bytes, crc, position) == expected.crc
        except ReadFailed:
            return False

    def _finish(self) -> None:
        segment, files, _, _ = self._closed
        self._write()
        if self.needs_verified_source:
            segment.size_bytes, segment.max_timestamp = self._position, self._max_timestamp
            segment.written_crc = None
        file = segment.file(files)
        if file.size_bytes() > segment.size_bytes:
            file.truncate(segment.size_bytes)
            file.sync()
        segment.replace_index(None)
        save_seal(files, segment)
        segment.unchecked = None
        self.next_missing, self.is_intact = None, True

    def _write(self) -> None:
        """Write and flush the patches, falling back to a copy of the file if that fails."""
        if not self._patches:
            return
        try:
            self._write_into(self._closed.segment.file(self._closed.files))
        except LogDirFailed as failure:
            try:
                self._replace_file()
            except AccessRefused as refusal:
                raise failure from refusal  # AccessRefused would imply that no write failed
        self.repaired_bytes += sum(map(len, self._patches.values()))
        self._patches.clear()

    def _write_into(self, file: File) -> None:
        """Write and flush the patches, merging adjacent ones into a single write.

        Writing part of a page makes the kernel read the rest, which fails on a bad page. All
        batches in a bad page have patches, so a merged write covers the whole page.
        """
        joined: dict[int, list[bytes]] = {}
        begin = end = -1
        for at, batch in sorted(self._patches.items()):
            begin = begin if at == end else at
            joined.setdefault(begin, []).append(batch)
            end = at + len(batch)
        for begin, batches in joined.items():
            file.pwrite([b"".join(batches)], begin)
        file.sync()

    def _replace_file(self) -> None:
        """Replace the file with a patched copy. Unreadable, unpatched pages become zeros."""
        segment, files, _, is_stale = self._closed
        directory, old = files.directory, segment.file(files)
        new = directory.open(NEW_SEGMENT_NAME, create=True)
        new.truncate(0)
        try:
            for at in range(0, old.size_bytes(), _PAGE_BYTES):
                with contextlib.suppress(ReadFailed):
                    new.pwrite([old.pread(_PAGE_BYTES, at)], at)
            self._write_into(new)
            with files.open_lock:
                if is_stale():
                    raise FileMissing(f"{old.name} was removed during the repair")
                directory.rename(NEW_SEGMENT_NAME, segment_name(segment.base_offset))
                segment.replace_file(new)
        except DiskFull, FileMissing:
            directory.unlink(NEW_SEGMENT_NAME)
            raise
        directory.sync()
