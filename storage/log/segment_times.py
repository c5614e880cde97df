"""The `segment-times` file, which keeps the active segment's age across a crash.

Retention counts from a segment's last append, because imported records can have old timestamps.
The periodic retention check notes when it first saw the active segment at its current size. That is
never before the last append, and costs appends nothing.

The file is a cache, and is not flushed. If it is lost, or the segment has changed since it was
written, retention counts from the next check.

A replica that catches up gets the leader's times as a `SegmentAge`, so copying makes no record new.
"""

from contextlib import suppress
from typing import Annotated, Final

import msgspec

from ringlog.storage.errors import DamagedState, DiskFull, FileMissing, ReadFailed, WrongDirectory
from ringlog.storage.fs.state_file import encode_state, read_state
from ringlog.storage.log.partition_disk import PartitionDisk
from ringlog.storage.segments.segment import PartitionFiles, Segment, write_whole
from ringlog.storage.types import MAX_NUMBER

SEGMENT_TIMES_NAME: Final = "segment-times"
SEGMENT_TIMES_FORMAT: Final = 1

_Number = Annotated[int, msgspec.Meta(ge=0, le=MAX_NUMBER)]


class SegmentTimes(msgspec.Struct, frozen=True):
    """The times of the active segment. As a step of a write job, it saves itself."""

    base_offset: int
    contents: tuple[int, int, int]
    """The segment's next offset, size and largest timestamp."""
    created_ms: int
    appended_ms: int
    """A time at which the segment already had these contents."""
    arrivals: tuple[_Number, ...] = ()
    """`Arrivals.flat` of the whole log. Releases before 0.13.0 stored none."""

    @classmethod
    def of(cls, segment: Segment, now_ms: int) -> SegmentTimes:
        """Return the times of a segment whose last append was no later than `now_ms`."""
        contents = segment.next_offset, segment.size_bytes, segment.max_timestamp
        return cls(segment.base_offset, contents, segment.created_ms, now_ms)

    def covers(self, segment: Segment) -> bool:
        """Return True if `segment` has not changed since these times were noted."""
        now = self.of(segment, 0)
        return (self.base_offset, self.contents) == (now.base_offset, now.contents)

    def run(self, disk: PartitionDisk) -> None:
        """Write the file. A full disk must not hold up the deletions that would free it."""
        data = encode_state(self, format=SEGMENT_TIMES_FORMAT, seed=disk.files.seed)
        with suppress(DiskFull):
            write_whole(disk.files.directory, SEGMENT_TIMES_NAME, data)


class SegmentAge(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What retention needs to know about one of the leader's segments. Times are Unix times."""

    base_offset: _Number
    next_offset: _Number
    created_ms: _Number
    appended_ms: _Number
    """A time by which all records below `next_offset` had been appended, or 0 if none is known."""
    paused_until_ms: _Number
    """The end of the leader's `retention_pause`, or 0."""
    arrivals: tuple[_Number, ...] = ()
    """`Arrivals.flat` of the records that are sent with it."""


def load_segment_times(files: PartitionFiles) -> SegmentTimes | None:
    """Return the saved times, or None if the file is missing or unusable."""
    try:
        return read_state(
            files.directory, SEGMENT_TIMES_NAME, SegmentTimes,
            format=SEGMENT_TIMES_FORMAT, seed=files.seed,
        )  # fmt: skip
    except DamagedState, FileMissing, ReadFailed, WrongDirectory:
        return None
