"""Encoding of records, whose format is in `storage.records.codec`. That module checks the limits.

This is the reference for `ringlog/speedups/encode.c`.
"""

from collections.abc import Sequence
from itertools import repeat

from ringlog.storage.records.varint import VARINTS, encode_varint

Header = tuple[str, bytes | None]
"""A record header's name and value."""

_ATTRIBUTES = b"\x00"
_NULL = b"\x01"
_NO_HEADERS = b"\x00"
_TABLE_SIZE = len(VARINTS)


def write_records(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Sequence[Sequence[Header]] | None,
    time_deltas: Sequence[int] | None,
    offset_deltas: Sequence[int] | None,
) -> bytes:
    """Encode records that are given as parallel sequences.

    Passing None selects null keys, no headers, zero timestamp deltas or consecutive offsets,
    respectively.
    """
    count = len(values)
    parts: list[bytes] = []
    for value, key, record_headers, time_delta, offset_delta in zip(
        values,
        repeat(None, count) if keys is None else keys,
        repeat((), count) if headers is None else headers,
        repeat(0, count) if time_deltas is None else time_deltas,
        range(count) if offset_deltas is None else offset_deltas,
        strict=True,
    ):
        time = VARINTS[time_delta] if 0 <= time_delta < _TABLE_SIZE else encode_varint(time_delta)
        offset = (
            VARINTS[offset_delta] if offset_delta < _TABLE_SIZE else encode_varint(offset_delta)
        )
        key_bytes = value_bytes = b""
        if key is None:
            key_size = _NULL
        else:
            key_bytes, size = key, len(key)
            key_size = VARINTS[size] if size < _TABLE_SIZE else encode_varint(size)
        if value is None:
            value_size = _NULL
        else:
            value_bytes, size = value, len(value)
            value_size = VARINTS[size] if size < _TABLE_SIZE else encode_varint(size)
        tail = _encode_headers(record_headers) if record_headers else _NO_HEADERS
        body = (_ATTRIBUTES, time, offset, key_size, key_bytes, value_size, value_bytes, tail)
        size = sum(map(len, body))
        parts.append(VARINTS[size] if size < _TABLE_SIZE else encode_varint(size))
        parts += body
    return b"".join(parts)


def _encode_headers(headers: Sequence[Header]) -> bytes:
    # Use a bytearray, because joining millions of parts would hold the GIL for most of a second.
    data = bytearray(encode_varint(len(headers)))
    for name, content in headers:
        raw_name = name.encode()
        size = len(raw_name)
        data += VARINTS[size] if size < _TABLE_SIZE else encode_varint(size)
        data += raw_name
        if content is None:
            data += _NULL
        else:
            size = len(content)
            data += VARINTS[size] if size < _TABLE_SIZE else encode_varint(size)
            data += content
    return bytes(data)
