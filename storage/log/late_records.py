"""Finding late records: those that follow an offset, but are older than a given time.

A reader of a time range may stop only where no late record follows. The time index and the batch
headers hold only the largest timestamps, so this search has to read the records. Each segment
remembers the oldest timestamp of every `SPAN_BYTES` that were read, and later searches pass over
those spans without reading them.

Only committed offsets are searched. They can lose records but gain none, so a remembered timestamp
stays a lower bound. A truncation replaces the `Segment`, and its spans with it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.log.producer_replay import damaged_log
from ringlog.storage.log.time_lookup import TimeSearch
from ringlog.storage.records.batch import HEADER_SIZE, BatchHeader, iter_batches, read_header
from ringlog.storage.records.ranges import NEVER_MS, oldest_of_all
from ringlog.storage.segments.scan import BrokenChain, scan_batches
from ringlog.storage.segments.segment import Segment, TimeSpan
from ringlog.storage.types import Buffer, Offset

SPAN_BYTES = 1 << 20
SAMPLES = 32
_READ_BYTES = 128 << 10
_RUNS_PER_SPAN = 8
_STEP_BYTES = 512
"""What visiting a batch, a run or a remembered span costs the budget, besides the bytes read."""


class LateRecords(NamedTuple):
    """The result of one search."""

    end: int
    """An offset shortly after the last late record that was found, or -1 if there is none."""
    searched_to: int
    """The offset at which a further search must continue."""
    seems_unordered: bool
    """Whether a sample of the batches that were not searched is out of order."""


class LateSearch:
    """One search with a limited budget. It blocks on the disk, so run it on a worker."""

    def __init__(self, log: TimeSearch, from_offset: int, before_ms: int, max_bytes: int) -> None:
        self._log = log
        self._before_ms = before_ms
        self._left_bytes = max_bytes
        self._offset = max(from_offset, log.begin)
        self._late_end = -1

    def run(self) -> LateRecords:
        """Search until the log or the budget ends. Raises as `TimeSearch.search`."""
        log = self._log
        first_offset = self._offset
        tail = list(self._journaled_batches())
        files_end = min(log.end, tail[0][0].base_offset) if tail else log.end
        for segment in log.segments:
            end = min(segment.next_offset, files_end)
            if self._offset < end and self._left_bytes > 0:
                self._search_segment(segment, end)
        while files_end <= self._offset < log.end and self._left_bytes > 0:
            self._read_span(tail, log.end)
        samples = list(self._sample(first_offset)) if self._offset < log.end else []
        return LateRecords(self._late_end, self._offset, samples != sorted(samples))

    def _search_segment(self, segment: Segment, end: int) -> None:
        was_loaded = segment.index_if_loaded() is not None
        self._offset = max(self._offset, segment.base_offset)
        try:
            while self._offset < end and self._left_bytes > 0:
                self._pass_span(segment, end)
        except BrokenChain as error:
            raise damaged_log(self._log.place, segment, error) from error
        finally:
            if not was_loaded:  # a search may visit many segments
                segment.replace_index(None)

    def _pass_span(self, segment: Segment, end: int) -> None:
        """Move over the next span, and read it unless what is remembered of it is enough."""
        spans = segment.time_spans
        place = bisect_right(spans, self._offset, key=attrgetter("begin"))
        known = spans[place - 1] if place and self._offset < spans[place - 1].end else None
        if known is None:
            span, is_full = self._read_span(self._stored_batches(segment), end)
            if is_full or (segment.is_sealed and span.end == segment.next_offset):
                # Searches from different offsets leave overlapping spans, so limit their number.
                # Two workers may overwrite each other's span, which is then only read again.
                if len(spans) > 2 * segment.size_bytes // SPAN_BYTES + SAMPLES:
                    spans = ()
                segment.time_spans = (*spans[:place], span, *spans[place:])
        elif known.oldest_ms < self._before_ms and known.begin < self._offset:
            # Its old records may all come before the offset.
            self._read_span(self._stored_batches(segment), min(end, known.end))
        else:
            self._left_bytes -= _STEP_BYTES
            self._advance(min(end, known.end), known.oldest_ms)

    def _read_span(
        self, batches: Iterable[tuple[BatchHeader, Buffer]], end: int
    ) -> tuple[TimeSpan, bool]:
        """Read on towards `end`. Return the span that was read, and whether it has full size."""
        begin = self._offset
        oldest_ms = NEVER_MS
        size_bytes = 0
        for header, batch in batches:
            if header.next_offset <= self._offset:
                continue
            # A run may reach past `end`. That can only lower the time, which stays a lower bound.
            batch_ms = oldest_of_all(batch, self._offset)
            oldest_ms = min(oldest_ms, batch_ms)
            self._advance(min(end, header.next_offset), batch_ms)
            size_bytes += header.size_bytes
            self._left_bytes -= header.size_bytes + _STEP_BYTES
            if self._offset == end or size_bytes >= SPAN_BYTES or self._left_bytes <= 0:
                break
        else:
            self._left_bytes = 0  # the rest is not written yet, so nothing can be said about it
        return TimeSpan(begin, self._offset, oldest_ms), size_bytes >= SPAN_BYTES

    def _advance(self, offset: int, oldest_ms: int) -> None:
        self._offset = offset
        if oldest_ms < self._before_ms:
            self._late_end = offset

    def _stored_batches(self, segment: Segment) -> Iterator[tuple[BatchHeader, Buffer]]:
        log = self._log
        segment.check(log.place, log.epoch_at)
        offset, position = segment.index(log.place, log.epoch_at).at_offset(Offset(self._offset))
        for header, _, batch in scan_batches(
            segment.file(log.place),
            begin=position,
            end=self._written_bytes(segment),
            first_offset=offset,
            epoch_at=log.epoch_at,
            read_bytes=_READ_BYTES,
            run_bytes=SPAN_BYTES // _RUNS_PER_SPAN,
        ):
            yield header, batch

    def _journaled_batches(self) -> Iterator[tuple[BatchHeader, Buffer]]:
        for chunk in self._log.tail:
            for at, header in iter_batches(chunk):
                yield header, memoryview(chunk)[at : at + header.size_bytes]

    def _written_bytes(self, segment: Segment) -> int:
        if segment.base_offset < self._log.last_base:
            return segment.size_bytes
        return self._log.last_limit_bytes if segment.base_offset == self._log.last_base else 0

    def _sample(self, begin: int) -> Iterator[int]:
        """Yield the times of evenly spaced batches. They are not verified, and only a hint."""
        log = self._log
        for offset in range(begin, log.end, (log.end - begin) // SAMPLES + 1):
            place = bisect_right(log.segments, offset, key=attrgetter("base_offset"))
            segment = log.segments[max(0, place - 1)]
            index = segment.index_if_loaded()
            position = 0 if index is None else index.at_offset(Offset(offset))[1]
            if position >= self._written_bytes(segment):
                continue
            try:
                header = read_header(segment.file(log.place).pread(HEADER_SIZE, position))
            except CorruptBatch:
                continue
            if header.next_offset > begin and not (header.is_control or header.is_empty):
                yield header.max_timestamp
