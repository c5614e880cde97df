"""Zigzag varints, as a record's timestamp delta and offset delta: known encodings and bad input."""

import pytest
from msgspec.structs import replace

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import Record, encode_batch
from ringlog.storage.records.decoder import read_records
from ringlog.storage.records.encoder import record_parts, varint_size

HEADER = replace(read_header(encode_batch([None])), base_timestamp=0)


def record_with(time="00", offset="00"):
    fields = bytes.fromhex(f"00 {time} {offset} 01 01 00")
    return bytes([2 * len(fields)]) + fields


def decoded(data):
    (record,) = read_records(data, Record, HEADER, 0, 0)
    return record


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (0, "00"),
        (-1, "01"),
        (1, "02"),
        (63, "7e"),
        (-64, "7f"),
        (64, "8001"),
        (300, "d804"),
        (8191, "fe7f"),
        (8192, "808001"),
        (2**31 - 1, "feffffff0f"),
        (-(2**31), "ffffffff0f"),
        (2**63 - 1, "feffffffffffffffff01"),
        (-(2**63), "ffffffffffffffffff01"),
    ],
)
def test_known_encodings(value, encoded):
    assert b"".join(record_parts([None], None, [value], None)) == record_with(time=encoded)
    assert decoded(record_with(time=encoded)).timestamp == value
    assert varint_size(value) == len(encoded) // 2


@pytest.mark.parametrize(("field", "size"), [("offset", 5), ("time", 10)])
def test_unterminated_varint_is_rejected_at_the_length_limit(field, size):
    with pytest.raises(CorruptBatch, match=f"longer than {size} bytes"):
        decoded(record_with(**{field: "80" * 40}))


@pytest.mark.parametrize("fields", [{"offset": "ffffffff10"}, {"time": "ffffffffffffffffff02"}])
def test_value_exceeding_the_bit_width_is_rejected(fields):
    with pytest.raises(CorruptBatch, match="wider"):
        decoded(record_with(**fields))


def test_varint_that_passes_the_end_of_its_record_is_rejected():
    with pytest.raises(CorruptBatch):
        decoded(bytes.fromhex("06 00 80 80"))
