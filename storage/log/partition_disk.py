"""The on-disk side of a partition's log, used by write jobs and by recovery.

`PartitionDisk` keeps the state that workers need between jobs: the open `raft-log`, the unflushed
files, the latest durable mark and the stored `start-state`. The reactor does none of this I/O. See
"Write order" in docs/internals/storage.md.

- Control entries are flushed before any later batch is written.
- `marked` never exceeds the flushed position, and neither slot of the durable mark exceeds
  `marked`.
- Files below `start.base` are not needed and may or may not still exist.
"""

from typing import Final

import msgspec

from ringlog.storage.fs.interface import File
from ringlog.storage.log.deleted_segments import DeletedSegments
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.segments.segment import (
    CACHE_SUFFIXES,
    LOG_SUFFIX,
    SEGMENT_SUFFIXES,
    PartitionFiles,
    Segment,
    segment_base,
    segment_name,
)
from ringlog.storage.state.durable_marks import DurableMarks, Mark, MarkKey
from ringlog.storage.state.offset_ceiling import OffsetCeiling
from ringlog.storage.state.raft_log import RAFT_LOG_NAME
from ringlog.storage.state.start_state import StartState, save_start_state
from ringlog.storage.types import LOG_BEGIN, Buffer, Offset, Position

RAFT_LOG_NEW_NAME: Final = f"{RAFT_LOG_NAME}.new"


class PartitionDisk:
    """File operations on one partition. Only one job at a time may use it."""

    __slots__ = (
        "_dirty",
        "_dirty_caches",
        "_pinned_segment",
        "_raft_dirty",
        "_raft_file",
        "_raft_size",
        "ceiling",
        "deleted",
        "files",
        "key",
        "last_written",
        "marked",
        "marks",
        "start",
    )  # fmt: skip

    def __init__(self, files: PartitionFiles, marks: DurableMarks, key: MarkKey) -> None:
        self.files = files
        self.marks = marks
        self.key = key
        self.deleted = DeletedSegments(files)
        self.ceiling: OffsetCeiling | None = None
        """Set only for an in-memory partition, whose offsets cannot be recovered from files."""
        self.start: StartState | None = None
        self.marked = LOG_BEGIN
        self.last_written: Segment | None = None
        self._raft_file: File | None = None
        self._raft_size = 0
        self._pinned_segment = LOG_BEGIN.offset
        self._raft_dirty = False
        self._dirty: dict[int, Segment] = {}
        self._dirty_caches: list[File] = []

    # -- control entries

    def open_raft_log(self, size_bytes: int) -> File:
        """Open `raft-log` for appending at byte `size_bytes`."""
        self._raft_file = self.files.directory.open(RAFT_LOG_NAME)
        self._raft_size = size_bytes
        return self._raft_file

    def append_control(self, data: bytes) -> None:
        """Append encoded control entries to `raft-log` without flushing."""
        assert self._raft_file is not None
        self._raft_file.pwrite([data], self._raft_size)
        self._raft_size += len(data)
        self._raft_dirty = True

    def sync_control(self) -> None:
        """Flush `raft-log` if it has unflushed entries. Raises LogDirFailed on failure."""
        if self._raft_dirty:
            assert self._raft_file is not None
            self._raft_file.sync()
            self._raft_dirty = False

    def truncate_control(self, size_bytes: int) -> None:
        """Truncate `raft-log` and flush it."""
        assert self._raft_file is not None
        assert size_bytes <= self._raft_size, f"{size_bytes} > {self._raft_size}"
        self._raft_file.truncate(size_bytes)
        self._raft_file.sync()
        self._raft_size, self._raft_dirty = size_bytes, False

    def replace_control(self, data: bytes) -> None:
        """Replace the contents of `raft-log` atomically and durably."""
        directory = self.files.directory
        new = directory.open(RAFT_LOG_NEW_NAME, create=True)
        new.truncate(0)
        new.pwrite([data], 0)
        new.sync()
        if self._raft_file is not None:
            self._raft_file.close()
        directory.rename(RAFT_LOG_NEW_NAME, RAFT_LOG_NAME)
        directory.sync()
        # The open file stays valid across the rename.
        self._raft_file, self._raft_size, self._raft_dirty = new, len(data), False

    # -- batches

    def write_batches(self, segment: Segment, position: int, buffers: list[Buffer]) -> None:
        """Flush pending control entries, then write batches at byte `position` of `segment`."""
        self.sync_control()
        segment.file(self.files).pwrite(buffers, position)
        segment.note_written(buffers, position)
        self.last_written = segment
        self._dirty[id(segment)] = segment

    def sync_segment(self, segment: Segment) -> None:
        """Flush `segment` if it has unflushed writes. Raises LogDirFailed on failure."""
        if id(segment) in self._dirty:
            segment.file(self.files).sync()
            del self._dirty[id(segment)]

    def forget_dirty(self) -> None:
        """Stop tracking unflushed segments. The caller must flush or remove all of them."""
        self._dirty.clear()

    def flush_with_job(self, name: str) -> None:
        """Add a cache file to `dirty_files`. The job must be one that is flushed."""
        self._dirty_caches.append(self.files.directory.open(name))

    def dirty_files(self) -> list[File]:
        """Return the files that have unflushed writes, with `raft-log` first."""
        files = [segment.file(self.files) for segment in self._dirty.values()]
        if self._raft_dirty:
            assert self._raft_file is not None
            files.insert(0, self._raft_file)
        return files + self._dirty_caches

    def note_synced(self) -> None:
        """Record that all of `dirty_files` have been flushed."""
        self._dirty.clear()
        self._raft_dirty = False
        while self._dirty_caches:
            self._dirty_caches.pop().close()

    # -- durable mark and directory entries

    def put_mark(self, mark: Mark) -> None:
        """Advance the durable mark, including the last segment's CRC if it is known."""
        assert mark.position >= self.marked, "only set_mark may lower the durable mark"
        last = self.last_written
        if last is not None and (last.base_offset, last.written_crc_size) == (
            mark.segment_base,
            mark.position_bytes,
        ):
            mark = msgspec.structs.replace(mark, segment_crc=last.written_crc)
        elif mark.position_bytes == 0:
            mark = msgspec.structs.replace(mark, segment_crc=self.files.seed)
        self.marks.put(self.key, mark)
        self.marked = mark.position

    def set_mark(self, mark: Mark) -> None:
        """Write and flush both slots of the durable mark. Unlike `put_mark`, this can lower it."""
        self.marks.lower(self.key, mark)
        self.marked, self._pinned_segment = mark.position, mark.segment_base

    def pin_mark(self, segment_begin: Position) -> None:
        """Flush both slots of the mark in or after the segment that begins at `segment_begin`.

        A mark holds a byte position in its segment, so only earlier segments may be rewritten. They
        are closed, and were flushed when they rolled.
        """
        if self._pinned_segment >= segment_begin.offset:
            return
        mark = self.marks.get(self.key)
        if mark is None or mark.segment_base < segment_begin.offset:
            self.sync_control()
            mark = Mark(max(segment_begin, self.marked), segment_begin.offset, 0, clean=False)
        self.set_mark(mark)

    def save_start(self, start: StartState) -> None:
        """Replace `start-state` durably."""
        save_start_state(self.files.directory, start, seed=self.files.seed)
        self.start = start

    def remove_segments(self, bases: list[Offset]) -> None:
        """Durably remove the segments with these base offsets, newest first, with their caches."""
        directory = self.files.directory
        with self.files.open_lock:
            for base in sorted(bases, reverse=True):
                for suffix in reversed(SEGMENT_SUFFIXES):
                    directory.unlink(segment_name(base, suffix))
        directory.sync()

    def remove_caches(self, base: Offset) -> None:
        """Remove a segment's seal and indexes. The caller must sync the directory."""
        for suffix in CACHE_SUFFIXES:
            self.files.directory.unlink(segment_name(base, suffix))

    def remove_producers(self) -> None:
        """Remove the producer snapshot files. The caller must sync the directory."""
        for name in PRODUCER_CACHES:
            self.files.directory.unlink(name)

    def segment_bases(self) -> list[Offset]:
        """Return the sorted base offsets of all `.log` files."""
        bases = (segment_base(name, LOG_SUFFIX) for name in self.files.directory.names())
        return sorted(base for base in bases if base is not None)

    def cache_bases(self) -> list[Offset]:
        """Return the sorted base offsets of all seal and index files."""
        names = self.files.directory.names()
        found = {segment_base(name, suffix) for suffix in CACHE_SUFFIXES for name in names}
        return sorted(base for base in found if base is not None)

    def close(self) -> None:
        """Close `raft-log`."""
        if self._raft_file is not None:
            self._raft_file.close()


def mark_at(position: Position, segment: Segment, *, clean: bool = False) -> Mark:
    """Return the durable mark for a log that ends at `position`, the end of `segment`."""
    return Mark(position, segment.base_offset, segment.size_bytes, clean)
