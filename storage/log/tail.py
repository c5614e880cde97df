"""A log's tail: its newest batches, which are in the journal and in memory but in no segment yet.

The tail begins where the active segment's file ends, and has no control entries. The log's next
write job writes all of it first, so nothing else in a job has to know about the journal.
"""

from bisect import bisect_left, bisect_right

from crc32c import crc32c

from ringlog.storage.journal.format import Entry
from ringlog.storage.log.partition_disk import PartitionDisk
from ringlog.storage.records.batch import KEEP_GIL
from ringlog.storage.segments.segment import Segment
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.types import Offset, Position


class Tail:
    """The batches that were journaled since the log's last write job. Also a `Step` of the next.

    A truncation leaves the tail as it is. Reads stop at the log's `written` position, and the
    truncation's own step follows this one.

    Attributes:
        is_taken: Whether a job has the tail, which then no longer changes.
        marks_at_once: Whether a later step of that job writes a durable mark. That would void the
            journal's entries, so the batches must be flushed and marked first.
    """

    __slots__ = (
        "_chunks", "_directory", "_offsets", "_partition", "_positions", "_sequence",
        "_topic_uuid", "begin", "end", "is_taken", "marks_at_once", "segment",
    )  # fmt: skip

    def __init__(
        self, disk: PartitionDisk, segment: Segment, begin: Position, position_bytes: int
    ) -> None:
        """Begin an empty tail. No job may be in flight."""
        self.segment = segment
        self.begin = begin
        self.end = begin
        self.is_taken = False
        self.marks_at_once = False
        self._directory = disk.files.directory.path.rpartition("/")[2]
        self._topic_uuid = disk.key.topic_uuid.bytes
        self._partition = disk.key.partition
        self._sequence = disk.marks.sequence(disk.key)
        # Chunk i holds the batches of one journal entry, from boundary i to boundary i + 1.
        self._chunks: list[bytes] = []
        self._offsets = [begin.offset]
        self._positions = [position_bytes]

    def add(self, batches: bytes, end: Position) -> Entry:
        """Add the batches that end at `end`, and return their journal entry."""
        assert not self.is_taken, "a job is writing this tail"
        self._chunks.append(batches)
        self._offsets.append(end.offset)
        self._positions.append(self._positions[-1] + len(batches))
        self.end = end
        return self._entry_from(-2, batches)

    def as_one_entry(self) -> tuple[Entry, bytes]:
        """Return all batches with an entry that describes them."""
        batches = b"".join(self._chunks)
        return self._entry_from(0, batches), batches

    def _entry_from(self, boundary: int, batches: bytes) -> Entry:
        return Entry(
            directory=self._directory,
            topic_uuid=self._topic_uuid,
            partition=self._partition,
            mark_sequence=self._sequence,
            segment_base=self.segment.base_offset,
            position=self._positions[boundary],
            size_bytes=len(batches),
            first_offset=self._offsets[boundary],
            end_offset=self.end.offset,
            control_count=self.end.own,
            crc=crc32c(batches, 0, KEEP_GIL),
        )

    def window(self, offset: Offset, max_bytes: int, wanted_end: int) -> tuple[bytes, int, Offset]:
        """Return enough batches for a read from `offset`, with their byte position and offset.

        Any thread may call this for an offset that has been added, because the lists only grow.
        """
        first = bisect_right(self._offsets, offset) - 1
        end = bisect_left(self._positions, self._positions[first + 1] + max(max_bytes, 0))
        end = min(end, bisect_left(self._offsets, wanted_end))
        return b"".join(self._chunks[first:end]), self._positions[first], self._offsets[first]

    def chunks(self) -> tuple[bytes, ...]:
        """Return all batches, for use on another thread."""
        return tuple(self._chunks)

    def run(self, disk: PartitionDisk) -> None:
        """Write the batches to their segment."""
        disk.write_batches(self.segment, self._positions[0], [b"".join(self._chunks)])
        if self.marks_at_once:
            disk.sync_segment(self.segment)
            base = self.segment.base_offset
            disk.put_mark(Mark(self.end, base, self._positions[-1], clean=False))
