"""Sequential scanning and validation of the batches in a segment file.

Recovery, index building, timestamp search and verification all use this scan. It yields a batch
only if the batch lies within the range, passes its CRC, and has the expected base offset and leader
epoch, which the CRC does not cover.

Memory use is limited to one read buffer and one batch. A batch's length is checked against the
range before memory is allocated for it.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.fs.interface import File
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    MAX_BATCH_BYTES,
    BatchHeader,
    check_batch,
    peek_size,
)
from ringlog.storage.records.runs import iter_runs, run_at
from ringlog.storage.types import Buffer, LeaderEpoch, Offset

SCAN_READ_BYTES: Final = 1 << 20

EpochAt = Callable[[Offset], LeaderEpoch]
"""A function that returns the expected leader epoch of the batch at an offset."""


class BrokenChain(CorruptBatch):
    """A scan found an invalid batch at byte `position`, where it expected base offset `offset`."""

    def __init__(self, text: str, *, position: int, offset: Offset) -> None:
        super().__init__(text, position=position)
        self.offset = offset


class ScannedBatch(NamedTuple):
    """A validated batch or run. `data` is valid only until the scan advances."""

    header: BatchHeader
    position: int
    data: memoryview


def check_at(
    window: Buffer, at: int, *, position: int, offset: Offset, epoch_at: EpochAt
) -> BatchHeader:
    """Validate the batch at index `at` of `window`. `position` is its position in the file.

    Raises:
        BrokenChain: The batch is truncated or corrupt, or has the wrong base offset or leader
            epoch.
    """
    try:
        header = check_batch(window, at, max_bytes=MAX_BATCH_BYTES)
    except CorruptBatch as error:
        raise BrokenChain(str(error), position=position, offset=offset) from error
    if header.base_offset != offset:
        raise BrokenChain(
            f"the batch has base offset {header.base_offset}, expected {offset}",
            position=position,
            offset=offset,
        )
    if header.leader_epoch != epoch_at(offset):
        raise BrokenChain(
            f"the batch has leader epoch {header.leader_epoch}, but the Raft log says "
            f"{epoch_at(offset)}",
            position=position,
            offset=offset,
        )
    return header


def check_fits(size_bytes: int, left: int, *, position: int, offset: Offset) -> None:
    """Raise BrokenChain if a batch's declared size exceeds the `left` remaining bytes."""
    if size_bytes > left:
        raise BrokenChain(
            f"the batch declares {size_bytes} bytes, but only {left} are left",
            position=position,
            offset=offset,
        )


def scan_batches(
    file: File,
    *,
    begin: int,
    end: int,
    first_offset: Offset,
    epoch_at: EpochAt,
    read_bytes: int = SCAN_READ_BYTES,
    run_bytes: int = 0,
) -> Iterator[ScannedBatch]:
    """Yield the validated batches in bytes [`begin`, `end`). `begin` must be a batch boundary.

    With `run_bytes`, small batches may come as a `Run` of up to that size.

    Raises:
        BrokenChain: A batch is invalid, or the file ends before `end`.
        ReadFailed: A disk read failed.
    """
    offset, position = first_offset, begin
    window, window_begin = memoryview(b""), begin
    while position < end:
        at = position - window_begin
        size_bytes = peek_size(window, at)
        if size_bytes is None or at + size_bytes > len(window):
            if size_bytes is not None:
                check_fits(size_bytes, end - position, position=position, offset=offset)
            wanted = min(end - position, max(read_bytes, HEADER_SIZE, size_bytes or 0))
            window, window_begin, at = memoryview(file.pread(wanted, position)), position, 0
            size_bytes = peek_size(window, 0) or 0
            check_fits(size_bytes, end - position, position=position, offset=offset)
            if len(window) < size_bytes:
                window = memoryview(file.pread(size_bytes, position))
        header = check_at(window, at, position=position, offset=offset, epoch_at=epoch_at)
        if run_bytes and (run := run_at(window, at, checks=True, max_bytes=run_bytes)):
            # Epochs only rise, so the first and the last batch vouch for the others.
            if epoch_at(Offset(run.offsets[-2])) == run.leader_epoch:
                header = run
            else:
                run_bytes = 0  # find the batch with the wrong epoch
        yield ScannedBatch(header, position, window[at : at + header.size_bytes])
        position += header.size_bytes
        offset = header.next_offset


def split_runs(batches: Iterable[ScannedBatch], offset: int | None) -> Iterator[ScannedBatch]:
    """Pass on the results of a scan, so that no run has offsets on both sides of `offset`."""
    for batch in batches:
        if offset is not None and batch.header.base_offset < offset < batch.header.next_offset:
            for at, header in iter_runs(batch.data, split_at=offset):
                data = batch.data[at : at + header.size_bytes]
                yield ScannedBatch(header, batch.position + at, data)
        else:
            yield batch
