"""Creating, filling, reusing and removing the `journal` file.

The file is written in full when it is created, so that writing a frame changes no metadata. It has
two halves. One takes frames while the other's batches are written to their segments.

    header | half 0, even frames | half 1, even | half 0, odd frames | half 1, odd | header

Consecutive frames lie far apart, so that a damaged range of the disk does not take both a frame
and the copy of its table.

The journal has a durable mark of its own, which holds its id and the number of the oldest frame
that recovery needs. The mark reveals a lost journal, and keeps older releases out.
"""

import contextlib
from typing import Final, NamedTuple

from ringlog.storage.errors import DamagedState, DiskFull
from ringlog.storage.fs.interface import Directory, SyncedFile
from ringlog.storage.journal.format import (
    EMPTY_TABLE,
    FRAME_HEAD_BYTES,
    JOURNAL_NAME,
    PAGE_BYTES,
    Entry,
    Header,
    encode_frame,
    encode_header,
)
from ringlog.storage.state.durable_marks import FIRST_MARK, JOURNAL_KEY, DurableMarks, Mark
from ringlog.storage.types import Offset, Position

_ZEROS_BYTES: Final = 256 << 10
_MAX_FRAME_BYTES: Final = 256 << 10


class JournalMark(NamedTuple):
    """What the durable marks say about the journal."""

    is_in_use: bool
    journal_id: int
    first_needed: int
    """The number of the oldest frame whose batches may be missing from their segments."""


def load_journal_mark(marks: DurableMarks) -> JournalMark | None:
    """Return the journal's mark, or None if there has never been one or it is lost."""
    with contextlib.suppress(DamagedState):
        if (mark := marks.get(JOURNAL_KEY)) is not None:
            return JournalMark(not mark.clean, mark.segment_base, mark.position.offset)
    return None


def remove_journal(root: Directory, marks: DurableMarks) -> None:
    """Durably remove a journal that holds nothing that is needed. This can be repeated."""
    marks.lower(JOURNAL_KEY, FIRST_MARK)
    root.unlink(JOURNAL_NAME)
    root.sync()


def max_frame_bytes(journal_bytes: int) -> int:
    """Return the size of the largest frame in a journal of this size."""
    pages = min(journal_bytes // 32, _MAX_FRAME_BYTES) // PAGE_BYTES
    return max(pages, 1) * PAGE_BYTES


class _Region:
    """A quarter of the file."""

    __slots__ = ("begin", "end", "next", "used_end")

    def __init__(self, begin: int, size_bytes: int) -> None:
        self.begin = begin
        self.end = begin + size_bytes
        self.next = begin
        self.used_end = begin
        """The end of everything written since the region was last erased, as of the last switch."""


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
        regions = [_Region(PAGE_BYTES + i * region_bytes, region_bytes) for i in range(4)]
        self._marks = marks
        self._id = journal_id
        self._current = (regions[0], regions[2])
        self._other = (regions[1], regions[3])
        self._max_frame_bytes = max_frame_bytes(size_bytes)
        self._number = 1
        self._first_in_current = 1
        self._first_needed = 1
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
            self._save_mark()
        except BaseException:
            self.file.close()
            raise

    def _fill(self, last_page: int) -> None:
        header = encode_header(Header(self._id, last_page + PAGE_BYTES))
        self.file.write(header, 0)
        self._write_zeros(PAGE_BYTES, last_page)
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
        region = self._current[self._number % 2]
        position = region.next
        frame, self._previous = encode_frame(
            entries,
            batches,
            journal_id=self._id,
            number=self._number,
            position=position,
            previous=self._previous,
        )
        self._number += 1
        region.next += len(frame)
        assert region.next <= region.end, "the frame would overwrite others"
        return frame, position

    def switch(self) -> None:
        """Continue in the other half, which must have been released."""
        assert self._first_needed == self._first_in_current, "the other half is still needed"
        for region in self._current:
            region.used_end = max(region.used_end, region.next)
            region.next = region.begin
        self._current, self._other = self._other, self._current
        self._first_in_current = self._number

    def release_other_half(self, *, erase: bool) -> None:
        """Record that the other half's batches are flushed in their segments. Runs on a worker.

        Raises:
            DiskFull, LogDirFailed: A write or flush failed.
        """
        # The mark comes first. Otherwise recovery would take the missing frames for damage.
        self._first_needed = self._first_in_current
        self._save_mark()
        if erase:
            for region in self._other:
                self._write_zeros(region.begin, region.used_end)
                region.used_end = region.begin

    def _save_mark(self) -> None:
        first_needed = Position(Offset(self._first_needed), 0)
        self._marks.lower(JOURNAL_KEY, Mark(first_needed, Offset(self._id), 0, clean=False))

    def _write_zeros(self, begin: int, end: int) -> None:
        for position in range(begin, end, _ZEROS_BYTES):
            self.file.write(bytes(min(_ZEROS_BYTES, end - position)), position)
