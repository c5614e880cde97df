"""Incremental background verification of closed segments, to find damage early.

`broker.replicas.scrubber` schedules the checks and limits their rate. Each step reads about
`PIECE_BYTES`, exceeding that by at most one batch.

A segment passes if it matches its sealed CRC. Otherwise its batches are checked one by one to
locate the damage. If they are all valid, the segment is still damaged: it is another log's file or
an outdated copy.

If the log is truncated or trimmed during a check, failures are not reported as damage.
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
    PartitionFiles,
    Segment,
    crc_mismatch_error,
    segment_name,
    unreadable_error,
    verification_error,
)
from ringlog.storage.types import Offset

PIECE_BYTES: Final = 1 << 20


class SegmentCheck:
    """The verification of one closed segment. Call `run` on any thread, one call at a time."""

    __slots__ = ("_closed", "_pieces", "next_offset")

    def __init__(self, closed: ClosedSegment) -> None:
        self.next_offset: Offset = closed.segment.next_offset
        """The segment's exclusive end offset, at which the next check starts."""
        self._closed = closed
        self._pieces = _pieces(closed.segment, closed.files, closed.epoch_at)

    def run(self) -> int | None:
        """Verify the next chunk of the segment.

        Returns:
            The number of bytes read, or 0 once the segment has passed. None if the log changed
                during the check, in which case the caller must start a new one.

        Raises:
            DamagedLog: The segment is damaged or unreadable. This ends the check.
        """
        try:
            return next(self._pieces, 0)
        except DamagedLog, AssertionError, LookupError:
            if self._closed.is_stale():
                return None
            raise
        except (FileMissing, ReadFailed) as error:
            if self._closed.is_stale():
                return None
            raise unreadable_error(self._closed.files, self._closed.segment, error) from error


def _pieces(segment: Segment, files: PartitionFiles, epoch_at: EpochAt) -> Iterator[int]:
    """Verify a segment, yielding the size of each chunk read."""
    segment.check_name(files)
    file = files.directory.open(segment_name(segment.base_offset))
    try:
        expected = segment.sealed_bytes
        if expected is not None and (yield from _has_crc(file, expected, files.seed)):
            return
        yield from _batches(file, segment, files, epoch_at)
        if expected is not None:
            raise verification_error(files, segment.base_offset, expected)
    finally:
        file.close()


def _has_crc(file: File, expected: ExpectedBytes, crc: int) -> Generator[int, None, bool]:
    """Return True if the file has the expected CRC, seeded with `crc`. Yield each chunk's size."""
    position = 0
    while position < expected.size_bytes:
        data = file.pread_once(min(PIECE_BYTES, expected.size_bytes - position), position)
        if not data:
            return False
        crc = crc32c(data, crc)
        position += len(data)
        yield len(data)
    return crc == expected.crc


def _batches(
    file: File, segment: Segment, files: PartitionFiles, epoch_at: EpochAt
) -> Iterator[int]:
    """Check every batch, yielding each chunk's size. Raises DamagedLog at the first bad batch."""
    read = 0
    batches = scan_batches(
        file,
        begin=0,
        end=segment.size_bytes,
        first_offset=segment.base_offset,
        epoch_at=epoch_at,
        run_bytes=PIECE_BYTES,
    )
    try:
        for header, _position, _data in batches:
            read += header.size_bytes
            if read >= PIECE_BYTES:
                yield read
                read = 0
    except BrokenChain as error:
        if error.offset >= segment.next_offset:
            raise crc_mismatch_error(files, segment.base_offset, segment.next_offset) from error
        raise damaged_log(files, segment, error) from error
    if read:
        yield read
