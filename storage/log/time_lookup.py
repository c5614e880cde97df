"""Finding the first record whose timestamp is at or after a given time.

Producers set the timestamps, so they need not increase. As with Kafka's ListOffsets (KIP-33), the
result is the matching record with the lowest offset. The search narrows down by segment, time index
entry and batch header, and decodes only one batch at a time.

If a header's max timestamp matches but none of its records does, the search continues with the next
batch. If a batch cannot be decompressed, its first offset is returned, so a consumer may see
earlier records but never misses a matching one.
"""

from collections.abc import Iterator
from contextlib import suppress

import msgspec

from ringlog.storage.errors import TooLarge
from ringlog.storage.log.producer_replay import damaged_log
from ringlog.storage.records.batch import BatchHeader, iter_batches
from ringlog.storage.records.codec import decode_records
from ringlog.storage.segments.scan import BrokenChain, EpochAt, scan_batches
from ringlog.storage.segments.segment import PartitionFiles, Segment
from ringlog.storage.types import NO_TIMESTAMP, Buffer, Offset


class TimeSearch(msgspec.Struct, frozen=True):
    """The log state for a timestamp search, captured on the reactor for use on any thread."""

    place: PartitionFiles
    segments: tuple[Segment, ...]
    begin: Offset
    """First offset to search, which is the log start."""
    end: Offset
    """Exclusive end of the offsets to search."""
    last_base: Offset
    """Base offset of the last segment that has been written to."""
    last_limit_bytes: int
    """Number of bytes written to that segment."""
    epoch_at: EpochAt
    tail: tuple[bytes, ...] = ()
    """The journaled batches that follow those bytes."""

    def search(self, timestamp_ms: int) -> tuple[Offset, int] | None:
        """Return (offset, timestamp) of the first record at or after `timestamp_ms`, or None.

        Raises:
            DamagedLog: A searched batch or segment is damaged.
            ReadFailed: A disk read failed.
        """
        for segment in self.segments:
            if segment.base_offset >= self.end:
                break
            if segment.next_offset > self.begin and segment.max_timestamp >= timestamp_ms:
                found = self._search_segment(segment, timestamp_ms)
                if found is not None:
                    return found
        return self._search_tail(timestamp_ms)

    def _search_tail(self, timestamp_ms: int) -> tuple[Offset, int] | None:
        for chunk in self.tail:
            for at, header in iter_batches(chunk):
                if header.base_offset >= self.end:
                    return None
                if header.max_timestamp >= timestamp_ms and header.next_offset > self.begin:
                    batch = chunk[at : at + header.size_bytes]
                    if (found := self._search_batch(header, batch, timestamp_ms)) is not None:
                        return found
        return None

    def search_largest(self) -> tuple[Offset, int] | None:
        """Return the first record with the largest timestamp, or None. Raises as `search`."""
        high = max((segment.max_timestamp for segment in self.segments), default=-1)
        if (best := self.search(max(high, 0))) is not None:
            return best
        # That record is deleted or not yet committed, so bisect the timestamps below it.
        best = self.search(0)
        while best is not None and best[1] + 1 < high:
            middle = (best[1] + high) // 2
            found = msgspec.structs.replace(self, begin=best[0]).search(middle)
            best, high = (best, middle) if found is None else (found, high)
        return best

    def newest_before_begin(self) -> int:
        """Return the newest timestamp that the segments still have below `begin`, or -1.

        Raises as `search`.
        """
        newest_ms = NO_TIMESTAMP
        for segment in self.segments:
            if segment.base_offset >= self.begin:
                break
            if segment.next_offset <= self.begin:
                newest_ms = max(newest_ms, segment.max_timestamp)
                continue
            try:
                newest_ms = max(newest_ms, self._newest_in_front(segment))
            except BrokenChain as error:
                raise damaged_log(self.place, segment, error) from error
        return newest_ms

    def _newest_in_front(self, segment: Segment) -> int:
        """Return the newest timestamp below `begin` in the segment that contains `begin`."""
        segment.check(self.place, self.epoch_at)
        index = segment.index(self.place, self.epoch_at)
        offset, position, newest_ms = index.before_offset(self.begin)
        for header, data in self._batches_from(segment, offset, position):
            if header.base_offset >= self.begin:
                break
            if header.is_control or header.max_timestamp <= newest_ms:
                continue
            times = [header.max_timestamp]
            if self.begin < header.next_offset:
                with suppress(TooLarge):  # the batch's newest time is then the safe answer
                    records = decode_records(data, 0, header)
                    times = [one.timestamp for one in records if one.offset < self.begin]
            newest_ms = max([newest_ms, *times])
        return newest_ms

    def _batches_from(
        self, segment: Segment, offset: Offset, position: int
    ) -> Iterator[tuple[BatchHeader, Buffer]]:
        """Yield a segment's batches from an index entry on, and then the journaled batches."""
        is_last = segment.base_offset == self.last_base
        end = self.last_limit_bytes if is_last else segment.size_bytes
        if segment.base_offset <= self.last_base and position < end:
            file = segment.file(self.place)
            for header, _, data in scan_batches(
                file, begin=position, end=end, first_offset=offset, epoch_at=self.epoch_at
            ):
                yield header, data
        for chunk in self.tail:
            for at, header in iter_batches(chunk):
                yield header, chunk[at : at + header.size_bytes]

    def _search_segment(self, segment: Segment, timestamp_ms: int) -> tuple[Offset, int] | None:
        segment.check(self.place, self.epoch_at)
        was_loaded = segment.index_if_loaded() is not None
        try:
            index = segment.index(self.place, self.epoch_at)
        except BrokenChain:
            # Damage prevents building an index, but the match may come before the damage.
            return self._search_whole(segment, timestamp_ms)
        if not was_loaded:
            # A search may visit many segments, so do not keep their indexes in memory.
            segment.replace_index(None)
        begin = max(index.at_timestamp(timestamp_ms), index.at_offset(self.begin))
        try:
            return self._search_from(segment, begin, timestamp_ms)
        except BrokenChain as error:
            if begin[1] and segment.is_sealed:
                # The index may be wrong, so scan the segment from its start.
                return self._search_whole(segment, timestamp_ms)
            raise damaged_log(self.place, segment, error) from error

    def _search_whole(self, segment: Segment, timestamp_ms: int) -> tuple[Offset, int] | None:
        try:
            return self._search_from(segment, (segment.base_offset, 0), timestamp_ms)
        except BrokenChain as error:
            raise damaged_log(self.place, segment, error) from error

    def _search_from(
        self, segment: Segment, begin: tuple[Offset, int], timestamp_ms: int
    ) -> tuple[Offset, int] | None:
        is_last = segment.base_offset == self.last_base
        batches = scan_batches(
            segment.file(self.place),
            begin=begin[1],
            end=self.last_limit_bytes if is_last else segment.size_bytes,
            first_offset=begin[0],
            epoch_at=self.epoch_at,
        )
        for header, _position, data in batches:
            if header.base_offset >= self.end:
                return None
            if header.max_timestamp >= timestamp_ms and header.next_offset > self.begin:
                found = self._search_batch(header, data, timestamp_ms)
                if found is not None:
                    return found
        return None

    def _search_batch(
        self, header: BatchHeader, data: Buffer, timestamp_ms: int
    ) -> tuple[Offset, int] | None:
        try:
            records = decode_records(data, 0, header)
        except TooLarge:
            # The batch is valid but too large to decompress. Return its first readable offset, so
            # that no matching record is skipped.
            return max(header.base_offset, self.begin), header.max_timestamp
        for record in records:
            if self.begin <= record.offset < self.end and record.timestamp >= timestamp_ms:
                return record.offset, record.timestamp
        return None
