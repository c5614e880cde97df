"""Compare a file's rows with a position, or with those of another file.

A position is a number of rows with their checksum. A later run reads those rows again, so the file
may have grown or been compressed. A Parquet file cannot grow, so its checksum covers its bytes, and
its stored rows need no decoding.
"""

import dataclasses
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import chain
from typing import BinaryIO, NamedTuple

from msgspec.structs import replace

from ringlog.client.errors import InvalidArgument, RecordTooLarge, reworded
from ringlog.client.jobs.positions import Position
from ringlog.services.files.blocks import Block, Rows
from ringlog.services.files.folders import CsvHeader
from ringlog.services.files.formats.input_formats import CSV_FORMS, InputFormat
from ringlog.services.files.formats.lines import chunks_of
from ringlog.services.files.input_files import InputFiles, ignore
from ringlog.services.files.jobs.snapshots import Snapshot

UNREADABLE = (InvalidArgument, RecordTooLarge)


class Resumed(NamedTuple):
    """A file whose stored rows have been passed over."""

    reader: InputFormat
    rows: Rows
    position: Position
    """It is one row short if the last stored row had no line ending, and has grown since."""
    is_parquet: bool


def resume(
    reader: InputFormat, stream: BinaryIO, stored: Position, on_read: Callable[[int], object]
) -> Resumed | None:
    """Pass over the stored rows. Return None if the file does not begin with them."""
    if reader.is_parquet(stream):
        checksum = _checksum_of_bytes(stream)
        reader.skip = stored.rows
        rows = reader.rows(stream, on_read)
        position = Position(rows=reader.skipped, checksum=checksum)
        resumed = Resumed(reader, rows, position, is_parquet=True)
        return resumed if position.has_rows_of(stored) else None
    may_grow = reader.may_grow
    reader.may_grow = may_grow and not stored.rows  # a stored row counts without its line ending
    rows = reader.rows(stream, on_read)
    found = _pass_over(rows.blocks, _start(reader), stored)
    reader.may_grow = may_grow
    if found is not None:
        position, blocks = found
        return Resumed(reader, rows._replace(blocks=blocks), position, is_parquet=False)
    if reader.has_skipped_hole and reader.skips_hole:
        # Release 0.6.0 stored the NULs as part of the first row.
        stream.seek(0)
        return resume(dataclasses.replace(reader, skips_hole=False), stream, stored, ignore)
    if reader.csv_columns and not reader.has_old_rows:
        # The position may have been stored before 0.13.0.
        stream.seek(0)
        with suppress(*UNREADABLE):  # those releases could not read this file, so it is another
            return resume(dataclasses.replace(reader, has_old_rows=True), stream, stored, ignore)
    return None


def advanced(position: Position, block: Block, *, is_parquet: bool) -> Position:
    """Return the position after the rows of a block."""
    if is_parquet:
        return replace(position, rows=position.rows + len(block.rows))
    return position.after(block.rows)


def _pass_over(
    blocks: Iterator[Block], position: Position, stored: Position
) -> tuple[Position, Iterator[Block]] | None:
    if not stored.rows:
        return position, blocks
    for block in blocks:
        count = stored.rows - position.rows
        if count > len(block.rows):
            position = position.after(block.rows)
            continue
        before = position.after(block.rows[: count - 1])
        last = block.rows[count - 1]
        sent = last[: stored.file.open_bytes] if stored.file and stored.file.open_bytes else last
        # The row may have been sent before the CR of its line ending was written.
        if any(before.after([one]).has_rows_of(stored) for one in (last, last.removesuffix(b"\r"))):
            rest = [block.cut(count)] if count < len(block.rows) else []
            return before.after([last]), chain(rest, blocks)
        if before.after([sent]).has_rows_of(stored):
            return before, chain([block.cut(count - 1)], blocks)
        break
    return None


def _start(reader: InputFormat) -> Position:
    return Position(checksum=zlib.crc32("\n".join(reader.csv_columns).encode()))


def _checksum_of_bytes(stream: BinaryIO) -> int:
    checksum = 0
    for chunk in chunks_of(stream, ignore):
        checksum = zlib.crc32(chunk, checksum)
    stream.seek(0)
    return checksum


class Contents:
    """Reads files in silence. Its methods raise an error of `UNREADABLE` that names the file."""

    def __init__(self, inputs: InputFiles) -> None:
        self._inputs = inputs
        self.head = cache(self._head)
        self.end = cache(self._end)

    def _end(self, file: Snapshot) -> Position:
        """Return the position after all rows of a file that has its own header."""
        with self._opened(file, None) as (reader, stream):
            resumed = resume(reader, stream, Position(), ignore)
            assert resumed is not None, "every file begins with no rows"
            position = resumed.position
            for block in resumed.rows.blocks:
                position = advanced(position, block, is_parquet=resumed.is_parquet)
            return position

    def _head(
        self, file: Snapshot, header: CsvHeader | None, *, has_old_rows: bool = False
    ) -> int | None:
        """Return a checksum of the first row, or None if that is unfinished or unreadable."""
        with suppress(*UNREADABLE), self._opened(file, header) as (reader, stream):
            reader.has_old_rows = has_old_rows
            if not reader.is_parquet(stream):
                block = next(reader.rows(stream, ignore).blocks, None)
                return None if block is None or reader.has_open_end else zlib.crc32(block.rows[0])
        return None

    def has_no_rows(self, file: Snapshot) -> bool:
        """Return True for an empty file or archive, and False for one that is unreadable."""
        with suppress(*UNREADABLE), self._opened(file, None) as (reader, stream):
            return next(reader.rows(stream, ignore).blocks, None) is None
        return False

    def header(self, file: Snapshot, earlier: CsvHeader | None) -> CsvHeader | None:
        """Return a file's CSV header, or else the `earlier` one of its log."""
        with suppress(*UNREADABLE), self._opened(file, earlier) as (reader, stream):
            if reader.kind in CSV_FORMS:
                reader.rows(stream, ignore)
                return reader.csv_header if reader.csv_columns else earlier
        return earlier

    def begins_with(self, file: Snapshot, stored: Position) -> bool:
        """Return True if a file begins with the rows of a position."""
        with self._opened(file, stored.file.header if stored.file else None) as (reader, stream):
            return resume(reader, stream, stored, ignore) is not None

    def has_grown_last_row(self, file: Snapshot, stored: Position) -> bool:
        """Return True if a file has the rows of a position, but the last one has become longer."""
        with suppress(*UNREADABLE), self._opened(file, None) as (reader, stream):
            resumed = resume(reader, stream, stored, ignore)
            return resumed is not None and resumed.position.rows < stored.rows
        return False

    def as_copy(
        self, file: Snapshot, original: Snapshot, header: CsvHeader | None
    ) -> Position | None:
        """Return the position after a file's whole rows, if `original` begins with all it has."""
        with (
            self._opened(file, header) as (reader, stream),
            self._opened(original, header) as (other, theirs),
        ):
            blocks = reader.rows(stream, ignore).blocks
            expected = (row for block in other.rows(theirs, ignore).blocks for row in block.rows)
            position = _start(reader)
            if reader.csv_columns != other.csv_columns:
                return None
            for block in blocks:
                found = [next(expected, None) for _ in block.rows]
                if reader.has_open_end:  # the copy may have been made in the middle of a line
                    is_start = found[-1] is not None and found[-1].startswith(block.rows[-1])
                    return position if is_start else None
                if found != list(block.rows):
                    return None
                position = position.after(block.rows)
            stream.seek(0)
            if reader.is_parquet(stream):
                position = Position(rows=position.rows, checksum=_checksum_of_bytes(stream))
        return position if position.rows else None

    @contextmanager
    def _opened(
        self, file: Snapshot, header: CsvHeader | None
    ) -> Iterator[tuple[InputFormat, BinaryIO]]:
        reader = self._inputs.reader(file.file._replace(header=header), is_silent=True)
        reader.may_grow = False
        try:
            with file.open() as stream:
                yield reader, stream
        except UNREADABLE as error:
            raise reworded(error, about=file.file.path) from None
