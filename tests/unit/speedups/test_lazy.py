"""Records that are decoded on access equal those that are decoded at once."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog import speedups
from ringlog.client import Record
from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import decode_as, encode_batch
from ringlog.storage.records.lazy import MIN_RECORDS, LazyRecords, decode_lazily

COUNT = MIN_RECORDS + 5
places = st.integers(-COUNT - 2, COUNT + 2)
postponed = partial(decode_lazily, always=not speedups.COMPILED)


def large_batch(**options):
    return encode_batch(
        [b"value" * number for number in range(COUNT)],
        keys=[b"%d" % number for number in range(COUNT)],
        headers=[[("name", b"%d" % (number // 3))] for number in range(COUNT)],
        timestamps=range(COUNT),
        base_offset=1000,
        **options,
    )


def decode(function, batch, from_offset=1000):
    buffer, header = b"before" + batch + b"after", read_header(batch)
    return function(Record, buffer, 6, header, from_offset=from_offset, leading=("t", 2))


@given(st.integers(998, 1002 + COUNT), places, places)
def test_any_part_equals_that_of_the_decoded_list(from_offset, start, end):
    batch = large_batch()
    lazy, expected = (decode(one, batch, from_offset) for one in (postponed, decode_as))
    assert isinstance(lazy, LazyRecords)
    assert (len(lazy), list(lazy)) == (len(expected), expected)
    assert lazy[start:end] == expected[start:end]
    if -len(expected) <= start < len(expected):
        assert lazy[start] == expected[start]
    else:
        with pytest.raises(IndexError):
            lazy[start]


def test_damage_in_the_last_record_is_reported_before_any_access():
    front, _, back = large_batch().rpartition(b"name")
    with pytest.raises(CorruptBatch, match="not UTF-8"):
        decode(decode_lazily, front + b"nam\xff" + back)


def test_a_huge_compressed_batch_is_decoded_at_once():
    batch = encode_batch([bytes(70_000)] * MIN_RECORDS, timestamps=5, compression="lz4")
    assert decode(decode_lazily, batch) == decode(decode_as, batch)


def test_a_compressed_batch_is_postponed_too():
    lazy = decode(postponed, large_batch(compression="gzip"))
    assert isinstance(lazy, LazyRecords)
    assert lazy[:] == decode(decode_as, large_batch())
