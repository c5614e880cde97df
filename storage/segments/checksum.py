"""Whole-file CRCs, which verify that a segment is the one that this partition wrote.

A batch does not name its topic or partition. Another log's segment with the same offsets and epochs
would therefore pass all batch checks. The whole-file CRC-32C detects this, because it is seeded
with the topic UUID and partition number.

A mismatch may also be caused by individually corrupt batches. If the file matches when each of
those is counted with the CRC stored in its header, all other batches are verified.
"""

import threading
from collections.abc import Iterable
from typing import Final

from crc32c import crc32c

from ringlog.storage.fs.interface import File
from ringlog.storage.records.batch import HEADER_SIZE, crc_behind, peek_size
from ringlog.storage.segments.scan import BrokenChain, EpochAt, scan_batches
from ringlog.storage.types import Offset

_READ_BYTES: Final = 1 << 20


def crc_of(file: File, size_bytes: int, seed: int, begin: int = 0) -> int:
    """Return the CRC-32C of bytes [`begin`, `size_bytes`) of `file`, stopping early at EOF.

    `seed` is the initial value, such as the CRC of the preceding bytes.
    """
    crc, position = seed, begin
    while position < size_bytes:
        data = file.pread(min(_READ_BYTES, size_bytes - position), position)
        if not data:
            break
        crc = crc32c(data, crc)
        position += len(data)
    return crc


def crc_of_pieces(pieces: Iterable[bytes], seed: int) -> int:
    """Return the seeded CRC-32C of `pieces`, for callers that lack the write access of a `File`."""
    for piece in pieces:
        seed = crc32c(piece, seed)
    return seed


def crc_if_intact(
    file: File, size_bytes: int, seed: int, first_offset: Offset, epoch_at: EpochAt
) -> int | None:
    """Return the CRC-32C that `file` would have if its corrupt batches were intact.

    Return None if a corrupt batch's length field is unusable. Raises ReadFailed if a read fails.
    """
    crc, position, offset = seed, 0, first_offset
    while position < size_bytes:
        batches = scan_batches(
            file, begin=position, end=size_bytes, first_offset=offset, epoch_at=epoch_at
        )
        try:
            for header, at, data in batches:
                crc = crc32c(data, crc)
                position, offset = at + header.size_bytes, header.next_offset
        except BrokenChain:
            batch_bytes = peek_size(file.pread(HEADER_SIZE, position), 0) or 0
            if not HEADER_SIZE <= batch_bytes <= size_bytes - position:
                return None
            damaged = memoryview(file.pread(batch_bytes, position))
            if len(damaged) < batch_bytes:
                return None
            crc = crc_behind(crc, damaged, offset, epoch_at(offset))
            position += batch_bytes
            # The batch's record count may be corrupt, so read the next batch's base offset.
            offset = Offset(int.from_bytes(file.pread(8, position), signed=True))
    return crc


class ExpectedBytes:
    """The expected size and CRC of a segment file. Thread-safe."""

    __slots__ = ("_lock", "_passed", "crc", "next_offset", "size_bytes")

    def __init__(self, size_bytes: int, next_offset: Offset, crc: int | None) -> None:
        """Store the values that were recorded when the file was intact.

        Args:
            size_bytes: The number of bytes that the CRC covers. Later bytes are ignored.
            next_offset: The exclusive end offset of the batches in those bytes.
            crc: Their seeded CRC-32C, or None if it is lost, in which case no file matches.
        """
        self.size_bytes = size_bytes
        self.next_offset = next_offset
        self.crc = crc
        self._passed = False
        self._lock = threading.Lock()

    def unverified_copy(self) -> ExpectedBytes:
        """Return a copy that has not been verified yet."""
        return ExpectedBytes(self.size_bytes, self.next_offset, self.crc)

    def matches(self, file: File, seed: int) -> bool:
        """Return True if `file` has the expected CRC. Raises ReadFailed if a read fails.

        A match is cached, and concurrent callers wait for the running check.
        """
        if self.crc is None:
            return False
        with self._lock:
            self._passed = self._passed or crc_of(file, self.size_bytes, seed) == self.crc
            return self._passed

    def matches_except_damage(
        self, file: File, seed: int, first_offset: Offset, epoch_at: EpochAt
    ) -> bool:
        """Return True if `file` has the expected CRC, apart from individually corrupt batches.

        Raises ReadFailed if a read fails.
        """
        return self.crc is not None and self.crc == crc_if_intact(
            file, self.size_bytes, seed, first_offset, epoch_at
        )
