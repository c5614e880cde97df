"""Reading the journal that a crash left behind, and telling damage from a torn write.

One frame is written at a time, so only the newest can be torn. Anything wrong in an earlier frame
is damage. An idle broker writes an empty frame after its last one for that reason.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Final

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import ReadFailed
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.journal.file import JournalMark, load_journal_mark
from ringlog.storage.journal.format import (
    JOURNAL_NAME,
    PAGE_BYTES,
    Entry,
    Frame,
    Table,
    decode_frame,
    decode_header,
)
from ringlog.storage.segments.segment import write_whole
from ringlog.storage.state.durable_marks import DURABLE_MARKS_NAME, DurableMarks

_READ_BYTES: Final = 1 << 20


class FoundEntry(msgspec.Struct, frozen=True, gc=False):
    """An entry with its batches."""

    entry: Entry
    batches: bytes | None
    """None if they are damaged."""
    journal_position: int = 0
    is_confirmed: bool = True
    """Whether a later frame shows that this one was written in full."""


class JournalScan(msgspec.Struct):
    """The contents of a journal."""

    entries: list[FoundEntry] = msgspec.field(default_factory=list)
    """The entries of the frames that recovery needs, oldest first. Some may be void."""
    recovered_tables: int = 0
    """The number of damaged frames whose tables were read from the next frame."""
    unknown_loss: str = ""
    """Describes damage that hides which partitions have lost records."""


def scan_journal(root: Directory, marks: DurableMarks) -> JournalScan | None:
    """Read a data directory's journal without changing anything. Return None if it has none.

    Raises:
        WrongDirectory: The journal has a newer format.
        AccessRefused: It cannot be opened.
    """
    mark = load_journal_mark(marks)
    if not root.exists(JOURNAL_NAME):
        return JournalScan(unknown_loss="it is missing") if mark and mark.is_in_use else None
    return _scan(read_journal(root), mark, f"{root.path}/{JOURNAL_NAME}")


def read_journal(root: Directory) -> memoryview:
    """Return the journal's bytes, with zeros in place of unreadable pages."""
    with closing(root.open(JOURNAL_NAME)) as file:
        return _read_all(file)


def scan_copy(journal: bytes, stored_marks: bytes, path: str) -> tuple[JournalScan, DurableMarks]:
    """Decode the contents of a journal and of its `durable-marks`, without touching their files."""
    scratch = MemoryDirectory()
    scratch.create()
    write_whole(scratch, DURABLE_MARKS_NAME, stored_marks)
    marks = DurableMarks.open(scratch)
    return _scan(memoryview(journal), load_journal_mark(marks), path), marks


def _scan(data: memoryview, mark: JournalMark | None, path: str) -> JournalScan:
    """Decode a journal. Without its mark, all frames count and missing ones are not noticed."""
    scan = JournalScan()
    if mark is not None and not mark.is_in_use:
        return scan  # its creation or removal was interrupted
    header = decode_header(data, path) or decode_header(data[-PAGE_BYTES:], path)
    if mark is None:
        frames = _frames(data, header.journal_id) if header else {}
        needed = sorted(frames)
    else:
        frames = _frames(data, mark.journal_id)
        needed = list(range(mark.first_needed, max(frames, default=0) + 1))
        if header is None:
            scan.unknown_loss = "both copies of its header are damaged"
        elif header.journal_id != mark.journal_id:
            scan.unknown_loss = "it is from another data directory or another time"
        elif len(data) < header.size_bytes:
            scan.unknown_loss = f"it has {len(data)} of its {header.size_bytes} bytes"
    for number in needed:
        if number in frames:
            table = frames[number].table
        elif number + 1 in frames:
            table = frames[number + 1].previous
            scan.recovered_tables += 1
        else:
            scan.unknown_loss = scan.unknown_loss or f"frames {number} and {number + 1} are damaged"
            continue
        scan.entries += _entries(data, table, is_confirmed=number < needed[-1])
    return scan


def _frames(data: memoryview, journal_id: int) -> dict[int, Frame]:
    positions = range(PAGE_BYTES, len(data) - PAGE_BYTES + 1, PAGE_BYTES)
    found = (decode_frame(data, position, journal_id) for position in positions)
    return {frame.number: frame for frame in found if frame is not None}


def _entries(data: memoryview, table: Table, *, is_confirmed: bool) -> Iterator[FoundEntry]:
    position = table.data_position
    for entry in table.entries():
        batches = bytes(data[position : position + entry.size_bytes])
        if len(batches) == entry.size_bytes and crc32c(batches) == entry.crc:
            yield FoundEntry(entry, batches, position, is_confirmed)
        elif is_confirmed:
            yield FoundEntry(entry, None, position)
        position += entry.size_bytes


def _read_all(file: File) -> memoryview:
    data = bytearray()
    for position in range(0, file.size_bytes(), _READ_BYTES):
        try:
            data += file.pread(_READ_BYTES, position)
        except ReadFailed:
            end = min(position + _READ_BYTES, file.size_bytes())
            data += b"".join(_read_page(file, page) for page in range(position, end, PAGE_BYTES))
    return memoryview(data)


def _read_page(file: File, position: int) -> bytes:
    try:
        return file.pread(PAGE_BYTES, position)
    except ReadFailed:
        return bytes(PAGE_BYTES)
