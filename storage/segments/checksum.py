"""Whether the bytes of a segment are those that this partition wrote.

Owns the CRC-32C of a whole file and its comparison with the one expected. Must not know segments,
or where that was kept.

A batch says neither topic nor partition, so a segment of another log whose batches have the
same offsets and epochs passes every check of a batch. The CRC of a file is seeded with topic
UUID and partition: it tells.

Invariants:
    WF1 A file is compared at most once with success; whoever comes meanwhile waits for it.
    WF2 What is appended behind the expected bytes is not looked at.
    WF3 Damaged batches explain a difference only if the file has the expected CRC with them as
        their headers say that they were: that proves all others.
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
    """CRC-32C of `file` from byte `begin` to `size_bytes` (exclusive), or to its end before that.

    `seed`: that of what stands before it.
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
    """The same, for who reads a file by itself: a `File` needs the right to write."""
    for piece in pieces:
        seed = crc32c(piece, seed)
    return seed


def stated_crc(
    file: File, size_bytes: int, seed: int, first_offset: Offset, epoch_at: EpochAt
) -> int | None:
    """CRC-32C that `file` had when every batch in it was as its header says (WF3).

    None: a header does not lead to the next batch. Raises ReadFailed.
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
            # How many records it had may be damaged: the next one says where it begins.
            offset = Offset(int.from_bytes(file.pread(8, position), signed=True))
    return crc


class ExpectedBytes:
    """What a file has to hold from its begin on. Any worker may ask."""

    __slots__ = ("_lock", "_passed", "crc", "next_offset", "size_bytes")

    def __init__(self, size_bytes: int, next_offset: Offset, crc: int | None) -> None:
        """Take what was noted when the file was whole.

        Args:
            size_bytes: how many bytes; what lies behind does not matter (WF2).
            next_offset: first offset behind them.
            crc: CRC-32C of them, seeded; None: nothing tells it any more, and no file will do.
        """
        self.size_bytes = size_bytes
        self.next_offset = next_offset
        self.crc = crc
        self._passed = False
        self._lock = threading.Lock()

    def anew(self) -> "ExpectedBytes":
        """The same, not compared with anything so far."""
        return ExpectedBytes(self.size_bytes, self.next_offset, self.crc)

    def holds(self, file: File, seed: int) -> bool:
        """Whether `file` has the bytes; the first call reads them all. Raises ReadFailed."""
        if self.crc is None:
            return False
        with self._lock:
            self._passed = self._passed or crc_of(file, self.size_bytes, seed) == self.crc
            return self._passed

    def held(self, file: File, seed: int, first_offset: Offset, epoch_at: EpochAt) -> bool:
        """Whether nothing but damaged batches keeps `file` from it (WF3). Raises ReadFailed."""
        return self.crc is not None and self.crc == stated_crc(
            file, self.size_bytes, seed, first_offset, epoch_at
        )
