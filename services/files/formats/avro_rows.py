"""Read an Avro container file as blocks of JSON rows. Needs the extra `avro`.

A file is a header with the schema, and then blocks. A block has its number of rows, its size, the
compressed rows and a sync marker. One block is in memory at a time.

fastavro overlooks three kinds of damage, which are checked here: a file that ends inside a block's
first number, a block with more bytes than its rows take, and the checksum of a snappy block.
"""

import json
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, BinaryIO, cast

import fastavro
import msgspec

from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.tables.text import key_of
from ringlog.services.files.blocks import Block
from ringlog.services.files.folders import NO_FIELDS_HINT, PathField, members
from ringlog.services.files.formats.archives import DamagedArchive
from ringlog.services.files.formats.avro_unions import NamedValue
from ringlog.services.files.formats.avro_values import AvroValues, NoJsonForm
from ringlog.services.files.formats.lines import BLOCK_ROWS, line_error, listed

MAX_BLOCK_BYTES = 128 << 20
"""Without a limit, one damaged size would make the reader hold the rest of the file."""
HELD_BYTES = 4 << 20
"""Up to this much JSON waits for the check at the end of its block."""
_SYNC_BYTES = 16
_CRC_BYTES = 4

_encode = msgspec.json.Encoder().encode

_Cell = Callable[[Any], bytes | None]


class _Stream:
    """The input's chunks, as the file object that fastavro reads."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = bytearray()
        self._position = 0
        self.tail = b""
        """The last bytes that were read. After a snappy block, it starts with the checksum."""

    def read(self, size: int) -> bytes:
        if not 0 <= size <= MAX_BLOCK_BYTES:
            raise ValueError(f"it states a size of {size} bytes; the limit is {MAX_BLOCK_BYTES}")
        while len(self._buffer) < size and (chunk := next(self._chunks, None)) is not None:
            self._buffer += chunk
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self._position += len(data)
        kept = _CRC_BYTES + _SYNC_BYTES
        self.tail = (self.tail + data[-kept:])[-kept:]
        return data

    def tell(self) -> int:
        return self._position


class AvroReader:
    """Reads one file. Its methods raise InvalidArgument."""

    def __init__(
        self,
        chunks: Iterator[bytes],
        key_field: str | None,
        time_field: str | None,
        path_fields: Mapping[str, PathField],
        warn: Callable[[str], object],
        *,
        names_branches: bool = False,
    ) -> None:
        self._stream = _Stream(chunks)
        self._block_start = 0
        """The position of the block that is being read, or 0 for the header."""
        self._rows_done = 0
        with self._reading():
            # The reader's schema is never used. With one, fastavro accepts a file whose schema has
            # defaults of the wrong type, as older Java writers allowed.
            self._file = fastavro.block_reader(cast("BinaryIO", self._stream), {"type": "null"})
            schema = json.loads(self._file.metadata["avro.schema"])
            self._values = AvroValues(schema, warn, names_branches=names_branches)
        if path_fields and not self._values.are_records:
            raise InvalidArgument(
                f"the folders' names hold {listed(path_fields)}, but the Avro rows are not records",
                hint=NO_FIELDS_HINT,
            )
        self._added = {
            name: one for name, one in path_fields.items() if name not in self._values.names
        }
        self.added_members = members(self._added)
        """The fields of the folders, for `with_members`. The rows of `blocks` lack them."""
        self._key = self._cell(key_field)
        self._time = self._cell(time_field)

    def blocks(self) -> Iterator[Block]:
        """Yield all rows. The detail of each is its key and time, or None if it is not UTF-8."""
        for piece in self._pieces():
            for start in range(0, len(piece.rows), BLOCK_ROWS):
                yield piece.cut(start, start + BLOCK_ROWS)

    def _pieces(self) -> Iterator[Block]:
        with self._reading():
            self._block_start = self._stream.tell()
            for stored in self._file:
                yield from self._decoded(stored)
                self._block_start = self._stream.tell()
            if self._stream.tell() != self._block_start:
                raise EOFError

    def _decoded(self, stored: Any) -> Iterator[Block]:  # noqa: ANN401 fastavro's block has no type
        data = stored.bytes_
        if stored.codec == "snappy":
            stated = int.from_bytes(self._stream.tail[:_CRC_BYTES], "big")
            if zlib.crc32(data.getvalue()) != stated:
                raise ValueError("its checksum is wrong")
        rows: list[bytes] = []
        details: list[tuple[bytes | None, bytes | None] | None] = []
        size_bytes = 0
        for _ in range(stored.num_records):
            if size_bytes >= HELD_BYTES:
                yield self._numbered(rows, details)
                rows = []
                details = []
                size_bytes = 0
            try:
                row, detail = self._next_row(data)
            except (NoJsonForm, RecursionError) as error:
                problem = (
                    f"has {error}" if isinstance(error, NoJsonForm) else "is nested too deeply"
                )
                hint = "it has no JSON form; correct the value, or leave the field out"
                raise line_error(self._rows_done + len(rows) + 1, problem, hint, "row") from None
            rows.append(row)
            details.append(detail)
            size_bytes += len(row)
        if data.read(1):
            raise ValueError(f"it has more bytes than its {stored.num_records} rows take")
        yield self._numbered(rows, details)

    def _next_row(self, data: BinaryIO) -> tuple[bytes, tuple[bytes | None, bytes | None] | None]:
        start = data.tell()
        try:
            value = self._values.read(data)
        except UnicodeDecodeError:
            # A string states its length, so the rows after this one are still readable.
            data.seek(start)
            return self._values.read_invalid_text(data), None
        return _encode(value), (self._key(value), self._time(value))

    def _numbered(self, rows: list[bytes], details: list[Any]) -> Block:
        first = self._rows_done + 1
        self._rows_done += len(rows)
        return Block(range(first, first + len(rows)), rows, details)

    def _cell(self, name: str | None) -> _Cell:
        """Return what gives the text of a row's field, or of the nested field that `a.b` names."""
        if name is None:
            return lambda _row: None
        if name in self._added:
            text = self._added[name].text.encode()
            return lambda _row: text
        steps = [name] if name in self._values.names else name.split(".")
        if not self._values.has_field(steps):
            raise InvalidArgument(
                f"the input has no field named {name!r}",
                hint=f"it has {listed([*self._values.names, *self._added])}",
            )

        def cell(value: object) -> bytes | None:
            for step in steps:
                value = value.value if isinstance(value, NamedValue) else value
                value = value.get(step) if isinstance(value, dict) else None
            return key_of(value.value if isinstance(value, NamedValue) else value)

        return cell

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except RinglogError:
            raise
        except Exception as error:  # fastavro and its codecs raise many types for malformed data
            if isinstance(error, OSError) and error.errno is not None:
                raise  # from the disk, and not from bzip2
            place = "its header"
            if self._block_start:
                place = f"the block at byte {self._block_start}, from row {self._rows_done + 1} on"
            reason = str(error) or type(error).__name__
            if isinstance(error, EOFError):
                reason = "it ends too early"
            raise DamagedArchive(
                f"the Avro input is damaged or cut off in {place} ({reason[:200]})",
                hint="get an intact copy",
            ) from None
