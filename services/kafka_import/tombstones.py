"""Finds the keys of a compacted copy whose tombstones the source removed during a pause.

Kafka does not say which tombstones it has removed. So the keys of both sides are compared, but only
if the copy's last record is old enough for that, and if later offsets of the source have no record.
"""

import time
from collections.abc import Iterator

from ringlog.archive.target import ImportRefused, Key, Target
from ringlog.services.kafka_import.source import FETCH_BYTES, LATEST, KafkaSource
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import Record, decode_records

STALL_S = 120
SOURCE_READS = 3
"""A key's record may be compacted away just ahead of a read. The next read meets its successor."""


def check_tombstones(
    source: KafkaSource, target: Target, key: Key, offsets: range, tombstone_ms: int
) -> None:
    """Raise ImportRefused if the copy has a key that the source has deleted without a trace.

    `offsets` are those of the source's partition, and `tombstone_ms` is its `delete.retention.ms`.
    """
    copied = target.ends[key]
    if not offsets.start < copied < offsets.stop:
        return
    last = next(_copied_records(target, key, max(offsets.start, copied - 2)), None)
    if last is not None and 0 <= time.time() * 1000 - last.timestamp < tombstone_ms:
        return
    if sum(1 for _ in _source_records(source, key, copied, offsets.stop)) >= offsets.stop - copied:
        return
    live = set[int]()  # hashes, since a partition can have millions of long keys
    for record in _copied_records(target, key, offsets.start):
        (live.discard if record.value is None else live.add)(hash(record.key))
    start = offsets.start
    for _ in range(SOURCE_READS):
        end = source.offsets([key], LATEST).get(key, start)
        live.difference_update(hash(one.key) for one in _source_records(source, key, start, end))
        start = end
    if live and source.has(key):
        raise ImportRefused(
            f"the copy of {key[0]}-{key[1]} still has {len(live)} of the keys that the source has "
            "deleted, because their tombstones expired while the import was paused",
            hint="delete the topic on the target, and run the import again",
        )


def _copied_records(target: Target, key: Key, offset: int) -> Iterator[Record]:
    while offset < target.ends[key] and (data := target.read(key, offset, FETCH_BYTES)):
        for position, header in iter_batches(data):
            if not header.is_empty:
                yield from decode_records(data, position, from_offset=offset)
            offset = header.next_offset


def _source_records(source: KafkaSource, key: Key, offset: int, end: int) -> Iterator[Record]:
    moved_s = time.monotonic()
    while offset < end and source.has(key):
        chunk = source.fetch({key: offset}, FETCH_BYTES).get(key)
        if chunk is None or chunk.end <= offset:
            if chunk is None or time.monotonic() > moved_s + STALL_S:
                raise ImportRefused(
                    f"the source does not send {key[0]}-{key[1]} at offset {offset}",
                    hint="run the import again",
                )
            time.sleep(0.1)
            continue
        for batch in chunk.batches:
            for position, _ in iter_batches(batch.data):
                records = decode_records(batch.data, position, from_offset=offset)
                yield from (one for one in records if one.offset < end)
        offset, moved_s = chunk.end, time.monotonic()
