"""Encoding of records into a list of byte strings, which the caller joins once.

`storage.records.codec` describes the format and checks the limits. There are three paths, which
produce the same bytes for the same records. The first two require all records to have the same
timestamp, and use lookup tables to avoid a Python call per record.

- `plain_parts` handles records without keys or headers, the usual case for fast producers.
- `keyed_parts` handles records that all have a key or all have none, and that share their header
  names.
- `encode_parts` handles everything, including the null or long fields that the others do not.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import repeat
from operator import add, itemgetter

from ringlog.storage.records.varint import VARINTS, encode_varint

Header = tuple[str, bytes | None]
"""A record header's name and value."""

_ATTRIBUTES = b"\x00"
_NULL = b"\x01"
_NO_HEADERS = b"\x00"
_TABLE_SIZE = len(VARINTS)
SHORT = 2048
"""Values shorter than this many bytes can use the fast path."""
ONE_BYTE = 64
"""Smallest integer whose varint needs two bytes. From `_TABLE_SIZE` on, it needs three."""

# The fast path emits four parts per record: [length][attributes..key][value length][value]. The
# previous record's zero header count is prepended to the length, to save a fifth part.
_LENGTHS = tuple(
    tuple(
        _NO_HEADERS + VARINTS[4 + offset_bytes + len(VARINTS[size]) + size] for size in range(SHORT)
    )
    for offset_bytes in (1, 2)
)
HEADS = tuple(b"\x00\x00" + offset for offset in VARINTS)
"""The encoded attributes (0), timestamp delta (0) and offset delta, indexed by offset delta."""
PLAIN_HEADS = tuple(head + _NULL for head in HEADS)
"""`HEADS` with a null key appended to each entry."""
_FIELD_BYTES = tuple(size + len(varint) for size, varint in enumerate(VARINTS))
"""Encoded size of a key or value including its length prefix, indexed by its length."""
_MIN_ROWS = 16
"""Minimum record count for `keyed_parts`. Smaller batches encode faster record by record."""

_Column = Sequence[bytes | None]


def plain_parts(values: Sequence[bytes | None]) -> list[bytes]:
    """Encode records that have the same timestamp and no keys or headers."""
    return short_parts(values) or encode_parts(values, None, None, None, None)


def short_parts(values: Sequence[bytes | None]) -> list[bytes] | None:
    """Run the fast path of `plain_parts`, or return None if a value is null or too long."""
    table_end = min(len(values), _TABLE_SIZE)
    short = values[:table_end]
    try:
        sizes = list(map(len, short))  # type: ignore[arg-type]  # a None is caught below
    except TypeError:
        return None
    same_size = sizes.count(sizes[0]) == table_end
    if (sizes[0] if same_size else max(sizes)) >= SHORT:
        return None
    if same_size:
        parts = [b""] * (2 * table_end)
        parts[0::2] = _uniform_prefixes(sizes[0], 1 << table_end.bit_length())[:table_end]
        parts[1::2] = short  # type: ignore[assignment]  # contains no None
    else:
        near, far = _LENGTHS
        pick = itemgetter(*sizes)
        parts = [b""] * (4 * table_end)
        parts[0::4] = pick(far)
        parts[0 : 4 * ONE_BYTE : 4] = [near[size] for size in sizes[:ONE_BYTE]]
        parts[0] = parts[0][1:]
        parts[1::4] = PLAIN_HEADS[:table_end]
        parts[2::4] = pick(VARINTS)
        parts[3::4] = short  # type: ignore[assignment]  # contains no None
    parts.append(_NO_HEADERS)
    if table_end < len(values):
        rest = values[table_end:]
        parts += encode_parts(rest, None, None, None, range(table_end, len(values)))
    return parts


@lru_cache(maxsize=32)
def _uniform_prefixes(size: int, count: int) -> list[bytes]:
    """Return the bytes that precede each of `count` values of equal `size`, a common case."""
    near, far = _LENGTHS
    heads = PLAIN_HEADS[:count]
    parts = [near[size] + head + VARINTS[size] for head in heads[:ONE_BYTE]]
    parts[0] = parts[0][1:]
    return parts + [far[size] + head + VARINTS[size] for head in heads[ONE_BYTE:]]


def keyed_parts(
    values: _Column, keys: _Column | None, headers: Sequence[Sequence[Header]] | None
) -> list[bytes]:
    """Encode records that have the same timestamp. `keys` and `headers` are None if unused."""
    parts = None
    if _MIN_ROWS <= len(values) <= _TABLE_SIZE:
        tail = [_NO_HEADERS] if headers is None else _header_pieces(headers)
        if tail is not None:
            parts = _interleave(len(values), [_NULL if keys is None else keys, values, *tail])
    return parts or encode_parts(values, keys, headers, None, None)


def _header_pieces(headers: Sequence[Sequence[Header]]) -> Sequence[bytes | _Column] | None:
    """Return the headers as pieces for `_interleave`, or None if the records' names differ."""
    counts = set(map(len, headers))
    if len(counts) != 1 or 0 in counts:
        return None
    pieces: list[bytes | _Column] = [encode_varint(len(headers[0]))]
    for place, (name, _) in enumerate(headers[0]):
        pairs = list(map(itemgetter(place), headers))
        if set(map(itemgetter(0), pairs)) != {name}:
            return None
        raw_name = name.encode()
        pieces += (encode_varint(len(raw_name)) + raw_name, list(map(itemgetter(1), pairs)))
    return pieces


def _interleave(count: int, pieces: Sequence[bytes | _Column]) -> list[bytes] | None:
    """Build records from constant bytes and columns. Return None if a field is null or long."""
    columns: list[_Column] = [HEADS[:count]]
    common, common_bytes = b"", 0
    lengths: Iterable[int] = map(len, HEADS[:count])
    try:
        for piece in pieces:
            if isinstance(piece, bytes):
                common, common_bytes = common + piece, common_bytes + len(piece)
                continue
            sizes = list(map(len, piece))  # type: ignore[arg-type]  # a None is caught below
            if len(sizes) != count:
                return None
            if sizes.count(sizes[0]) == count:
                columns += ([common + VARINTS[sizes[0]]] * count, piece)
                common_bytes += _FIELD_BYTES[sizes[0]]
            else:
                pick = itemgetter(*sizes)
                columns += [[common] * count] if common else []
                columns += (pick(VARINTS), piece)
                lengths = map(add, lengths, pick(_FIELD_BYTES))
            common = b""
        columns.insert(0, itemgetter(*map(add, lengths, repeat(common_bytes)))(VARINTS))
    except (TypeError, IndexError):
        return None
    width = len(columns) + bool(common)
    parts = [common] * (width * count)
    for place, column in enumerate(columns):
        parts[place::width] = column  # type: ignore[assignment]  # contains no None
    return parts


def encode_parts(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Sequence[Sequence[Header]] | None,
    time_deltas: Sequence[int] | None,
    offset_deltas: Sequence[int] | None,
) -> list[bytes]:
    """Encode arbitrary records.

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
    return parts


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
