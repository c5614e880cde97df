"""The segments below a log's base whose files have not been removed yet.

Freeing a file takes longer the larger it is, so a large deletion must not happen inside a write
job, where the partition's appends would wait for it. Once `start-state` has a base above them,
nothing reads these segments. They are removed in pieces, while later jobs run. Those that remain
after a shutdown or a crash are found again when the log is opened.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from ringlog.storage.segments.segment import SEGMENT_SUFFIXES, PartitionFiles, Segment, segment_name

PIECE_BYTES: Final = 16 << 20
"""A piece ends with the segment that takes it to this size."""

SEGMENT_COST_BYTES: Final = 128 << 10
"""Removing a segment's four files takes about as long as freeing this many more bytes."""


class DeletedSegments:
    """One log's queue of segments to remove. Thread-safe. The methods block on the disk."""

    __slots__ = ("_files", "_waiting")

    def __init__(self, files: PartitionFiles) -> None:
        self._files = files
        self._waiting: deque[Segment] | None = None
        """None until it is needed, because an empty deque takes 600 bytes."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, segments: Sequence[Segment]) -> None:
        """Queue segments that are durably below the base, or remove less than a piece at once."""
        if not segments:
            return
        if self._waiting is None:
            self._waiting = deque()
        is_small = not self._waiting and sum(map(_cost_bytes, segments)) <= PIECE_BYTES
        self._waiting.extend(segments)
        if is_small:
            self.remove_piece()

    def remove_piece(self) -> None:
        """Durably remove the oldest few segments. May be repeated after DiskFull."""
        directory = self._files.directory
        done_bytes = 0
        while done_bytes < PIECE_BYTES:
            with self._files.open_lock:
                if not self._waiting:
                    break
                segment = self._waiting[0]
                # The `.log` file goes last, because a clean start looks only for those.
                for suffix in reversed(SEGMENT_SUFFIXES):
                    directory.unlink(segment_name(segment.base_offset, suffix))
                # Only now, so that an empty queue means that no thread is about to remove a file.
                self._waiting.popleft()
            segment.close()
            done_bytes += _cost_bytes(segment)
        directory.sync()

    def remove_all(self) -> None:
        """Remove all queued segments. Their names may then be used again."""
        while self._waiting:
            self.remove_piece()


def _cost_bytes(segment: Segment) -> int:
    return segment.size_bytes + SEGMENT_COST_BYTES
