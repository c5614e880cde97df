"""Finds offsets and times in consecutive batches that have already passed their checks."""

from typing import Final

from ringlog.storage.errors import CorruptBatch, MissingCodec
from ringlog.storage.records.batch import HEADER_SIZE, MAX_RECORD_COUNT, BatchHeader, read_header
from ringlog.storage.records.gaps import clip_gap
from ringlog.storage.records.small_batches import SMALL_BYTES, join_run, leading_run
from ringlog.storage.records.validation import time_bounds
from ringlog.storage.types import NO_TIMESTAMP, Buffer

NEVER_MS: Final = 2**63 - 1
"""The oldest timestamp of batches that have no records."""


def batches_from(data: Buffer, offset: int, end: int, max_bytes: int) -> tuple[bytes, int]:
    """Return the batches from the one that has `offset` up to `end`, and the offset after them.

    The first batch is returned even if it is larger than `max_bytes`. If it is empty, it is cut
    to these offsets.
    """
    view = memoryview(data)
    begin, _ = pass_below(view, 0, offset)
    first = read_header(view, begin)
    second = begin + first.size_bytes
    stop, next_offset = pass_below(view[: begin + max_bytes], second, end)
    if not first.is_empty:
        return bytes(view[begin:stop]), max(next_offset, first.next_offset)
    gap_end = min(end, first.next_offset)
    return clip_gap(first, offset, gap_end) + view[second:stop], max(next_offset, gap_end)


def through(data: Buffer, end: int) -> memoryview:
    """Return the leading batches that have an offset below `end`."""
    view = memoryview(data)
    last, _ = pass_below(view, 0, end - 1)
    return view if last == len(view) else view[: last + read_header(view, last).size_bytes]


def pass_below(view: memoryview, position: int, end: int) -> tuple[int, int]:
    """Return the position and offset after the whole batches below `end`. Without any, it is 0."""
    offset = 0
    while len(view) - position >= HEADER_SIZE:
        header = read_header(view, position)
        if header.next_offset > end or position + header.size_bytes > len(view):
            break
        position += header.size_bytes
        offset = header.next_offset
        if header.size_bytes <= SMALL_BYTES:
            epoch = header.leader_epoch
            run = leading_run(view[position:], offset, epoch, end=end, checks_crc=False)
            position += run.size_bytes
            offset = run.next_offset
    return position, offset


def oldest_in(header: BatchHeader, batch: Buffer, from_offset: int) -> int:
    """Return the oldest timestamp of a batch's records from an offset on."""
    if header.is_control or header.is_empty:
        return NEVER_MS
    try:
        return time_bounds(memoryview(batch), header, from_offset)[0]
    except CorruptBatch, MissingCodec:
        return NO_TIMESTAMP  # it may hold any time, so a reader must get to it and see the error


def oldest_of_all(data: Buffer, from_offset: int = 0) -> int:
    """Do as `oldest_in` for consecutive batches."""
    view = memoryview(data)
    oldest_ms, position = NEVER_MS, 0
    while position < len(view):
        header = read_header(view, position)
        size_bytes = header.size_bytes
        batch: Buffer = view[position : position + size_bytes]
        if joined := join_run(view[position:], header, MAX_RECORD_COUNT):
            header, batch, size_bytes = joined
        if header.next_offset > from_offset:
            oldest_ms = min(oldest_ms, oldest_in(header, batch, from_offset))
        position += size_bytes
    return oldest_ms
