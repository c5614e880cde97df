"""Searches by time in a history, with the results that the log would give for the same offsets.

Spans and extents have their lowest and highest timestamps, so a search reads few batches. The
functions block, and raise as `archive.history_reader` describes.
"""

from collections.abc import Callable, Iterator, Sequence

from ringlog.archive.formats import Share, Span
from ringlog.archive.history_reader import PartitionHistory
from ringlog.archive.packs import Extent
from ringlog.storage.errors import TooLarge
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.storage.records.ranges import oldest_of_all

Found = tuple[int, int]
"""A record's offset and timestamp."""


def first_from(history: PartitionHistory, offsets: range, time_ms: int) -> Found | None:
    """Return the first record whose timestamp is at least `time_ms`."""
    for in_span in _spans(history, offsets, lambda share: share.last_ms >= time_ms):
        for extent, in_extent in _extents(history, in_span):
            if extent.last_ms < time_ms:
                continue
            if found := next(_records_from(history, in_extent, time_ms), None):
                return found
    return None


def largest_from(history: PartitionHistory, offsets: range, time_ms: int) -> Found | None:
    """Return the first record with the largest timestamp, if that is at least `time_ms`."""
    largest_ms = time_ms - 1

    def may_be_larger(share: Share) -> bool:
        return share.last_ms > largest_ms

    # The latest times come first, so that most of the others need no reading.
    for in_span in _spans(history, offsets, may_be_larger, lambda share: -share.last_ms):
        extents = sorted(_extents(history, in_span), key=lambda one: -one[0].last_ms)
        for extent, in_extent in extents:
            if extent.last_ms > largest_ms:
                records = _records_from(history, in_extent, largest_ms + 1)
                largest_ms = max((found_ms for _, found_ms in records), default=largest_ms)
    return first_from(history, offsets, largest_ms) if largest_ms >= time_ms else None


def end_of_late(history: PartitionHistory, offsets: range, before_ms: int) -> int:
    """Return an offset shortly after the last record that is older than `before_ms`, or -1."""
    spans = _spans(history, offsets, lambda one: one.first_ms < before_ms, lambda one: -one.begin)
    for in_span in spans:
        for extent, in_extent in reversed(list(_extents(history, in_span))):
            if extent.first_ms >= before_ms:
                continue
            # Its old records may all lie outside the offsets.
            runs = _batches(history, in_extent)
            if any(oldest_of_all(data, in_extent.start) < before_ms for data in runs):
                return in_extent.stop
    return -1


def _spans(
    history: PartitionHistory,
    offsets: range,
    is_wanted: Callable[[Share], bool],
    order: Callable[[Share], int] = lambda share: share.begin,
) -> Iterator[range]:
    """Yield the offsets of each wanted span. A page is read only if its totals are wanted."""

    def visit(spans: Sequence[Span], within: range) -> Iterator[range]:
        found = []
        begin = within.start
        for span in spans:
            end = min(within.stop, span.ends[history.number])
            if begin < end:
                found.append((span.shares[history.number], span, range(begin, end)))
                begin = end
        for share, span, in_span in sorted(found, key=lambda one: order(one[0])):
            if is_wanted(share):
                yield from visit(history.children(span), in_span) if span.page else [in_span]

    history.require(offsets.start, offsets.stop)
    return visit(history.spans, offsets)


def _extents(history: PartitionHistory, offsets: range) -> Iterator[tuple[Extent, range]]:
    offset = offsets.start
    while offset < offsets.stop:
        extent = history.extent_at(offset)
        yield extent, range(offset, min(extent.end, offsets.stop))
        offset = extent.end


def _batches(history: PartitionHistory, offsets: range) -> Iterator[bytes]:
    offset = offsets.start
    while offset < offsets.stop:
        data, offset = history.read(offset, offsets.stop)
        yield data


def _records_from(history: PartitionHistory, offsets: range, time_ms: int) -> Iterator[Found]:
    for data in _batches(history, offsets):
        for position, header in iter_batches(data):
            if header.is_empty or header.max_timestamp < time_ms:
                continue
            try:
                records = decode_records(data, position, header)
            except TooLarge:  # as in the log, no matching record may be skipped
                yield max(header.base_offset, offsets.start), header.max_timestamp
                continue
            for record in records:
                if record.offset in offsets and record.timestamp >= time_ms:
                    yield record.offset, record.timestamp
