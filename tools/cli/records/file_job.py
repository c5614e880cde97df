"""`ringlog produce --job`: send the rows of each file that the job has not stored yet.

A file's position is a number of rows with their checksum. A later run reads those rows again to
compare them, so the file may have grown, or have been corrected further down. A Parquet file cannot
grow, so its checksum covers its bytes, and its stored rows need no decoding.
"""

import dataclasses
import os
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NamedTuple

from msgspec.structs import replace

from ringlog.client.errors import InvalidArgument, RecordTooLarge, RinglogError, reworded
from ringlog.client.jobs.positions import Position
from ringlog.client.jobs.writer import STEP_BYTES, JobWriter, Step
from ringlog.tools.cli.output import counted, say
from ringlog.tools.cli.records.bad_rows import BAD_ROWS_HINT, InputRow, JobBadRows
from ringlog.tools.cli.records.blocks import Block, Rows, with_headers
from ringlog.tools.cli.records.folders import InputFile
from ringlog.tools.cli.records.input_files import InputFiles, ignore
from ringlog.tools.cli.records.input_formats import InputFormat
from ringlog.tools.cli.records.lines import chunks_of
from ringlog.tools.cli.records.tombstones import warn_about_tombstones


class _Resumed(NamedTuple):
    """A file whose stored rows have been passed over."""

    rows: Rows
    position: Position
    is_parquet: bool


@dataclasses.dataclass(kw_only=True, slots=True)
class FileJob:
    """One run over the inputs. The writer has been started."""

    writer: JobWriter
    inputs: InputFiles
    bad_rows: JobBadRows | None
    headers: tuple[tuple[str, bytes], ...]
    partition: int | None
    _has_sent_tombstone: bool = False

    def run(self, on_read: Callable[[int], object]) -> None:
        """Send and commit everything that is new. Raises RinglogError or OSError."""
        pending = {}
        for part, file in self._parts().items():
            status = Path(file.path).stat()
            if self.writer.positions.get(part, Position()).stamp == _stamp(status):
                on_read(status.st_size)
            else:
                pending[part] = file
        self.inputs.check_starts(list(pending.values()))
        self._refuse_renamed(pending)
        try:
            for part, file in pending.items():
                for step in self._steps(part, file, on_read):
                    self.writer.add(step)
        except (RinglogError, OSError):
            self.writer.commit()  # the rows before a bad one; a failed commit has left no steps
            raise
        self.writer.commit()

    def _parts(self) -> dict[str, InputFile]:
        """Return the files by the name of their position.

        A file keeps its position if the command now names a folder further up or down.
        """
        positions = self.writer.positions
        present = {file.name for file in self.inputs.files}
        absent = {name for name, one in positions.items() if one.rows and name not in present}
        by_ending = defaultdict(list)
        for name in sorted(absent):
            for ending in _endings(name):
                by_ending[ending].append(name)
        parts = {}
        for file in self.inputs.files:
            names = [] if file.name in positions else [*_endings(file.name), *by_ending[file.name]]
            matches = (
                one for one in names if one in absent and self._has_rows(file, positions[one])
            )
            part = next(matches, file.name)
            absent.discard(part)
            parts[part] = file
        return parts

    def _refuse_renamed(self, pending: dict[str, InputFile]) -> None:
        """Raise if a file that seems new is a finished one under another name.

        A new file can get a deleted one's inode, and begin with the same rows. So the file must
        also be unmodified, or have been replaced under its old name, as in a rotation of logs.
        """
        positions = self.writer.positions
        by_inode = defaultdict(list)
        for name, one in positions.items():
            if one.rows and one.stamp:
                by_inode[one.stamp.rpartition(":")[2]].append(name)
        for part, file in pending.items():
            if part in positions:
                continue
            status = Path(file.path).stat()
            for old in by_inode[str(status.st_ino)]:
                stored = positions[old]
                is_unmodified = stored.stamp.startswith(f"{status.st_size}:{status.st_mtime_ns}:")
                if (is_unmodified or old in pending) and self._has_rows(file, stored):
                    raise InvalidArgument(
                        f"{file.path} was renamed or linked: job {self.writer.name!r} has sent "
                        f"{counted(stored.rows, 'row')} of it as {old!r}",
                        hint="give it only its old name, or leave it out if it has no new rows; to "
                        f"send all of it again, run: {self.writer.delete_command(part=old)}",
                    )

    def _has_rows(self, file: InputFile, stored: Position) -> bool:
        with Path(file.path).open("rb") as stream:
            reader = self.inputs.reader(file, is_silent=True)
            return _resume(reader, stream, stored, ignore).position.has_rows_of(stored)

    def _steps(
        self, part: str, file: InputFile, on_read: Callable[[int], object]
    ) -> Iterator[Step]:
        stored = self.writer.positions.get(part, Position())
        reader = self.inputs.reader(file)
        with Path(file.path).open("rb") as stream:
            stamp = _stamp(os.fstat(stream.fileno()))  # first, so that a change meanwhile shows
            try:
                resumed = _resume(reader, stream, stored, on_read)
                position = resumed.position
                if not position.has_rows_of(stored):
                    raise self._rewritten(part, stored)
                for step in self._new_steps(part, file, resumed):
                    position = step.position or position
                    yield step
            except (InvalidArgument, RecordTooLarge) as error:
                raise reworded(error, about=file.path) from None
        if reader.has_held_back:
            say(
                f"warning: {file.path}: the last line has no line ending, and is not sent until it "
                "has one; if nothing is writing to the files, add --complete-files"
            )
            stamp = ""
        yield Step(part, replace(position, is_done=not reader.has_held_back, stamp=stamp))

    def _new_steps(self, part: str, file: InputFile, resumed: _Resumed) -> Iterator[Step]:
        rows, position, is_parquet = resumed
        small_blocks = chain.from_iterable(map(_halved, rows.blocks))
        for block, parsed in chain.from_iterable(map(rows.parse, small_blocks)):
            first = position.rows
            if is_parquet:
                position = replace(position, rows=first + len(block.rows))
            else:
                position = position.after(block.rows)
            refuse = partial(self._refuse, part, file, Block(block.numbers, block.rows), first)
            if isinstance(parsed, RinglogError):
                if self.bad_rows is None:
                    raise reworded(parsed, hint=f"{parsed.hint}; {BAD_ROWS_HINT}")
                refuse(0, parsed)
                yield Step(part, position)
                continue
            if not (self._has_sent_tombstone or all(parsed.values)) and None in parsed.values:
                self._has_sent_tombstone = True
                warn_about_tombstones()
            size_bytes = sum(map(len, block.rows))
            if parsed.values is not block.rows:  # both are held until the commit
                size_bytes += sum(map(len, filter(None, parsed.values)))
            records = with_headers(parsed, self.headers)
            yield Step(part, position, records, size_bytes, self.partition, refuse)

    def _refuse(
        self, part: str, file: InputFile, block: Block, first: int, index: int, error: RinglogError
    ) -> None:
        row = InputRow(file.path, block.numbers[index], block.rows[index])
        if self.bad_rows is None:
            hint = f"{error.hint}; {BAD_ROWS_HINT}"
            raise reworded(error, about=f"{row.path}:{row.number}", hint=hint)
        self.bad_rows.add_once(row, error, part, first + index)

    def _rewritten(self, part: str, stored: Position) -> InvalidArgument:
        return InvalidArgument(
            f"the file was rewritten, or is read with other options: job {self.writer.name!r} has "
            f"sent {counted(stored.rows, 'row')} of another {part!r}",
            hint="put that file back, and give new data a new file name; to send all of this one, "
            f"run: {self.writer.delete_command(part=part)}",
        )


def _resume(
    reader: InputFormat, stream: BinaryIO, stored: Position, on_read: Callable[[int], object]
) -> _Resumed:
    """Pass over as many rows as are stored. The caller compares the position with `stored`."""
    if reader.is_parquet(stream):
        checksum = 0
        for chunk in chunks_of(stream, ignore):
            checksum = zlib.crc32(chunk, checksum)
        stream.seek(0)
        reader.skip = stored.rows
        rows = reader.rows(stream, on_read)
        return _Resumed(rows, Position(rows=reader.skipped, checksum=checksum), is_parquet=True)
    rows = reader.rows(stream, on_read)
    position = Position(checksum=zlib.crc32("\n".join(reader.csv_columns).encode()))
    while (left := stored.rows - position.rows) and (block := next(rows.blocks, None)):
        position = position.after(block.rows[:left])
        if left < len(block.rows):
            rows = rows._replace(blocks=chain([block.cut(left)], rows.blocks))
    return _Resumed(rows, position, is_parquet=False)


def _halved(block: Block) -> Iterator[Block]:
    if (middle := len(block.rows) // 2) and sum(map(len, block.rows)) > STEP_BYTES:
        yield from _halved(block.cut(0, middle))
        yield from _halved(block.cut(middle))
    else:
        yield block


def _endings(name: str) -> Iterator[str]:
    """Yield the names that a file has from each folder further down."""
    first, _, rest = name.partition("/")
    if rest and "=" not in first:
        yield rest
        yield from _endings(rest)


def _stamp(status: os.stat_result) -> str:
    """Unlike the time of modification, the time of the last change cannot be set back."""
    return f"{status.st_size}:{status.st_mtime_ns}:{status.st_ctime_ns}:{status.st_ino}"
