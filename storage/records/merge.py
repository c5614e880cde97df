"""Merges consecutive small batches, since a batch costs a broker far more than a record does.

Records keep their offsets, timestamps and bytes. A merged batch begins and ends where batches of
the source do, so an import can resume at its end. It has no producer id. Batches that are
transactional, have the broker's timestamp, or have lost records to compaction stay as they are.
"""

import struct

from crc32c import crc32c

from ringlog.storage.errors import CorruptBatch, MissingCodec
from ringlog.storage.records.batch import CODEC_MASK, HEADER_SIZE, MAGIC
from ringlog.storage.records.codec import decode_records, encode_body, seal_batch
from ringlog.storage.records.compression import CODEC_NAMES
from ringlog.storage.records.encoder import pack_record
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH

SMALL_BYTES = 4 << 10
SMALL_RECORDS = 16
MERGED_BYTES = 64 << 10
MERGED_OFFSETS = 1 << 20

_HEAD = struct.Struct(">qi4xbIhiq16xh4xi")
_NO_DELTAS = bytes(3)
"""A record's attributes, timestamp delta and offset delta, as in a batch of one."""


def merge_small(data: bytes, offset: int) -> bytes:
    """Return the batches with the small ones from `offset` on merged. Invalid ones are kept.

    The merged records are not validated. Raises ValueError if a timestamp cannot be encoded.
    """
    parts, position = list[bytes | memoryview](), 0
    view, kept_from = memoryview(data), 0
    while position + HEADER_SIZE <= len(data):
        end, merged = _merge_run(data, position, offset)
        if merged:
            parts += view[kept_from:position], merged
            kept_from = end
        position = max(end, position + max(HEADER_SIZE, 12 + _HEAD.unpack_from(data, position)[1]))
    return b"".join([*parts, view[kept_from:]]) if parts else data


def _merge_run(data: bytes, start: int, offset: int) -> tuple[int, bytes]:
    """Return the end of the small batches at `start`, and their merger if there are several."""
    contents, times, deltas = list[bytes](), list[int](), list[int]()
    first, first_length, *_ = _HEAD.unpack_from(data, start)
    at, codec, size, unpack = start, 0, len(data), _HEAD.unpack_from
    last_at = min(size - HEADER_SIZE, start + MERGED_BYTES) if first >= offset else -1
    while at <= last_at:
        base, length, magic, crc, flags, delta, time_ms, epoch, count = unpack(data, at)
        end = at + 12 + length
        if not (
            HEADER_SIZE < length + 12 <= SMALL_BYTES
            and end <= size
            and magic == MAGIC
            and 0 <= flags <= CODEC_MASK
            and 0 < count == delta + 1 <= SMALL_RECORDS
            and 0 <= base - first < MERGED_OFFSETS
            and epoch != ONE_GROUP_EPOCH
            and crc32c(data[at + 21 : end]) == crc  # a new CRC must not hide damage
        ):
            break
        body = at + (65 if data[at + HEADER_SIZE] < 128 else 66)  # a length has 1 or 2 bytes here
        if not (flags or delta) and data[body - 3 : body] == _NO_DELTAS:
            contents.append(data[body:end])
            times.append(time_ms)
            deltas.append(base - first)
        else:
            try:
                records = decode_records(data, at, max_decompressed_bytes=MERGED_BYTES)
            except CorruptBatch, MissingCodec:
                break
            packed = [pack_record(one.value, one.key, one.headers) for one in records]
            contents += packed
            times += [one.timestamp for one in records]
            deltas += [one.offset - first for one in records]
            codec, last_at = flags or codec, last_at - (sum(map(len, packed)) if flags else 0)
        at = end
    if at == start or at == start + 12 + first_length:
        return at, b""
    merged = encode_body(
        contents,
        timestamps=times,
        compression=CODEC_NAMES[codec] if codec else None,
        offset_deltas=deltas,
        packed=[1] * len(contents),
    )
    return at, seal_batch(merged, base_offset=first)
