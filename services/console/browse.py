"""Read one page of a topic's records, without a group and with bounded time and memory.

The partitions are read lazily in growing chunks and merged by timestamp. A page ends with a cursor,
which holds the offset at which each partition continues.
"""

import heapq
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ringlog.client import Consumer, DeadlineExceeded, Record, TopicPartition
from ringlog.client.fetch.prefetch import stored_bytes
from ringlog.client.network.quota import is_held_by_quota
from ringlog.client.topic_info import PartitionInfo
from ringlog.services.console.payloads import Payload, contains, is_key, one_line, payload

PAGE_RECORDS = 25
PREVIEW_LENGTH = 2048
SEARCH_S = 3.0
"""A page with a filter stops after this time, and can be continued from its cursor."""
_MAX_CHUNK_RECORDS = 4096
_MAX_CHUNK_BYTES = 4 << 20
_MAX_MERGED_BYTES = 256 << 20
"""The chunks of all partitions together."""
_READ_TIMEOUT_S = 15


class Preview(NamedTuple):
    """The beginning of a record, small enough to list."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: str | None
    line: str
    value: Payload
    size_bytes: int
    headers: list[tuple[str, str]]


class RecordPage(NamedTuple):
    """The records of one page. `cursor` is None if there are no more."""

    records: list[Preview]
    examined: int
    cursor: dict[int, int] | None


class Filter(NamedTuple):
    """Which records are selected. Pages, searches and downloads share this test."""

    key: str = ""
    text: str = ""
    """Case-folded."""
    since_ms: int | None = None

    def accepts(self, stored: Record, shown: Record) -> bool:
        """Test a record, given as it is stored and as it is decoded for display."""
        return (
            (not self.key or any(is_key(one, self.key) for one in {stored.key, shown.key}))
            and (self.since_ms is None or stored.timestamp >= self.since_ms)
            and (
                not self.text or contains(shown.key, self.text) or contains(shown.value, self.text)
            )
        )


def preview(record: Record) -> Preview:
    """Shorten a record for display in a list."""
    return Preview(
        record.topic,
        record.partition,
        record.offset,
        record.timestamp,
        None if record.key is None else one_line(record.key),
        one_line(record.value),
        payload(record.value, length=PREVIEW_LENGTH),
        len(record.value or b""),
        [(one_line(name.encode()), one_line(value)) for name, value in record.headers[:20]],
    )


def read_page(
    consumer: Consumer,
    topic: str,
    partitions: Sequence[PartitionInfo],
    cursor: Mapping[int, int],
    *,
    wanted: Filter,
    backwards: bool,
    readable: Callable[[Record], Record],
) -> RecordPage:
    """Read the records after `cursor`, or before it if `backwards`, that `wanted` accepts."""
    positions = dict(cursor)
    found: list[Preview] = []
    examined, until_s = 0, time.monotonic() + SEARCH_S
    is_search = bool(wanted.key)
    records = merged(consumer, topic, partitions, cursor, is_search=is_search, backwards=backwards)
    for record in records:
        is_late = wanted != Filter() and examined and time.monotonic() > until_s
        if len(found) == PAGE_RECORDS or is_late:
            return RecordPage(found, examined, positions)
        examined += 1
        positions[record.partition] = record.offset + (not backwards)
        shown = readable(record)
        if wanted.accepts(record, shown):
            found.append(preview(shown))
    return RecordPage(found, examined, None)


def merged(
    consumer: Consumer,
    topic: str,
    partitions: Sequence[PartitionInfo],
    cursor: Mapping[int, int],
    *,
    is_search: bool,
    backwards: bool = True,
) -> Iterator[Record]:
    """Return the records before or after `cursor`, ordered by their timestamps."""
    first_chunk = _MAX_CHUNK_RECORDS if is_search else PAGE_RECORDS * 2
    first_chunk = first_chunk // max(1, len(partitions)) + 1
    most_bytes = min(_MAX_CHUNK_BYTES, _MAX_MERGED_BYTES // max(1, len(partitions)))
    streams = [
        _scan(
            consumer,
            topic,
            row,
            cursor[row.partition],
            first_chunk,
            backwards=backwards,
            most_bytes=most_bytes,
        )
        for row in partitions
    ]
    return iter(heapq.merge(*streams, key=lambda one: one.timestamp, reverse=backwards))


def read_range(
    consumer: Consumer, where: TopicPartition, start: int, end: int, most: int = 1
) -> list[Record]:
    """Return the first `most` records of one partition with start <= offset < end.

    There are fewer if their decoded size, without the largest, exceeds `_MAX_CHUNK_BYTES`.
    """
    consumer.assign([where])
    consumer.seek(where, start)
    records: list[Record] = []
    until_s = time.monotonic() + _READ_TIMEOUT_S
    while len(records) < most and start <= (position := consumer.position(where)) < end:
        if is_held_by_quota(consumer.health()):
            until_s = time.monotonic() + _READ_TIMEOUT_S
        if time.monotonic() > until_s:
            why = consumer.health().why or "no records arrived"
            raise DeadlineExceeded(f"cannot read {where}: {why}", hint="try again")
        # The polls double in size, since only the records so far tell how large they decode.
        wanted = min(end - position, most - len(records), len(records) + 1)
        records += consumer.poll(0.2, wanted)
        if _is_full(records):
            break
    return [record for record in records if record.offset < end]


def _is_full(records: list[Record]) -> bool:
    """The largest record does not count, so that it alone makes no chunk be read again."""
    sizes = [stored_bytes(record) for record in records]
    return sum(sizes) - max(sizes, default=0) > _MAX_CHUNK_BYTES


def _scan(
    consumer: Consumer,
    topic: str,
    row: PartitionInfo,
    at: int,
    chunk: int,
    *,
    backwards: bool,
    most_bytes: int = _MAX_CHUNK_BYTES,
) -> Iterator[Record]:
    """Yield a partition's records from offset `at`, as far as the bounds in `row`."""
    first, last = row.log_start, row.high_watermark
    at = min(max(at, first), last)
    record_bytes = 1 + max(row.size_bytes, row.remote_bytes) // max(1, last - first)
    where, stride = TopicPartition(topic, row.partition), 1
    while at != (first if backwards else last):
        chunk = max(1, min(chunk, _MAX_CHUNK_RECORDS, most_bytes // record_bytes))
        if backwards:
            # In a compacted log, `stride` estimates the number of offsets for each record.
            start = max(first, at - chunk * stride)
            records = read_range(consumer, where, start, at, chunk + 1)
            if _is_full(records):
                chunk = len(records) // 2
                stride = 1
                continue
            if len(records) > chunk:
                stride = max(1, stride // 4)
                continue
            yield from reversed(records)
            at, stride = start, stride * 4 if len(records) < chunk / 4 else stride
        else:
            records = read_range(consumer, where, at, last, chunk)
            yield from records
            at = records[-1].offset + 1 if len(records) == chunk or _is_full(records) else last
        if records:  # the next records are most likely to resemble these
            record_bytes = 1 + sum(map(stored_bytes, records)) // len(records)
        chunk *= 4
