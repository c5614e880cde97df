"""Columns of records to a list of byte parts, for one join.

Owns the encoder's paths. Must not know batches; limits are checked before
(`storage.records.codec`).

    path            takes records that have
    `plain_parts`   the base timestamp, no key, no headers: most of a fast producer's batches
    `keyed_parts`   the base timestamp, and all a key or none, and all headers of the same names
    `encode_parts`  anything; the others leave to it what is null or long

Invariants:
    RP1 All paths give the same bytes for the same records.
    RP2 The first two call no Python function per record: columns go through tables.

Source: the record layout of `storage.records.codec`.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import repeat
from operator import add, itemgetter

from ringlog.storage.records.varint import VARINTS, encode_varint

Header = tuple[str, bytes | None]
"""Name and value of one header."""

_ATTRIBUTES = b"\x00"
_NULL = b"\x01"
_NO_HEADERS = b"\x00"
_TABLE_SIZE = len(VARINTS)
SHORT = 2048
"""Values below this size take the encoder's fast path."""
ONE_BYTE = 64
"""Integers from here on need two bytes as a varint; from `_TABLE_SIZE` on, three."""

# The fast path writes a record as [length][attributes..key][value length][value], and the
# previous record's empty headers in front of the length, so that four parts make a record.
_LENGTHS = tuple(
    tuple(
        _NO_HEADERS + VARINTS[4 + offset_bytes + len(VARINTS[size]) + size] for size in range(SHORT)
    )
    for offset_bytes in (1, 2)
)
HEADS = tuple(b"\x00\x00" + offset for offset in VARINTS)
"""By offset delta: attributes 0, time delta 0, the delta."""
PLAIN_HEADS = tuple(head + _NULL for head in HEADS)
"""The same, and no key."""
_FIELD_BYTES = tuple(size + len(varint) for size, varint in enumerate(VARINTS))
"""By size of a key or value: what it takes with its length."""
_FEWEST_ROWS = 16
"""Fewer records are encoded sooner one by one."""

_Column = Sequence[bytes | None]


def plain_parts(values: Sequence[bytes | None]) -> list[bytes]:
    """Parts of records that have no key, no headers and the base timestamp."""
    return short_parts(values) or encode_parts(values, None, None, None, None)


def short_parts(values: Sequence[bytes | None]) -> list[bytes] | None:
    """The same where no value is null or long, else None."""
    table_end = min(len(values), _TABLE_SIZE)
    short = values[:table_end]
    try:
        sizes = list(map(len, short))  # type: ignore[arg-type]  # None: caught below
    except TypeError:
        return None
    are_alike = sizes.count(sizes[0]) == table_end
    if (sizes[0] if are_alike else max(sizes)) >= SHORT:
        return None
    if are_alike:
        parts = [b""] * (2 * table_end)
        parts[0::2] = _alike(sizes[0], 1 << table_end.bit_length())[:table_end]
        parts[1::2] = short  # type: ignore[assignment]  # no None among them
    else:
        near, far = _LENGTHS
        pick = itemgetter(*sizes)
        parts = [b""] * (4 * table_end)
        parts[0::4] = pick(far)
        parts[0 : 4 * ONE_BYTE : 4] = [near[size] for size in sizes[:ONE_BYTE]]
        parts[0] = parts[0][1:]
        parts[1::4] = PLAIN_HEADS[:table_end]
        parts[2::4] = pick(VARINTS)
        parts[3::4] = short  # type: ignore[assignment]  # no None among them
    parts.append(_NO_HEADERS)
    if table_end < len(values):
        rest = values[table_end:]
        parts += encode_parts(rest, None, None, None, range(table_end, len(values)))
    return parts


@lru_cache(maxsize=32)
def _alike(size: int, count: int) -> list[bytes]:
    """What stands before each of `count` values that are all `size` long: common, and cheaper."""
    near, far = _LENGTHS
    heads = PLAIN_HEADS[:count]
    parts = [near[size] + head + VARINTS[size] for head in heads[:ONE_BYTE]]
    parts[0] = parts[0][1:]
    return parts + [far[size] + head + VARINTS[size] for head in heads[ONE_BYTE:]]


def keyed_parts(
    values: _Column, keys: _Column | None, headers: Sequence[Sequence[Header]] | None
) -> list[bytes]:
    """Parts of records that have the base timestamp. A column that is None is null, or empty."""
    parts = None
    if _FEWEST_ROWS <= len(values) <= _TABLE_SIZE:
        tail = [_NO_HEADERS] if headers is None else _header_pieces(headers)
        if tail is not None:
            parts = _weave(len(values), [_NULL if keys is None else keys, values, *tail])
    return parts or encode_parts(values, keys, headers, None, None)


def _header_pieces(headers: Sequence[Sequence[Header]]) -> Sequence[bytes | _Column] | None:
    """Headers as pieces for `_weave`; None: not all records have the same names."""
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


def _weave(count: int, pieces: Sequence[bytes | _Column]) -> list[bytes] | None:
    """Records out of bytes that all have, and columns; None: something is null or long."""
    columns: list[_Column] = [HEADS[:count]]
    common, common_bytes = b"", 0
    lengths: Iterable[int] = map(len, HEADS[:count])
    try:
        for piece in pieces:
            if isinstance(piece, bytes):
                common, common_bytes = common + piece, common_bytes + len(piece)
                continue
            sizes = list(map(len, piece))  # type: ignore[arg-type]  # None: caught below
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
        parts[place::width] = column  # type: ignore[assignment]  # no None among them
    return parts


def encode_parts(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Sequence[Sequence[Header]] | None,
    time_deltas: Sequence[int] | None,
    offset_deltas: Sequence[int] | None,
) -> list[bytes]:
    """Parts of any records. A column that is None is null, empty, 0, and 0 1 2 and so on."""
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
    # No list of parts: to join millions takes a large part of a second, and no other thread runs.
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
