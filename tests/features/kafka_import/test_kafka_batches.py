"""What the import makes of the batches that Kafka returns."""

import pytest
from msgspec.structs import replace

from ringlog.archive.target import ImportRefused
from ringlog.services.kafka_import.batches import committed_chunk
from ringlog.storage.records.batch import (
    HEADER_SIZE,
    TRANSACTIONAL_FLAG,
    pack_header,
    read_header,
    with_append_time,
)
from ringlog.storage.records.codec import Record, decode_records, encode_records

KEY = ("t", 0)


def batch(*offsets, size=10, **options):
    rows = [
        Record(n, 1000 - n % 7, b"k" if n % 2 else None, b"v" * size or None, (("h", b"1"),))
        for n in offsets
    ]
    return encode_records(rows, **options)


def changed(data, **fields):
    return (
        pack_header(replace(read_header(data), **fields), data[HEADER_SIZE:]) + data[HEADER_SIZE:]
    )


def records(batches):
    return [record for one in batches for record in decode_records(one)]


def test_small_batches_are_merged_between_the_source_boundaries():
    stamped = with_append_time(batch(12), read_header(batch(12)), 5)
    aborted = changed(batch(15, producer_id=4), attributes=TRANSACTIONAL_FLAG)
    kept = [
        *(batch(0), batch(1, size=0), batch(2, size=300), batch(3, 4, size=99, compression="gzip")),
        *(batch(7), batch(8, 10), batch(11), stamped, batch(13), batch(14)),
        *(batch(16), batch(17, size=5000), changed(batch(18), base_timestamp=2**50)),
    ]
    data = b"".join([*kept[:10], aborted, *kept[10:], batch(19)[:-1]])
    chunk = committed_chunk(KEY, data, 0, [(15, 4)])
    assert records(one.data for one in chunk.batches) == records(kept)
    assert [one.begin for one in chunk.batches] == [0, 8, 11, 12, 13, 16, 17, 18]
    assert chunk.end == 19
    assert committed_chunk(KEY, data, 2, []).batches[0].begin == 2


def test_a_merged_batch_stays_small():
    source = [batch(n, size=3000, compression="zstd" if n > 50 else None) for n in range(100)]
    merged = [one.data for one in committed_chunk(KEY, b"".join(source), 0, []).batches]
    assert records(merged) == records(source)
    assert 10 < max(read_header(one).record_count for one in merged) < 30


@pytest.mark.parametrize("has_valid_crc", [False, True])
def test_merging_hides_no_damage(has_valid_crc):
    damaged = batch(2)[:-2] + b"\x7e1"
    data = batch(0) + batch(1) + (changed(damaged) if has_valid_crc else damaged) + batch(3)
    with pytest.raises(ImportRefused, match="offset 2 of t-0"):
        committed_chunk(KEY, data, 0, [])
