"""Locating the byte position at which a segment must be truncated.

The positions of batches that are not yet written are kept in memory. All other batches are located
by reading the segment file.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from ringlog.storage.errors import DamagedLog, FileMissing, ReadFailed, UntruncatableLog
from ringlog.storage.log.producer_replay import damaged_log
from ringlog.storage.records.runs import Run
from ringlog.storage.segments.scan import BrokenChain, EpochAt, scan_batches
from ringlog.storage.segments.segment import PartitionFiles, Segment, segment_name
from ringlog.storage.types import Offset


class BatchStart(msgspec.Struct, frozen=True, gc=False):
    """The start of a batch within its segment."""

    size_bytes: int
    """Byte position of the batch, which is the segment's size after truncating there."""
    max_before: int
    """Largest timestamp of the earlier batches in the segment, or `NO_TIMESTAMP`."""


class UnwrittenBatches:
    """The positions of batches that were appended but may not be written yet."""

    __slots__ = ("_offsets", "_runs", "_starts")

    def __init__(self) -> None:
        self._offsets: list[Offset] = []
        self._starts: list[BatchStart] = []
        self._runs: list[Run | None] = []

    def add(self, offset: Offset, position: int, max_before: int, run: Run | None = None) -> None:
        """Record the position of an appended batch or run."""
        self._offsets.append(offset)
        self._starts.append(BatchStart(position, max_before))
        self._runs.append(run)

    def find(self, offset: Offset) -> BatchStart | None:
        """Return the position of the batch with base offset `offset`, or None if not tracked."""
        i = bisect_right(self._offsets, offset) - 1
        if i < 0:
            return None
        start, run = self._starts[i], self._runs[i]
        if self._offsets[i] == offset:
            return start
        if run is None or (index := run.index_at(offset)) is None:
            return None
        max_before = max(start.max_before, run.max_before[index])
        return BatchStart(start.size_bytes + run.positions[index], max_before)

    def forget_below(self, offset: Offset) -> None:
        """Forget the batches below `offset`, which have been written."""
        count = bisect_left(self._offsets, offset)
        del self._offsets[:count], self._starts[:count], self._runs[:count]

    def cut(self, offset: Offset) -> None:
        """Forget the batches from `offset` on, which have been truncated."""
        count = bisect_left(self._offsets, offset)
        del self._offsets[count:], self._starts[count:], self._runs[count:]


def shorten(
    files: PartitionFiles,
    segment: Segment,
    offset: Offset,
    known: BatchStart | None,
    epoch_at: EpochAt,
) -> Segment:
    """Return a copy of `segment` that ends at the batch boundary `offset`.

    The boundary's position is read from the file unless it is given as `known`.

    Raises:
        UntruncatableLog: The segment is damaged.
    """
    with truncation_errors(files, segment):
        at = known or find_batch_start(files, segment, offset, epoch_at)
        index = segment.index(files, epoch_at)
    return segment.shortened(at.size_bytes, offset, at.max_before, index.prefix(at.size_bytes))


@contextmanager
def truncation_errors(files: PartitionFiles, segment: Segment) -> Iterator[None]:
    """Re-raise any damage or read error in the block as UntruncatableLog."""
    try:
        yield
    except (BrokenChain, DamagedLog, FileMissing, ReadFailed) as error:
        raise UntruncatableLog(
            f"the segment must be truncated but is damaged ({error})",
            path=f"{files.directory.path}/{segment_name(segment.base_offset)}",
            position=0,
            first_offset=segment.base_offset,
            end_offset=segment.next_offset,
        ) from error


def find_batch_start(
    files: PartitionFiles, segment: Segment, offset: Offset, epoch_at: EpochAt
) -> BatchStart:
    """Read `segment` to find the position of the batch boundary `offset`.

    Raises:
        DamagedLog: A batch between the preceding index entry and the boundary is damaged.
    """
    index = segment.index(files, epoch_at)
    first_offset, position, max_before = index.before_offset(offset)
    batches = scan_batches(
        segment.file(files),
        begin=position,
        end=segment.size_bytes,
        first_offset=first_offset,
        epoch_at=epoch_at,
    )
    try:
        for header, at, _data in batches:
            if header.base_offset >= offset:
                return BatchStart(at, max_before)
            max_before = max(max_before, header.max_timestamp)
            position = at + header.size_bytes
    except BrokenChain as error:
        raise damaged_log(files, segment, error) from error
    return BatchStart(position, max_before)
