"""Decoding of a batch's uncompressed records, whose format is in `storage.records.codec`.

There are three paths, which return the same records for the same bytes. The first two require all
records to have the same timestamp.

- `_read_uniform` handles records whose keys, values and headers have the same lengths. Such records
  form a grid with one row per record, which is unpacked by column with no Python code per record.
  All bytes other than the contents must match what the encoder would write.
- `_read_plain` handles records without keys or headers. It extracts the values using the record
  lengths, then re-encodes them to confirm that they produce the same bytes.
- `_read_any` handles everything else. For speed, it decodes one- and two-byte varints inline.

A fast path returns None for unsuitable or corrupt data, so only `_read_any` reports errors. Every
length is checked against the remaining bytes before use. Each record must end exactly where its
length says, and the last one at the end of the data.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, islice, repeat
from struct import Struct
from typing import NamedTuple, TypeVar

from msgspec import structs

from ringlog.storage.errors import CorruptBatch, TooLarge
from ringlog.storage.records.batch import LOG_APPEND_TIME_FLAG, BatchHeader
from ringlog.storage.records.encoder import HEADS, ONE_BYTE, PLAIN_HEADS, SHORT, Header, short_parts
from ringlog.storage.records.varint import (
    MAX_VARINT32_BYTES,
    MAX_VARINT64_BYTES,
    VARINTS,
    encode_varint,
    read_raw_varint,
)

R = TypeVar("R")


MIN_GRID_ROWS = 32
"""Minimum record count for the grid path. Smaller batches decode faster record by record."""
_MAX_CELLS = 32_768
_MAX_FRAME_BYTES = 256
"""This and `_MAX_CELLS` limit the size of a cached grid, to about 2 MB and 1 MB respectively."""
_NULL = -1


class Columns(NamedTuple):
    """The keys, values and headers of a batch. Each is single-use and may be infinite."""

    keys: Iterable[bytes | None]
    values: Iterable[bytes | None]
    headers: Iterable[tuple[Header, ...]]


class _Grid(NamedTuple):
    contents: Struct
    """Unpacks all non-null keys, values and header values, row by row."""
    frame: list[tuple[slice, bytes]]
    """For each other byte of a row, a slice that selects it in all rows and the expected bytes."""


def row_bytes(data: bytes, count: int) -> int:
    """Return the first record's size if `count` records of one shape could fill `data`, else 0."""
    if not MIN_GRID_ROWS <= count <= len(VARINTS):
        return 0
    # Offset deltas from ONE_BYTE on take one more byte.
    size, rest = divmod(len(data) - max(0, count - ONE_BYTE), count)
    return 0 if rest else size


def split_columns(
    data: bytes, count: int, key: bytes | None, value: bytes | None, headers: Sequence[Header]
) -> Columns | None:
    """Split `count` records shaped like the given one into columns, or return None on mismatch."""
    names = tuple(name for name, _ in headers)
    fields = (key, value, *(content for _, content in headers))
    sizes = tuple(_NULL if field is None else len(field) for field in fields)
    frame_bytes = sum(len(name.encode()) + 2 for name in names)
    if count * len(sizes) > _MAX_CELLS or frame_bytes > _MAX_FRAME_BYTES:
        return None
    grid = _grid(names, sizes, count)
    if len(data) != grid.contents.size or any(data[at] != wanted for at, wanted in grid.frame):
        return None
    keys, values, *contents = _columns(grid.contents.unpack(data), sizes)
    pairs = [zip(repeat(name), column) for name, column in zip(names, contents, strict=True)]
    return Columns(keys, values, zip(*pairs, strict=False) if pairs else repeat(()))


def _columns(cells: tuple[bytes, ...], sizes: Sequence[int]) -> Iterator[Iterable[bytes | None]]:
    width = len(sizes) - sizes.count(_NULL)
    places = iter(range(width))
    for size in sizes:
        yield repeat(None) if size == _NULL else cells[next(places) :: width]


@lru_cache(maxsize=8)
def _grid(names: tuple[str, ...], sizes: tuple[int, ...], count: int) -> _Grid:
    """Build the grid for `count` records. `sizes` are the key, value and header value lengths."""
    body = _body(names, sizes)
    body_bytes = sum(piece if isinstance(piece, int) else len(piece) for piece in body)
    layout, frame, start = "", [], 0
    for offsets in filter(None, (VARINTS[: min(count, ONE_BYTE)], VARINTS[ONE_BYTE:count])):
        rows, width, joined = len(offsets), len(offsets[0]), b"".join(offsets)
        # Record length, attributes and timestamp delta.
        head = encode_varint(2 + width + body_bytes) + b"\x00\x00"
        wanted = {at: bytes((byte,)) * rows for at, byte in enumerate(head)}
        wanted |= {len(head) + at: joined[at::width] for at in range(width)}
        step = len(wanted)
        row = f"{step}x"
        for piece in body:
            if isinstance(piece, int):
                row, step = f"{row}{piece}s", step + piece
            else:
                wanted |= {at: bytes((byte,)) * rows for at, byte in enumerate(piece, step)}
                row, step = f"{row}{len(piece)}x", step + len(piece)
        end = start + rows * step
        frame += [(slice(start + at, end, step), column) for at, column in wanted.items()]
        layout, start = layout + row * rows, end
    return _Grid(Struct(layout), frame)


def _body(names: Sequence[str], sizes: Sequence[int]) -> list[bytes | int]:
    """Return a record's layout after the offset delta, as fixed bytes and content lengths."""

    def field(size: int) -> list[bytes | int]:
        return [encode_varint(size)] if size == _NULL else [encode_varint(size), size]

    body = [*field(sizes[0]), *field(sizes[1]), encode_varint(len(names))]
    for name, size in zip(map(str.encode, names), sizes[2:], strict=True):
        body += (encode_varint(len(name)) + name, *field(size))
    return body


_INT64_END = 2**63
_TABLE_SIZE = len(VARINTS)
_NO_HEADERS = b"\x00"


def read_records(
    data: bytes,
    header: BatchHeader,
    make: Callable[..., R],
    *,
    from_offset: int,
    max_headers: int,
) -> list[R]:
    """Decode uncompressed records. See `codec.decode_as` for the arguments.

    Raises:
        CorruptBatch: A record is invalid.
        TooLarge: There are more than `max_headers` headers.
        IndexError: `data` ends in the middle of a record.
    """
    count, base = header.record_count, header.base_offset
    columns = None
    same_timestamp = header.has_append_time or header.max_timestamp == header.base_timestamp
    if same_timestamp and header.last_offset_delta >= count - 1:
        columns = _read_uniform(data, header, max_headers) or _read_plain(data, count)
    if columns is None:
        return _read_any(data, header, make, from_offset, max_headers)
    records = list(map(make, range(base, base + count), repeat(_base_time(header)), *columns))
    del records[: max(0, from_offset - base)]
    return records


def _base_time(header: BatchHeader) -> int:
    return header.max_timestamp if header.has_append_time else header.base_timestamp


def _read_uniform(data: bytes, header: BatchHeader, max_headers: int) -> Columns | None:
    """Return the columns if all records are valid and shaped like the first, otherwise None."""
    count = header.record_count
    size = row_bytes(data, count)
    if not size:
        return None
    alone = structs.replace(header, record_count=1)
    try:
        (first,) = _read_any(
            data[:size], alone, lambda *fields: fields, header.base_offset, max_headers // count
        )
    except (CorruptBatch, TooLarge, IndexError):
        return None
    return split_columns(data, count, *first[2:])


def _read_plain(data: bytes, count: int) -> Columns | None:
    """Return the columns if all records are valid and have no key or headers, otherwise None."""
    may_be_plain = (
        count <= _TABLE_SIZE
        and len(data) < count * SHORT
        and data.startswith(PLAIN_HEADS[0], 1 if data[0] < 128 else 2)
    )
    values = _split_by_lengths(data, count) if may_be_plain else []
    parts = short_parts(values) if values else None
    if parts is None or b"".join(parts) != data:
        return None
    return Columns(repeat(None), values, repeat(()))


def _split_by_lengths(data: bytes, count: int) -> list[bytes]:
    """Extract the values, assuming no keys or headers. Return [] if a length overruns `data`."""
    values: list[bytes] = []
    position = 0
    try:
        for head_bytes in islice(chain(repeat(4, ONE_BYTE), repeat(5)), count):
            raw = data[position]
            if raw > 127:
                position += 1
                raw = raw & 127 | data[position] << 7
            start = position + 1 + head_bytes
            position += 1 + (raw >> 1)
            # The value is preceded by its length and followed by the header count.
            start += 1 if position - start < ONE_BYTE + 2 else 2
            values.append(data[start : position - 1])
    except IndexError:
        return []
    return values


# This function is long on purpose: a call per field would cost more than the decoding itself.
def _read_any(  # noqa: C901, PLR0912, PLR0915
    data: bytes, header: BatchHeader, make: Callable[..., R], from_offset: int, headers_left: int
) -> list[R]:
    records: list[R] = []
    base_time, base_offset = _base_time(header), header.base_offset
    headers: tuple[Header, ...] = ()
    headers_bytes = _NO_HEADERS
    delta, position = -1, 0
    for _ in range(header.record_count):
        raw = data[position]
        position += 1
        if raw > 127 and data[position] < 128:
            raw = raw & 127 | data[position] << 7
            position += 1
        elif raw > 127:
            raw, position = read_raw_varint(data, position - 1, MAX_VARINT32_BYTES)
        end = position + (raw >> 1)
        if raw & 1 or end > len(data):
            raise CorruptBatch("a record extends past the end of the batch")
        if delta < _TABLE_SIZE - 1 and data.startswith(HEADS[delta + 1], position):
            delta, timestamp = delta + 1, base_time
            position += 3 if delta < ONE_BYTE else 4
        else:
            timestamp, delta, position = _read_head(data, position, delta, header)
        raw = data[position]
        stop = position + 1 + (raw >> 1)
        if raw == 1:
            key, position = None, position + 1
        elif raw & 0x81 or stop > end:
            key, position = _read_field(data, position, end)
        else:
            key, position = data[position + 1 : stop], stop
        if base_offset + delta < from_offset:
            position = end
            continue
        raw = data[position]
        position += 1
        if raw > 127 and data[position] < 128:
            raw = raw & 127 | data[position] << 7
            position += 1
        elif raw > 127:
            raw, position = read_raw_varint(data, position - 1, MAX_VARINT32_BYTES)
        stop = position + (raw >> 1)
        if stop > end or (raw & 1 and raw > 1):
            raise CorruptBatch("a value has an invalid length")
        value = None if raw == 1 else data[position:stop]
        position = end
        if data[stop:end] != headers_bytes:  # otherwise reuse the previous record's headers
            headers = _read_headers(data, stop, end, headers_left)
            headers_left -= len(headers)
            headers_bytes = data[stop:end]
        records.append(make(base_offset + delta, timestamp, key, value, headers))
    if delta > header.last_offset_delta:
        raise CorruptBatch("a record's offset delta exceeds the batch's last offset delta")
    if position != len(data):
        raise CorruptBatch(f"{len(data) - position} bytes follow the last record")
    return records


def _read_head(
    data: bytes, position: int, previous: int, header: BatchHeader
) -> tuple[int, int, int]:
    """Read a record's leading fields. Return its timestamp, offset delta and the next position."""
    if data[position]:
        raise CorruptBatch(f"unknown record attributes {data[position]:#04x}")
    raw = data[position + 1]
    position += 2
    if raw > 127 and data[position] < 128:
        raw = raw & 127 | data[position] << 7
        position += 1
    elif raw > 127:
        raw, position = read_raw_varint(data, position - 1, MAX_VARINT64_BYTES)
    timestamp = header.base_timestamp + ((raw >> 1) ^ -(raw & 1))
    if header.attributes & LOG_APPEND_TIME_FLAG:
        timestamp = header.max_timestamp
    if not -_INT64_END <= timestamp < _INT64_END:
        raise CorruptBatch("a timestamp does not fit in 64 bits")
    raw = data[position]
    position += 1
    if raw > 127 and data[position] < 128:
        raw = raw & 127 | data[position] << 7
        position += 1
    elif raw > 127:
        raw, position = read_raw_varint(data, position - 1, MAX_VARINT32_BYTES)
    delta = raw >> 1
    if raw & 1 or delta <= previous:
        raise CorruptBatch(
            f"offset delta {(raw >> 1) ^ -(raw & 1)} must be greater than the previous one, "
            f"{previous}"
        )
    return timestamp, delta, position


def _read_field(data: bytes, position: int, end: int) -> tuple[bytes | None, int]:
    """Read a length-prefixed field that ends by `end`. Return it and the next position."""
    raw = data[position]
    position += 1
    if raw > 127:
        raw, position = read_raw_varint(data, position - 1, MAX_VARINT32_BYTES)
    if raw == 1:
        return None, position
    stop = position + (raw >> 1)
    if raw & 1 or stop > end:
        raise CorruptBatch("a key or value has an invalid length")
    return data[position:stop], stop


def _read_headers(data: bytes, position: int, end: int, limit: int) -> tuple[Header, ...]:
    """Read one record's headers, which must end exactly at `end` and number at most `limit`."""
    raw = data[position]
    position += 1
    if raw > 127:
        raw, position = read_raw_varint(data, position - 1, MAX_VARINT32_BYTES)
    count = raw >> 1
    if raw & 1 or 2 * count > end - position:
        raise CorruptBatch("a record has an invalid header count")
    if count > limit:
        raise TooLarge("too many headers in one batch", hint="skip the batch")
    headers: list[Header] = []
    for _ in range(count):
        raw_name, position = _read_field(data, position, end)
        if raw_name is None:
            raise CorruptBatch("a header has no name")
        try:
            name = raw_name.decode()
        except UnicodeDecodeError as error:
            raise CorruptBatch(f"a header name is not UTF-8: {error}") from error
        content, position = _read_field(data, position, end)
        headers.append((name, content))
    if position != end:
        raise CorruptBatch("a record's length does not match its contents")
    return tuple(headers)
