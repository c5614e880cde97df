"""Repair of a damaged closed segment in a compacted log.

Compacted replicas hold the same records in different bytes, so another replica's batches cannot be
patched into the file as in `storage.integrity.replica_repair`. Instead a new segment is written,
from the local batches that are still readable and from verified batches of other replicas. It then
replaces the damaged one.
"""

from ringlog.storage.errors import DamagedLog, FileMissing, ReadFailed
from ringlog.storage.integrity.replica_repair import PIECE_BYTES
from ringlog.storage.log.read import ReadPlan
from ringlog.storage.segments.rewrite import RewrittenSegment, SegmentWriter
from ringlog.storage.segments.scan import BrokenChain, check_at
from ringlog.storage.segments.segment import ClosedSegment
from ringlog.storage.types import Buffer, Offset


class SegmentRewrite:
    """The repair of one closed segment. It is used like `SegmentRepair`, with the same attributes.

    Attributes:
        result: The new segment once it is complete. The caller installs it, or else calls `close`.
    """

    needs_verified_source = True

    def __init__(self, closed: ClosedSegment) -> None:
        self.closed = closed
        self.end: Offset = closed.segment.next_offset
        self.next_missing: Offset | None = closed.segment.base_offset
        self.repaired_bytes = 0
        self.made_progress = False
        self.result: RewrittenSegment | None = None
        self._writer: SegmentWriter | None = None
        self._is_own_file = False

    @property
    def is_intact(self) -> bool:
        """True once the new segment is complete."""
        return self.result is not None

    def run(self, batches: Buffer = b"") -> None:
        """Add another replica's batches, then local ones up to the next that is unreadable."""
        segment, files, _epoch_at, is_stale = self.closed
        if is_stale():
            self.next_missing = None
            return
        if self._writer is None:
            self._writer = SegmentWriter(files, segment.base_offset, "repair")
            self._is_own_file = self._verify_file()
        writer = self._writer
        size_bytes = self._add(writer, batches)
        self.made_progress, self.repaired_bytes = size_bytes > 0, self.repaired_bytes + size_bytes
        while self._add(writer, self._read_local(writer.next_offset)):
            pass
        self.next_missing = writer.next_offset if writer.next_offset < self.end else None
        if self.next_missing is None:
            self.result = writer.finish(segment.rolled_ms or 0)

    def close(self) -> None:
        """Remove the new segment. Must run on a worker."""
        if self._writer is not None:
            self._writer.discard()

    def _verify_file(self) -> bool:
        """Return True if the file matches its seal, apart from individually corrupt batches."""
        try:
            self.closed.segment.recheck(self.closed.files, self.closed.epoch_at)
        except DamagedLog, FileMissing, ReadFailed:
            return False
        return True

    def _read_local(self, offset: Offset) -> bytes:
        segment, files, epoch_at, is_stale = self.closed
        if not self._is_own_file or offset >= self.end:
            return b""
        plan = ReadPlan(
            segment, files, offset=offset, end=self.end, max_bytes=PIECE_BYTES,
            limit_bytes=segment.size_bytes, reverify=False, epoch_at=epoch_at, is_stale=is_stale,
        )  # fmt: skip
        try:
            found = plan.run(cached_only=False)
        except DamagedLog, FileMissing, ReadFailed:
            return b""
        return b"" if found is None else found.data

    def _add(self, writer: SegmentWriter, batches: Buffer) -> int:
        """Add the leading batches that continue the segment, and return their size."""
        view, at = memoryview(batches), 0
        while at < len(view):
            try:
                header = check_at(
                    view, at, position=at, offset=writer.next_offset, epoch_at=self.closed.epoch_at
                )
            except BrokenChain:
                break
            if header.next_offset > self.end:
                break
            writer.add(view[at : at + header.size_bytes], header)
            at += header.size_bytes
        return at
