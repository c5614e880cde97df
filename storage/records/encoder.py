"""Encoding of records, whose format is in `storage.records.codec`. That module checks the limits.

This is the reference for `encode.c` and `append.c` in `ringlog/speedups`.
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

LARGE_VALUE_BYTES = 64 << 10
"""From this size on, a value is first copied into its finished batch. As in `append.c`."""


class Pieces:
    """Encoded bytes that are not joined yet, because they include large values."""

    __slots__ = ("_size_bytes", "parts")

    def __init__(self, parts: Sequence[bytes]) -> None:
        self.parts = parts
        self._size_bytes = sum(map(len, parts))

    def __len__(self) -> int:
        return self._size_bytes

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)


Content = bytes | Pieces | None
"""A record's value, or its packed form."""


def pack_record(value: bytes | None, key: bytes | None, headers: Sequence[Header]) -> bytes:
    """Encode the key, value and headers: the part of a record that does not depend on its batch."""
    return b"".join(packed_parts(value, key, headers))


def packed_parts(
    value: bytes | None, key: bytes | None, headers: Sequence[Header]
) -> Sequence[bytes]:
    """Return the result of `pack_record` in parts, of which one is the value itself."""
    # Use a bytearray, because joining millions of parts would hold the GIL for most of a second.
    tail = bytearray(_varint(len(headers)))
    for name, content in headers:
        raw_name = name.encode()
        tail += _varint(len(raw_name))
        tail += raw_name
        tail += _NULL if content is None else _varint(len(content)) + content
    key_size = _NULL if key is None else _varint(len(key))
    value_size = _NULL if value is None else _varint(len(value))
    return key_size, key or b"", value_size, value or b"", bytes(tail)


def write_records(
    contents: Sequence[Content],
    packed: Sequence[int] | None,
    time_deltas: Sequence[int] | None,
    offset_deltas: Sequence[int] | None,
) -> bytes:
    """Encode records that are given as parallel sequences.

    A record's content is the result of `pack_record` if its entry in `packed` is not 0. Otherwise
    it is the value of a record without key or headers. Passing None selects no packed records, zero
    timestamp deltas or consecutive offsets, respectively.
    """
    return b"".join(record_parts(contents, packed, time_deltas, offset_deltas))


def record_parts(
    contents: Sequence[Content],
    packed: Sequence[int] | None,
    time_deltas: Sequence[int] | None,
    offset_deltas: Sequence[int] | None,
) -> list[bytes]:
    """Return the result of `write_records` in parts, without copying the contents."""
    count = len(contents)
    parts: list[bytes] = []
    for content, is_packed, time_delta, offset_delta in zip(
        contents,
        repeat(0, count) if packed is None else packed,
        repeat(0, count) if time_deltas is None else time_deltas,
        range(count) if offset_deltas is None else offset_deltas,
        strict=True,
    ):
        head = _ATTRIBUTES + _varint(time_delta) + _varint(offset_delta)
        tail = b""
        if not is_packed:
            head += _NULL + (_NULL if content is None else _varint(len(content)))
            tail = _NO_HEADERS
        data = content or b""
        size = _varint(len(head) + len(data) + len(tail))
        parts += (
            (size + head, *data.parts) if isinstance(data, Pieces) else (size, head, data, tail)
        )
    return parts


def _varint(number: int) -> bytes:
    return VARINTS[number] if 0 <= number < _TABLE_SIZE else encode_varint(number)
