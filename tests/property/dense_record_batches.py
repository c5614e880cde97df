"""Fuzz target: valid batches that need the most memory per byte to decode.

The batches have as many empty records or empty headers as the default limits allow, with and
without compression. Inputs 1 and 2 are rejected. Inputs from 3 on take a second or two each. See
`child_process` for the interface.
"""

import random

import lz4.frame
import msgspec

from ringlog.storage.errors import CorruptBatch
from ringlog.storage.records.batch import HEADER_SIZE, MAX_RECORD_COUNT, pack_header, read_header
from ringlog.storage.records.codec import MAX_HEADER_COUNT, decode_records, encode_batch
from tests.fixtures.varints import encode_varint

REFUSALS = (CorruptBatch,)


def records_section(count: int, tail: bytes) -> bytes:
    """Encode `count` records without keys. `tail` is each record's encoded value and headers."""
    section = bytearray()
    for number in range(count):
        body = b"\0\0" + encode_varint(number) + b"\x01" + tail
        section += encode_varint(len(body)) + body
    return bytes(section)


def headers_tail(count: int) -> bytes:
    """Encode a null value and `count` two-byte headers, each with an empty name and null value."""
    return b"\x01" + encode_varint(count) + b"\0\x01" * count


def batch(section: bytes, count: int, *, packed: bool = True) -> bytes:
    """Wrap a records section in a batch header with `count` records and a valid CRC."""
    if packed:
        section = lz4.frame.compress(section, block_linked=False, store_size=False)
    header = msgspec.structs.replace(
        read_header(encode_batch([b""])),
        attributes=3 if packed else 0,
        size_bytes=HEADER_SIZE + len(section),
        record_count=count,
        last_offset_delta=count - 1,
    )
    return pack_header(header, section) + section


def make(rng: random.Random, number: int) -> bytes:
    """Return the fixed input with this number. `rng` is not used."""
    if number == 0:
        return batch(records_section(1, headers_tail(MAX_HEADER_COUNT)), 1)
    if number == 1:
        return batch(records_section(1, headers_tail(MAX_HEADER_COUNT + 1)), 1)
    if number == 2:
        return batch(bytes(60 << 20), MAX_RECORD_COUNT)
    if number == 3:
        named = b"\x02v\x04" + b"\x04ab\x01" * 2
        return batch(records_section(MAX_RECORD_COUNT // 2, named), MAX_RECORD_COUNT // 2)
    empty = records_section(MAX_RECORD_COUNT, b"\x01\0")
    return batch(empty, MAX_RECORD_COUNT, packed=number == 4)


def feed(data: bytes) -> None:
    """Decode the batch as a consumer does."""
    decode_records(data)
