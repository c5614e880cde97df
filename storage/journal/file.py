"""Creating, filling, reusing and removing the `journal` file.

The file is written in full when it is created, so that writing a frame changes no metadata. It has
two halves. One takes frames while the other's batches are written to their segments.

    header | half 0, even frames | half 1, even | half 0, odd frames | half 1, odd | header

Consecutive frames lie far apart, so that a damaged range of the disk does not take both a frame
and the copy of its table.

The journal has a durable mark of its own, which holds its id and the range of frames that recovery
must find. The mark reveals a lost or outdated journal, and keeps releases without a journal out.
"""

import contextlib
import threading
from typing import Final, NamedTuple

from ringlog.storage.errors import DamagedState, DiskFull
from ringlog.storage.fs.interface import Directory, SyncedFile
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX
from ringlog.storage.journal.format import (
    EMPTY_TABLE,
    FILLER,
    FRAME_HEAD_BYTES,
    JOURNAL_NAME,
    PAGE_BYTES,
    Entry,
    Header,
    encode_frame,
    encode_header,
    is_blank,
    region_begins,
)
from ringlog.storage.segments.segment import write_whole
from ringlog.storage.state.durable_marks import FIRST_MARK, JOURNAL_KEY, DurableMarks, Mark
from ringlog.storage.types import Offset, Position

_TEMPORARY_NAME: Final = JOURNAL_NAME + TEMPORARY_SUFFIX
_ERASE_BYTES: Final = 256 << 10
_MAX_FRAME_BYTES: Final = 256 << 10


class JournalMark(NamedTuple):
    """What the durable marks say about the journal."""

    is_in_use: bool
    journal_id: int
    first_needed: int
    """The number of the oldest frame whose batches may be missing from their segments."""
    written_end: int
    """All frames before this one were durable. 0 in a journal that stores no end."""
    is_copy: bool
    """Whether the mark was written to another file, so that this data directory is a copy."""


def load_journal_mark(marks: DurableMarks) -> JournalMark | None:
    """Return the journal's mark, or None if there has never been one or it is lost."""
    with contextlib.suppress(DamagedState):
        if (mark := marks.get(JOURNAL_KEY)) is not None:
            inodes = {mark.position.own, marks.found_inode}
            return JournalMark(
                is_in_use=not mark.clean,
                journal_id=mark.segment_base,
                first_needed=mark.position.offset,
                written_end=mark.position_bytes,
                is_copy=0 not in inodes and len(inodes) > 1,
            )
    return None


def _mark_in_use(journal_id: int, *, first_needed: int, written_end: int, inode: int = 0) -> Mark:
    return Mark(Position(Offset(first_needed), inode), Offset(journal_id), written_end, clean=False)


def remove_journal(root: Directory, marks: DurableMarks) -> None:
    """Durably remove a journal that holds nothing that is needed. This can be repeated."""
    marks.lower(JOURNAL_KEY, FIRST_MARK)
    if root.exists(_TEMPORARY_NAME):
        root.unlink(_TEMPORARY_NAME)
    root.unlink(JOURNAL_NAME)
    root.sync()


def replace_journal(
    root: Directory, marks: DurableMarks, entries: list[Entry], batches: list[bytes]
) -> None:
    """Atomically replace a retired journal, if it has a mark, with one of only these entries.

    Raises:
        DiskFull, LogDirFailed: A write or flush failed. One of the two journals is in place.
    """
    mark = load_journal_mark(marks)
    if mark is None:
        return  # only the mark could say which journal this is
    # The new file is also valid under the old mark, because its header releases all older frames.
    number = max(mark.first_needed, mark.written_end)
    number += number % 2
    data = encode_journal(entries, batches, journal_id=mark.journal_id, number=number)
    marks.flush()  # these marks vouch for the batches that are left out
    try:
        write_whole(root, _TEMPORARY_NAME, data, sync=True)
    except DiskFull:
        root.unlink(_TEMPORARY_NAME)
        raise
    root.rename(_TEMPORARY_NAME, JOURNAL_NAME)
    root.sync()
    new_mark = _mark_in_use(mark.journal_id, first_needed=number, written_end=number + 1)
    marks.lower(JOURNAL_KEY, new_mark)


def encode_journal(
    entries: list[Entry], batches: list[bytes], *, journal_id: int, number: int
) -> bytes:
    """Return a whole journal with all entries in the even frame `number`, and an empty frame."""
    even, table = encode_frame(
        entries,
        batches,
        journal_id=journal_id,
        number=number,
        position=PAGE_BYTES,
        previous=EMPTY_TABLE,
    )
    half_bytes = 2 * len(even)
    odd, _ = encode_frame(
        [],
        [],
        journal_id=journal_id,
        number=number + 1,
        position=PAGE_BYTES + half_bytes,
        previous=table,
    )
    header = encode_header(Header(journal_id, 2 * (PAGE_BYTES + half_bytes), first_needed=number))
    return header + even.ljust(half_bytes, FILLER) + odd.ljust(half_bytes, FILLER) + header


def max_frame_bytes(journal_bytes: int) -> int:
    """Return the size of the largest frame in a journal of this size."""
    pages = min(journal_bytes // 32, _MAX_FRAME_BYTES) // PAGE_BYTES
    return max(pages, 1) * PAGE_BYTES


class _Region:
    """A quarter of the file."""

    __slots__ = ("begin", "end", "has_blank_page", "next", "round_end", "used_end")

    def __init__(self, begin: int, size_bytes: int) -> None:
        self.begin = begin
        self.end = begin + size_bytes
        self.next = begin
        self.round_end = begin
        """The end of the frames from the region's latest use, as of the last switch."""
        self.used_end = begin
        """The end of everything written since the region was last erased, as of the last switch."""
        self.has_blank_page = False
        """Whether zeros in a record would pass for a lost frame, once the region is reused."""


class JournalFile:
    """An open journal. The reactor fills one half, while a worker may release the other."""

    def __init__(
        self, root: Directory, marks: DurableMarks, *, size_bytes: int, journal_id: int
    ) -> None:
        """Create the file durably, on a worker. No earlier journal may be in use.

        Raises:
            DiskFull: There is no space. Call `remove_journal` before trying again.
            LogDirFailed: A write or flush failed.
        """
        region_bytes = size_bytes // (4 * PAGE_BYTES) * PAGE_BYTES
        self._file_bytes = 4 * region_bytes + 2 * PAGE_BYTES
        regions = [_Region(begin, region_bytes) for begin in region_begins(self._file_bytes)]
        self._marks = marks
        self._marks_inode = marks.inode()
        self._id = journal_id
        self._current = (regions[0], regions[2])
        self._other = (regions[1], regions[3])
        self._max_frame_bytes = max_frame_bytes(size_bytes)
        self.next_number = 1
        self._first_in_current = 1
        # Two workers may write the mark at once. The lock also guards the mark's two fields.
        self._mark_lock = threading.Lock()
        self._first_needed = 1
        self._written_end = 1
        self._previous = EMPTY_TABLE
        self.file: SyncedFile = root.open_synced(JOURNAL_NAME)
        try:
            self._fill(regions[-1].end)
        except DiskFull:
            self.file.close()
            root.unlink(JOURNAL_NAME)  # the mark is not in use yet, and the space is needed
            raise
        try:
            root.sync()
            marks.lower(JOURNAL_KEY, self._mark())
        except BaseException:
            self.file.close()
            raise

    def _fill(self, last_page: int) -> None:
        header = encode_header(Header(self._id, self._file_bytes))
        self.file.write(header, 0)
        self._erase(PAGE_BYTES, last_page)
        self.file.write(header, last_page)

    def room_bytes(self) -> int:
        """Return the space in the next frame for entries, or -1 if this half is full.

        Both regions must have room, so that an empty frame can always follow one with entries.
        """
        even, odd = self._current
        if min(even.end - even.next, odd.end - odd.next) < self._max_frame_bytes:
            return -1
        return self._max_frame_bytes - FRAME_HEAD_BYTES - len(self._previous.encoded)

    def add_frame(self, entries: list[Entry], batches: list[bytes]) -> tuple[bytes, int]:
        """Return the next frame and its position. The previous frame must be durable."""
        region = self._current[self.next_number % 2]
        position = region.next
        frame, self._previous = encode_frame(
            entries,
            batches,
            journal_id=self._id,
            number=self.next_number,
            position=position,
            previous=self._previous,
        )
        self.next_number += 1
        region.next += len(frame)
        assert region.next <= region.end, "the frame would overwrite others"
        if len(frame) > PAGE_BYTES:
            pages = range(PAGE_BYTES, len(frame), PAGE_BYTES)
            region.has_blank_page |= any(is_blank(frame, page) for page in pages)
        return frame, position

    def mark_written(self, end: int) -> None:
        """Record that the frames before number `end` are durable. Runs on a worker.

        Raises:
            DiskFull, LogDirFailed: A write or flush failed.
        """
        with self._mark_lock:
            self._written_end = end
            self._marks.put(JOURNAL_KEY, self._mark())
        self._marks.flush()

    def switch(self) -> None:
        """Continue in the other half, which must have been released."""
        assert self._first_needed == self._first_in_current, "the other half is still needed"
        for region in self._current:
            region.used_end = max(region.used_end, region.next)
            region.round_end = region.next
            region.next = region.begin
        self._current, self._other = self._other, self._current
        self._first_in_current = self.next_number

    def release_other_half(self) -> None:
        """Record that the other half's batches are flushed in their segments. Runs on a worker.

        Raises:
            DiskFull, LogDirFailed: A write or flush failed.
        """
        # The mark comes first. Otherwise recovery would take the missing frames for damage.
        with self._mark_lock:
            self._first_needed = self._first_in_current
            self._marks.lower(JOURNAL_KEY, self._mark())
        # A program that is copying the data directory may have read the old mark already. It reads
        # the last page after the frames, so that page explains any that it finds overwritten.
        header = Header(self._id, self._file_bytes, self._first_needed)
        self.file.write(encode_header(header), self._file_bytes - PAGE_BYTES)
        # That program may also have read a segment before this checkpoint. So the released frames
        # stay until the half's next use, and only what that did not overwrite is erased.
        for region in self._other:
            kept_end = region.begin if region.has_blank_page else region.round_end
            self._erase(kept_end, region.used_end)
            region.used_end = kept_end
            region.has_blank_page = False

    def _mark(self) -> Mark:
        return _mark_in_use(
            self._id,
            first_needed=self._first_needed,
            written_end=self._written_end,
            inode=self._marks_inode,
        )

    def _erase(self, begin: int, end: int) -> None:
        for position in range(begin, end, _ERASE_BYTES):
            self.file.write(FILLER * min(_ERASE_BYTES, end - position), position)
