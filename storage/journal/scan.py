"""Reading the journal that a crash left behind, and telling damage from a torn write.

One frame is written at a time, so only the newest can be torn. An idle broker writes an empty frame
after its last one for that reason. The newest readable frame is the true end, unless:

- the journal's mark names a later one, or
- the places of the next two frames are blank. Free pages never are, and a torn write touches one.

Anything wrong in an earlier frame is damage, with one exception. A file copy of a running broker
reads each page at another time, so it has gaps among the frames that were written meanwhile. Those
are newer than the mark, and their places are not blank. The journal ends at such a gap.

If the mark shows that the data directory is a copy, the journal may also be older than the mark, or
newer than the segments.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Final

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import ReadFailed
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.fs.memory import MemoryDirectory
from ringlog.storage.journal.copies import bytes_past_mark, count_before_hole
from ringlog.storage.journal.file import JournalMark, load_journal_mark
from ringlog.storage.journal.format import (
    JOURNAL_NAME,
    PAGE_BYTES,
    Entry,
    Frame,
    Table,
    decode_frame,
    decode_header,
    is_blank,
    region_begins,
)
from ringlog.storage.segments.segment import write_whole
from ringlog.storage.state.durable_marks import DURABLE_MARKS_NAME, DurableMarks, MarkKey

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
    damaged_headers: int = 0
    ends_at_gap: bool = False
    """Whether frames after a gap were left out. Their records may have been acknowledged."""
    is_newer_than_mark: bool = False
    """Whether a checkpoint has released frames that the mark still asks for."""
    incomplete: list[str] = msgspec.field(default_factory=list)
    """The partitions of a copy that lack records which may be older than the copy."""

    @property
    def copy_note(self) -> str:
        """Describes the signs of a copy of a running broker, or is empty."""
        notes = []
        if self.ends_at_gap:
            notes.append(
                "has a gap among its newest frames, as in a copy of a running broker, and the "
                "records after it are left out; if this is not such a copy, check the disk"
            )
        if self.is_newer_than_mark:
            notes.append(
                f"is newer than {DURABLE_MARKS_NAME}, as in a copy of a running broker; partitions "
                "that were copied before it may lack their newest records"
            )
        return "; it also ".join(notes)


def scan_journal(root: Directory, marks: DurableMarks) -> JournalScan | None:
    """Read a data directory's journal without changing anything. Return None if it has none.

    Raises:
        WrongDirectory: The journal has a newer format.
        AccessRefused: It cannot be opened.
    """
    mark = load_journal_mark(marks)
    if not root.exists(JOURNAL_NAME):
        return JournalScan(unknown_loss="it is missing") if mark and mark.is_in_use else None
    scan = _scan(read_journal(root), mark, f"{root.path}/{JOURNAL_NAME}")
    if mark is not None and mark.is_copy and not scan.unknown_loss:
        _end_at_holes(root, marks, scan)
    return scan


def _end_at_holes(root: Directory, marks: DurableMarks, scan: JournalScan) -> None:
    """Leave out the entries of a copy that were written after their segments had been copied."""
    by_partition: dict[MarkKey, list[Entry]] = {}
    for found in scan.entries:
        key = found.entry.key
        if 0 < marks.sequence(key) <= found.entry.mark_sequence:
            by_partition.setdefault(key, []).append(found.entry)
    late: set[Entry] = set()
    for key, entries in by_partition.items():
        directory = root.subdirectory(entries[0].directory)
        after_hole = entries[count_before_hole(directory, entries) :]
        mark = marks.get(key)
        if not after_hole or mark is None or (grown := bytes_past_mark(directory, mark)) < 0:
            continue
        # The records from before the copy are in the frames that the mark asks for. They are also
        # in a segment that has grown since, because a write job begins with all journaled batches.
        if grown or not scan.is_newer_than_mark:
            late.update(after_hole)
        else:
            scan.incomplete.append(entries[0].directory)  # replay turns the hole into damage
    if late:
        scan.entries = [found for found in scan.entries if found.entry not in late]
        scan.ends_at_gap = True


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
    copies = (decode_header(data, path), decode_header(data[-PAGE_BYTES:], path))
    header = copies[1] or copies[0]
    if mark is None:
        frames = _frames(data, header.journal_id) if header else {}
        newest = max(frames, default=0)
        for number in sorted(frames):
            scan.entries += _entries(data, frames[number].table, is_confirmed=number < newest)
        return scan
    scan.damaged_headers = copies.count(None)
    if header is None:
        scan.unknown_loss = "both copies of its header are damaged"
    elif any(copy.journal_id != mark.journal_id for copy in copies if copy is not None):
        scan.unknown_loss = "it is from another data directory or another time"
    elif len(data) < header.size_bytes:
        scan.unknown_loss = f"it has {len(data)} of its {header.size_bytes} bytes"
    elif header.first_needed > mark.first_needed and not (
        # The segments of a copy may need released frames, so use those if they are still there.
        mark.is_copy and _NeededFrames(data, mark).are_whole_before(header.first_needed)
    ):
        scan.is_newer_than_mark = True
        mark = mark._replace(first_needed=header.first_needed)
    _NeededFrames(data, mark).read_into(scan)
    return scan


class _NeededFrames:
    """The frames that no checkpoint has released."""

    def __init__(self, data: memoryview, mark: JournalMark) -> None:
        self._data = data
        self._mark = mark
        found = _frames(data, mark.journal_id)
        self._frames = {number: found[number] for number in found if number >= mark.first_needed}
        self._newest = max(self._frames, default=mark.first_needed - 1)

    def read_into(self, scan: JournalScan) -> None:
        """Add the entries and the damage to `scan`."""
        scan.unknown_loss = scan.unknown_loss or self._lost_end(scan)
        for number in range(self._mark.first_needed, self._newest + 1):
            entries = self._entries_of(number)
            if not _is_whole(entries) and not scan.unknown_loss and self._is_gap_of_a_copy(number):
                scan.ends_at_gap = True
                return
            if entries is None:
                loss = f"frames {number} and {number + 1} are damaged"
                scan.unknown_loss = scan.unknown_loss or loss
                continue
            scan.recovered_tables += number not in self._frames
            scan.entries += entries
        scan.ends_at_gap = self._is_older_than_mark() and not scan.unknown_loss

    def are_whole_before(self, end: int) -> bool:
        """Return True if all needed frames before number `end` are intact."""
        numbers = range(self._mark.first_needed, end)
        return all(one in self._frames and _is_whole(self._entries_of(one)) for one in numbers)

    def _is_older_than_mark(self) -> bool:
        return self._newest + 1 < self._mark.written_end

    def _entries_of(self, number: int) -> list[FoundEntry] | None:
        """Return a frame's entries, or None if both copies of its table are lost."""
        if number in self._frames:
            table = self._frames[number].table
        elif number + 1 in self._frames:
            table = self._frames[number + 1].previous
        else:
            return None
        is_confirmed = number < max(self._newest, self._mark.written_end)
        return list(_entries(self._data, table, is_confirmed=is_confirmed))

    def _lost_end(self, scan: JournalScan) -> str:
        """Describe why the newest readable frame is not the true end, or return ""."""
        end = self._newest + 1
        if not self._mark.written_end:  # such a journal's free pages are blank
            is_wiped = scan.damaged_headers and not self._frames
            return "a header is damaged and no frame is left" if is_wiped else ""
        if self._is_older_than_mark() and not self._mark.is_copy:
            return f"frames {end} to {self._mark.written_end - 1} are missing from its end"
        if self._has_blank_place(end) and self._has_blank_place(end + 1):
            return f"it is blank from frame {end} on"
        return ""

    def _is_gap_of_a_copy(self, number: int) -> bool:
        """Return True if an incomplete frame may have been read before it was written."""
        if not self._mark.written_end:
            return False
        if number < self._mark.written_end:
            # The journal must have been copied before the mark. One bad frame is still damage.
            if not self._mark.is_copy:
                return False
            if self._is_older_than_mark():
                return not self._has_blank_place(number)
            if number + 2 in self._frames:
                return False
        if number in self._frames:
            # If it was read during its write, its neighbour in the file was not written yet.
            number += 2
            if number in self._frames or number > self._newest:
                return False
        return not self._has_blank_place(number)

    def _has_blank_place(self, number: int) -> bool:
        """Return True if a page on which this frame could begin is blank or unreadable.

        A frame begins a region, or follows its neighbour, which is two frames older.
        """
        begins = region_begins(len(self._data))
        places = begins[2:] if number % 2 else begins[:2]
        for earlier in range(number - 2, self._mark.first_needed - 1, -2):
            if earlier in self._frames:
                places.append(self._frames[earlier].end_position())
                break
        return any(is_blank(self._data, place) for place in places)


def _is_whole(entries: list[FoundEntry] | None) -> bool:
    return entries is not None and all(one.batches is not None for one in entries)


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
