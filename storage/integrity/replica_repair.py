"""Making a closed segment whole again, batch by batch, with what other replicas hold.

Owns which batches are missing, and what of those that come is written. Must not know where they
come from, nor when it is done (`broker.replicas.repair`).

A log is the same on all its replicas up to the commit position, byte for byte, so a batch that one
disk has lost may come from any other.

Invariants:
    MD1 Nothing is written before the segment is known to have the CRC that it was sealed with, with
        it: a good batch from elsewhere may be another log's. Written is only what differs, in its
        place.
    MD2 It is whole when its bytes have that CRC. That is looked at as soon as what was met is made
        good: reading every batch is work. Where that does not help, what looks good here may be
        another log's: all batches are good and the CRC is not, those of others do not fit between
        them, or too much is lost to be kept in memory. Then each is compared with that of a replica
        which has just compared its own segment, and the seal is made anew.
    MD3 Nobody else writes the segment: it is closed, and its records are committed. If the log was
        trimmed or reset meanwhile nothing more is written.
    MD4 Where the disk does not take bytes back, or a flush has failed, a copy of the file gets them
        and then the name: a crash leaves the one or the other.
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
"""Most that is asked for at a time; one batch may be larger."""

MOST_PATCHES_BYTES: Final = 64 << 20

NEW_SEGMENT_NAME: Final = f"segment{COPY_SUFFIX}"
"""What becomes the file of a segment."""

_PAGE_BYTES: Final = 4096
"""The least that a disk loses."""


class _Pass(enum.IntEnum):
    """What is looked at; each begins where the one before did not help."""

    WHAT_WAS_MET = 0
    EVERY_BATCH = 1
    EVERY_BYTE = 2
    """Compared with another replica: good batches may be another log's."""


class SegmentMending:
    """One segment. `run` is called on a worker, one call at a time.

    Attributes:
        end: of the segment (exclusive): nothing behind it is asked for.
        wanted: offset of the first batch that is missing; None: none is.
        is_whole: whether the segment is as it was; it never is when `wanted` is None without it.
        mended_bytes: what was written so far.
        has_taken: whether any of the batches that `run` was given last fitted.
    """

    def __init__(self, closed: ClosedSegment, offset: Offset, position: int) -> None:
        """Plan to mend a segment; damage was met at a batch that begins with `offset`, there."""
        self.end: Offset = closed.segment.next_offset
        self.wanted: Offset | None = offset
        self.is_whole = False
        self.mended_bytes = 0
        self.has_taken = False
        self._closed = closed
        self._offset, self._position = offset, position
        # What fails as a whole is told to begin where the segment does: it may be anywhere.
        self._pass = _Pass.WHAT_WAS_MET if position else _Pass.EVERY_BATCH
        self._max_timestamp = NO_TIMESTAMP
        self._patches: dict[int, bytes] = {}
        """Batches that the seal has to approve of, by their place."""

    @property
    def needs_proof(self) -> bool:
        """Whether what is brought has to come from a segment that was compared with its seal."""
        return self._pass is _Pass.EVERY_BYTE

    def run(self, batches: Buffer = b"") -> None:
        """Take batches from `wanted` on, as another replica has them, and look for the next gap.

        The first call has none. What does not fit here is not taken: `wanted` stays.

        Raises:
            LogDirFailed, DiskFull: a write or flush failed.
            AccessRefused: a file is none, or may not be opened; no write has failed.
        """
        is_stale = self._closed.is_stale
        self.has_taken = False
        try:
            if not is_stale():
                self._closed.segment.put_back(self._closed.place)
                self._take(memoryview(batches))
                if self.needs_proof:
                    self._write()
                self._look()
                return
        except (AssertionError, LookupError):
            if not is_stale():
                raise
        except FileMissing:
            if not is_stale():
                self._make_anew()
                return
        self.wanted = None

    def _make_anew(self) -> None:
        """Somebody has removed the file."""
        segment, place = self._closed.segment, self._closed.place
        segment.close()
        segment.create_file(place)
        place.directory.sync()
        self._begin(_Pass.EVERY_BATCH)
        self.wanted = self._offset

    def _take(self, batches: memoryview) -> None:
        segment, epoch_at, at = self._closed.segment, self._closed.epoch_at, 0
        while at < len(batches) and not self._is_over:
            try:
                header = check_at(
                    batches, at, position=self._position, offset=self._offset, epoch_at=epoch_at
                )
            except BrokenChain:
                header = None
            left = segment.size_bytes - self._position
            if header is None or not (self.needs_proof or header.size_bytes <= left):
                if not self.needs_proof and self._has_missing(batches[at:]):
                    self._begin(_Pass.EVERY_BYTE)
                    self.has_taken = True
                return
            batch = batches[at : at + header.size_bytes]
            if self._holds(batch):
                self._patches.pop(self._position, None)
            else:
                self._patches[self._position] = bytes(batch)
            at += header.size_bytes
            self._max_timestamp = max(self._max_timestamp, header.max_timestamp)
            self.has_taken = True
            self._go_on(self._position + header.size_bytes, header.next_offset)

    def _has_missing(self, batch: memoryview) -> bool:
        """Whether a batch that does not fit between those here is good, and has what is missing."""
        try:
            header = check_batch(batch, max_bytes=MAX_BATCH_BYTES)
        except CorruptBatch:
            return False
        return header.base_offset <= self._offset < header.next_offset

    def _holds(self, batch: memoryview) -> bool:
        try:
            return self._closed.segment.file(self._closed.place).pread(
                len(batch), self._position
            ) == bytes(batch)
        except ReadFailed:
            return False

    def _look(self) -> None:
        """Find the next gap, or that there is none."""
        if self._pass is _Pass.WHAT_WAS_MET:
            if self._offset == self.wanted:
                return
            if self._is_as_sealed():
                self._end()
                return
            self._begin(_Pass.EVERY_BATCH)
        if self._pass is _Pass.EVERY_BATCH:
            self._pass_over()
            is_too_much = sum(map(len, self._patches.values())) > MOST_PATCHES_BYTES
            is_passed = self._is_over or self._offset >= self.end
            if is_too_much or (is_passed and not self._is_as_sealed()):
                self._begin(_Pass.EVERY_BYTE)
        self.wanted = self._offset
        if self._is_over:
            self._end()

    def _begin(self, what: _Pass) -> None:
        self._pass = what
        if self.needs_proof:
            self._patches.clear()
            self._max_timestamp = NO_TIMESTAMP
        self._go_on(0, self._closed.segment.base_offset)

    @property
    def _is_over(self) -> bool:
        if self.needs_proof:  # even the size here may be another log's
            return self._offset >= self.end
        return self._position >= self._closed.segment.size_bytes

    def _pass_over(self) -> None:
        segment, place, epoch_at, _ = self._closed
        batches = scan_batches(
            segment.file(place),
            begin=self._position,
            end=segment.size_bytes,
            first_offset=self._offset,
            epoch_at=epoch_at,
        )
        try:
            for header, position, _data in batches:
                self._go_on(position + header.size_bytes, header.next_offset)
        except (BrokenChain, ReadFailed):
            return

    def _go_on(self, position: int, offset: Offset) -> None:
        self._position, self._offset = position, offset

    def _is_as_sealed(self) -> bool:
        """Whether the file has the CRC that it was sealed with, once the patches are in it."""
        segment, place, _, _ = self._closed
        proof = segment.proof
        if proof is None:
            return False
        file, crc, position = segment.file(place), place.seed, 0
        try:
            for at, batch in sorted(self._patches.items()):
                crc = crc32c(batch, crc_of(file, at, crc, position))
                position = at + len(batch)
            return crc_of(file, proof.size_bytes, crc, position) == proof.crc
        except ReadFailed:
            return False

    def _end(self) -> None:
        segment, place, _, _ = self._closed
        self._write()
        if self.needs_proof:
            segment.size_bytes, segment.max_timestamp = self._position, self._max_timestamp
            segment.written_crc = None
        file = segment.file(place)
        if file.size_bytes() > segment.size_bytes:
            file.truncate(segment.size_bytes)
            file.sync()
        segment.replace_index(None)
        save_seal(place, segment)
        segment.unchecked = None
        self.wanted, self.is_whole = None, True

    def _write(self) -> None:
        """Put the patches in their places, durably."""
        if not self._patches:
            return
        try:
            self._write_into(self._closed.segment.file(self._closed.place))
        except LogDirFailed as failure:
            try:
                self._write_anew()
            except AccessRefused as refusal:
                raise failure from refusal  # it would pass for "nothing was written"
        self.mended_bytes += sum(map(len, self._patches.values()))
        self._patches.clear()

    def _write_into(self, file: File) -> None:
        """Neighbours go in one write: who writes a part of a page reads the rest of it before.

        What shares an unreadable page is unreadable too, so that all of the page is among them.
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

    def _write_anew(self) -> None:
        """Let a new file take the name (MD4). What is neither readable nor patched is zeros."""
        segment, place, _, is_stale = self._closed
        directory, old = place.directory, segment.file(place)
        new = directory.open(NEW_SEGMENT_NAME, create=True)
        new.truncate(0)
        try:
            for at in range(0, old.size_bytes(), _PAGE_BYTES):
                with contextlib.suppress(ReadFailed):
                    new.pwrite([old.pread(_PAGE_BYTES, at)], at)
            self._write_into(new)
            with place.open_lock:
                if is_stale():
                    raise FileMissing(f"{old.name} was removed meanwhile")
                directory.rename(NEW_SEGMENT_NAME, segment_name(segment.base_offset))
                segment.replace_file(new)
        except (DiskFull, FileMissing):
            directory.unlink(NEW_SEGMENT_NAME)
            raise
        directory.sync()
