"""Records of one shape, read column by column.

Records whose keys, values and headers are as long as each other's lie in a grid: each is a row, and
but for contents and offset every byte is that of the row above. Owns that arithmetic. Must not know
batches, or how any other record is read.

Invariants:
    RGD1 Columns are given only if every byte that is no content is the one that the encoder writes
        there. So a wrong guess of the shape, or damage, gives None and never other records.
    RGD2 No Python code runs per record.

Source: the record layout of `storage.record_codec`.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import repeat
from struct import Struct
from typing import NamedTuple

from ringlog.storage.record_parts import ONE_BYTE, Header
from ringlog.storage.varint import VARINTS, encode_varint

FEWEST_ROWS = 32
"""Fewer records are read sooner one by one."""
_MOST_CELLS = 32_768
_MOST_FRAME_BYTES = 256
"""These two bound what is kept of a grid for the next batch: some 1 MB and 2 MB."""
_NULL = -1


class Columns(NamedTuple):
    """Of all records of a batch. Each can be gone through once, and may have no end."""

    keys: Iterable[bytes | None]
    values: Iterable[bytes | None]
    headers: Iterable[tuple[Header, ...]]


class _Grid(NamedTuple):
    contents: Struct
    """Cuts out whatever is not null, row by row."""
    frame: list[tuple[slice, bytes]]
    """Each other byte of a row: where it lies in all rows, and what has to be there."""


def row_bytes(data: bytes, count: int) -> int:
    """Size of the first record, if `count` like it would fill `data`; else 0."""
    if not FEWEST_ROWS <= count <= len(VARINTS):
        return 0
    # From some record on the offset takes a byte more.
    size, rest = divmod(len(data) - max(0, count - ONE_BYTE), count)
    return 0 if rest else size


def cut(
    data: bytes, count: int, key: bytes | None, value: bytes | None, headers: Sequence[Header]
) -> Columns | None:
    """The columns of `count` records in the shape of this one; None: `data` is something else."""
    names = tuple(name for name, _ in headers)
    fields = (key, value, *(content for _, content in headers))
    sizes = tuple(_NULL if field is None else len(field) for field in fields)
    frame_bytes = sum(len(name.encode()) + 2 for name in names)
    if count * len(sizes) > _MOST_CELLS or frame_bytes > _MOST_FRAME_BYTES:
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
    """`sizes`: of key, value, and the header of each name."""
    body = _body(names, sizes)
    body_bytes = sum(piece if isinstance(piece, int) else len(piece) for piece in body)
    layout, frame, start = "", [], 0
    for offsets in filter(None, (VARINTS[: min(count, ONE_BYTE)], VARINTS[ONE_BYTE:count])):
        rows, width, joined = len(offsets), len(offsets[0]), b"".join(offsets)
        # Length, attributes, time delta.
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
    """A record behind its offset: bytes that all have in common, and sizes of contents."""

    def field(size: int) -> list[bytes | int]:
        return [encode_varint(size)] if size == _NULL else [encode_varint(size), size]

    body = [*field(sizes[0]), *field(sizes[1]), encode_varint(len(names))]
    for name, size in zip(map(str.encode, names), sizes[2:], strict=True):
        body += (encode_varint(len(name)) + name, *field(size))
    return body
