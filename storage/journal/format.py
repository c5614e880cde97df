"""The bytes of the `journal` file. See "The journal" in docs/internals/storage.md.

The first and the last page hold a header, and the pages between them hold frames. Fields are
big-endian (sizes in bytes)::

    header  crc 4 | "RLJN" | format 1 | journal id 8 | file size 8 | [crc 4 | first needed 8]
    frame   journal id 8 | crc 4 | number 8 | position of the previous frame's data 4 |
            table size 4 | previous table size 4 | table | previous table | data

A table is a MessagePack list of `Entry`, and the data are the batches of those entries in order.
A frame's CRC is seeded with its position, and covers everything from the number up to the data.

- A frame begins on a page boundary, so a torn write cannot touch an acknowledged frame.
- The journal id is random and never leaves the broker, so a record cannot pose as a frame.
- Each frame repeats the table of the one before, which says what a damaged frame held.
- Free pages hold `FILLER`, so that zeros in the place of a frame are damage.
- The last page may add the number of the oldest frame that is needed. A journal of feature
  level 4 has neither that nor the filler.
"""

import struct
from typing import Final, NamedTuple
from uuid import UUID

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.fs.interface import SYNCED_PAGE_BYTES
from ringlog.storage.records.batch import KEEP_GIL
from ringlog.storage.state.durable_marks import MarkKey
from ringlog.storage.types import Offset

JOURNAL_NAME: Final = "journal"
JOURNAL_FORMAT: Final = 1
PAGE_BYTES: Final = SYNCED_PAGE_BYTES
MIN_JOURNAL_BYTES: Final = 16 * PAGE_BYTES

MAX_ROW_BYTES: Final = 360
"""The most that one entry adds to a table."""

FILLER: Final = b"\xa5"

_BLANK_SECTOR: Final = bytes(512)
_MAGIC: Final = b"RLJN"
_CRC: Final = struct.Struct(">I")
_HEADER: Final = struct.Struct(">4sBQQ")
_FIRST_NEEDED: Final = struct.Struct(">I8s")
_FRAME_PREFIX: Final = struct.Struct(">QI")
_FRAME_FIELDS: Final = struct.Struct(">QIII")
FRAME_HEAD_BYTES: Final = _FRAME_PREFIX.size + _FRAME_FIELDS.size


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes consecutive batches of one partition, and where they belong."""

    directory: str
    topic_uuid: bytes
    partition: int
    mark_sequence: int
    """The sequence number of the partition's durable mark. Any later mark voids this entry."""
    segment_base: Offset
    position: int
    """The byte position of the batches in their segment."""
    size_bytes: int
    first_offset: Offset
    end_offset: Offset
    control_count: int
    """The number of control entries before the batches, all of which are flushed."""
    crc: int
    """The CRC-32C of the batches."""

    @property
    def key(self) -> MarkKey:
        """The partition's key in the durable marks."""
        return MarkKey(UUID(bytes=self.topic_uuid), self.partition)


class Table(msgspec.Struct, frozen=True, gc=False):
    """The encoded entries of a frame, and the position of their batches in the journal."""

    encoded: bytes
    data_position: int

    def entries(self) -> list[Entry]:
        """Decode the entries."""
        return _decode_table(self.encoded)


class Header(NamedTuple):
    """The contents of a header page."""

    journal_id: int
    size_bytes: int
    first_needed: int = 0
    """All earlier frames have been released, or 0 if the page does not say."""


class Frame(NamedTuple):
    """A frame whose tables are intact. Its batches have not been checked."""

    number: int
    table: Table
    previous: Table

    def end_position(self) -> int:
        """Return the position of the first page after this frame."""
        end = self.table.data_position + sum(entry.size_bytes for entry in self.table.entries())
        return end + -end % PAGE_BYTES


_encode_table = msgspec.msgpack.Encoder().encode
_decode_table = msgspec.msgpack.Decoder(list[Entry]).decode
EMPTY_TABLE: Final = Table(_encode_table([]), 0)


def encode_header(header: Header) -> bytes:
    """Return a header page."""
    fields = _HEADER.pack(_MAGIC, JOURNAL_FORMAT, header.journal_id, header.size_bytes)
    page = _CRC.pack(crc32c(fields)) + fields
    if header.first_needed:
        number = header.first_needed.to_bytes(8)
        page += _FIRST_NEEDED.pack(crc32c(number, crc32c(fields)), number)
    return page.ljust(PAGE_BYTES, b"\0")


def decode_header(page: memoryview, path: str) -> Header | None:
    """Decode a header page, or return None if it is damaged. Raises WrongDirectory."""
    fields = page[_CRC.size : _CRC.size + _HEADER.size]
    if len(page) < PAGE_BYTES or _CRC.unpack_from(page)[0] != crc32c(fields):
        return None
    magic, found_format, journal_id, size_bytes = _HEADER.unpack(fields)
    if (magic, found_format) != (_MAGIC, JOURNAL_FORMAT):
        raise WrongDirectory(
            f"{path} has format {found_format}; this version supports format {JOURNAL_FORMAT}",
            hint="use the ringlog version that wrote this data directory, or a newer one",
        )
    crc, number = _FIRST_NEEDED.unpack_from(page, _CRC.size + _HEADER.size)
    first_needed = int.from_bytes(number) if crc == crc32c(number, crc32c(fields)) else 0
    return Header(journal_id, size_bytes, first_needed)


def is_blank(data: bytes | memoryview, position: int) -> bool:
    """Return True if the page at `position` begins with a sector of zeros."""
    return data[position : position + len(_BLANK_SECTOR)] == _BLANK_SECTOR


def region_begins(file_bytes: int) -> list[int]:
    """Return where the four regions begin: the two for even frames, then the two for odd ones."""
    region_bytes = (file_bytes - 2 * PAGE_BYTES) // 4
    return [PAGE_BYTES + index * region_bytes for index in range(4)]


def encode_frame(
    entries: list[Entry],
    batches: list[bytes],
    *,
    journal_id: int,
    number: int,
    position: int,
    previous: Table,
) -> tuple[bytes, Table]:
    """Return the whole pages of a frame, and its table for the next frame to repeat."""
    table = _encode_table(entries)
    fields = _FRAME_FIELDS.pack(number, previous.data_position, len(table), len(previous.encoded))
    checked = fields + table + previous.encoded
    prefix = _FRAME_PREFIX.pack(journal_id, crc32c(checked, position, KEEP_GIL))
    frame = b"".join([prefix, checked, *batches])
    padding = bytes(-len(frame) % PAGE_BYTES)
    return frame + padding, Table(table, position + len(prefix) + len(checked))


def decode_frame(journal: memoryview, position: int, journal_id: int) -> Frame | None:
    """Return the frame that begins in the page at `position`, if there is a valid one."""
    found_id, crc = _FRAME_PREFIX.unpack_from(journal, position)
    if found_id != journal_id:
        return None
    fields_at = position + _FRAME_PREFIX.size
    number, previous_data, size, previous_size = _FRAME_FIELDS.unpack_from(journal, fields_at)
    table_at = position + FRAME_HEAD_BYTES
    previous_at = table_at + size
    data_at = previous_at + previous_size
    if crc32c(journal[fields_at:data_at], position) != crc:
        return None
    return Frame(
        number,
        table=Table(bytes(journal[table_at:previous_at]), data_at),
        previous=Table(bytes(journal[previous_at:data_at]), previous_data),
    )
