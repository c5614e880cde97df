"""Reading closed segments that nobody asked for, a piece at a time, to find damage early.

Owns what one check of one segment reads and what it calls damage. Must not know when it is done,
how fast, or what damage costs (`broker.replicas.scrubber`).

Invariants:
    SC1 Only closed segments are read. Where the log was cut back or trimmed meanwhile, a failure
        is no damage: the segment is looked at anew, if it is still there.
    SC2 A segment passes when its bytes have the CRC that it was sealed with. Where they have not,
        every batch is checked; a file of good batches is damage as well: another log's, or an older
        copy.
    SC3 One call reads one piece: `PIECE_BYTES`, or one batch more.
"""

from collections.abc import Generator, Iterator
from typing import Final

from crc32c import crc32c

from ringlog.storage.errors import DamagedLog, FileMissing, ReadFailed
from ringlog.storage.fs.interface import File
from ringlog.storage.log.producer_replay import damaged_log
from ringlog.storage.segments.checksum import ExpectedBytes
from ringlog.storage.segments.scan import BrokenChain, EpochAt, scan_batches
from ringlog.storage.segments.segment import (
    ClosedSegment,
    Place,
    Segment,
    other_bytes,
    refusal,
    segment_name,
    unreadable,
)
from ringlog.storage.types import Offset

PIECE_BYTES: Final = 1 << 20


class SegmentCheck:
    """One check of one closed segment. `run` may be called on any thread, one call at a time."""

    __slots__ = ("_closed", "_pieces", "next_offset")

    def __init__(self, closed: ClosedSegment) -> None:
        """Plan to read a segment."""
        self.next_offset: Offset = closed.segment.next_offset
        """First offset behind the segment: where the next check begins."""
        self._closed = closed
        self._pieces = _pieces(closed.segment, closed.place, closed.epoch_at)

    def run(self) -> int | None:
        """Read the next piece; return its bytes, or 0 when the segment is whole.

        None: the log has changed meanwhile, and what was read is no use. Plan again.

        Raises:
            DamagedLog: the segment is damaged, or cannot be read; the check is over.
        """
        try:
            return next(self._pieces, 0)
        except (DamagedLog, AssertionError, LookupError):
            if self._closed.is_stale():
                return None
            raise
        except (FileMissing, ReadFailed) as error:
            if self._closed.is_stale():
                return None
            raise unreadable(self._closed.place, self._closed.segment, error) from error


def _pieces(segment: Segment, place: Place, epoch_at: EpochAt) -> Iterator[int]:
    """Read a segment; yield the size of each piece."""
    segment.check_name(place)
    file = place.directory.open(segment_name(segment.base_offset))
    try:
        proof = segment.proof
        if proof is not None and (yield from _has_crc(file, proof, place.seed)):
            return
        yield from _batches(file, segment, place, epoch_at)
        if proof is not None:
            raise refusal(place, segment.base_offset, proof)
    finally:
        file.close()


def _has_crc(file: File, proof: ExpectedBytes, crc: int) -> Generator[int, None, bool]:
    """Whether the file holds what it was sealed with; `crc` is the seed. Yields as `_pieces`."""
    position = 0
    while position < proof.size_bytes:
        data = file.pread_once(min(PIECE_BYTES, proof.size_bytes - position), position)
        if not data:
            return False
        crc = crc32c(data, crc)
        position += len(data)
        yield len(data)
    return crc == proof.crc


def _batches(file: File, segment: Segment, place: Place, epoch_at: EpochAt) -> Iterator[int]:
    """Check batch by batch; yields as `_pieces`. Raises DamagedLog."""
    read = 0
    batches = scan_batches(
        file, begin=0, end=segment.size_bytes, first_offset=segment.base_offset, epoch_at=epoch_at
    )
    try:
        for header, _position, _data in batches:
            read += header.size_bytes
            if read >= PIECE_BYTES:
                yield read
                read = 0
    except BrokenChain as error:
        if error.offset >= segment.next_offset:
            raise other_bytes(place, segment.base_offset, segment.next_offset) from error
        raise damaged_log(place, segment, error) from error
    if read:
        yield read
