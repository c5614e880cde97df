"""Tests of the Python decoder at the edges of the format."""

from collections.abc import Sequence

import msgspec
import pytest

from ringlog.storage.errors import CorruptBatch, TooLarge
from ringlog.storage.records.batch import HEADER_SIZE, read_header
from ringlog.storage.records.codec import Record, encode_batch
from ringlog.storage.records.decoder import read_records
from ringlog.storage.records.encoder import Header

NOW_MS = 1_700_000_000_000


def read(batch: bytes, from_offset: int = 0, max_headers: int = 10, **fields: int) -> list[Record]:
    header = msgspec.structs.replace(read_header(batch), **fields)
    return read_records(batch[HEADER_SIZE:], Record, header, from_offset, max_headers)


SIZES = [0, 1, 57, 58, 59, 63, 64, 65, 127, 128, 2030]
COUNTS = [1, 63, 64, 65, 200]


def values_of(size: int, count: int) -> list[bytes | None]:
    return [bytes([number % 251]) * size for number in range(count)]


def as_read(values: Sequence[bytes | None]) -> list[Record]:
    return [
        Record(100 + number, NOW_MS, None, value)  # type: ignore[arg-type]  # an offset
        for number, value in enumerate(values)
    ]


@pytest.mark.parametrize("size", [*SIZES, 2047, 2048, 8185, 8192])
@pytest.mark.parametrize("count", COUNTS)
def test_plain_records_are_decoded(size: int, count: int) -> None:
    values = values_of(size, count)
    batch = encode_batch(values, timestamps=NOW_MS, base_offset=100)
    assert read(batch) == as_read(values)
    assert read(batch, from_offset=100 + count // 2) == as_read(values)[count // 2 :]


@pytest.mark.parametrize("odd_one", [None, b"x" * 20_000])
@pytest.mark.parametrize("place", [0, 1, 70, 8195])
def test_batch_with_one_non_plain_value_is_decoded(odd_one: bytes | None, place: int) -> None:
    values: list[bytes | None] = [b"v"] * 8200
    values[place] = odd_one
    assert read(encode_batch(values, timestamps=NOW_MS, base_offset=100)) == as_read(values)


def test_timestamps_before_and_after_the_base_round_trip() -> None:
    times = [NOW_MS, NOW_MS + 63, NOW_MS - 64, NOW_MS + 64, NOW_MS - 65, NOW_MS]
    batch = encode_batch([b"v"] * 6, timestamps=times)
    assert [record.timestamp for record in read(batch)] == times


def test_timestamp_beyond_64_bits_is_rejected() -> None:
    batch = encode_batch([b"v", b"w"], timestamps=[1, 3])
    newest = 2**63 - 1
    assert read(batch, base_timestamp=newest - 2)[1].timestamp == newest
    with pytest.raises(CorruptBatch, match="64 bits"):
        read(batch, base_timestamp=newest - 1)


def test_repeated_headers_are_decoded_once() -> None:
    same: list[Header] = [("a", b"1"), ("b", None)]
    headers: list[list[Header]] = [same, same, same, [], [("a", b"2")], same]
    batch = encode_batch([b"v"] * 6, headers=headers)
    records = read(batch, max_headers=5)
    assert [list(record.headers) for record in records] == headers
    assert records[0].headers is records[2].headers
    with pytest.raises(TooLarge):
        read(batch, max_headers=4)


def test_header_limit_applies_to_the_whole_batch() -> None:
    batch = encode_batch([b"v"] * 40, headers=[[("a", bytes([number]))] for number in range(40)])
    assert len(read(batch, max_headers=40)) == 40
    with pytest.raises(TooLarge):
        read(batch, max_headers=39)


def test_negative_key_length_is_rejected() -> None:
    batch = encode_batch([b"v"], keys=[b"kk"], timestamps=NOW_MS)
    with pytest.raises(CorruptBatch):
        read(batch.replace(b"\x04kk", b"\x05kk"))
