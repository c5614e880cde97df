"""Recovery points, which keep recovery from scanning the whole active segment.

A recovery point is the active segment's index and the producer snapshot, saved at the same offset.
A clean shutdown saves one at the log end, and a busy log saves one now and then.

- The segment is flushed first, so a point never describes data that a power cut could take back.
- A point is used only if its CRC, continued over the later bytes, gives the durable mark's CRC.
- The bytes before it are verified before they are first served, as after a clean shutdown.
"""

from typing import Final

from ringlog.storage.errors import DiskFull
from ringlog.storage.log.partition_disk import PartitionDisk
from ringlog.storage.log.producer_replay import save_producers
from ringlog.storage.segments.checksum import crc_of
from ringlog.storage.segments.segment import (
    INDEX_SUFFIX,
    TIME_INDEX_SUFFIX,
    Segment,
    read_cache,
    read_index,
    save_index,
    segment_name,
    whole_crc,
)
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.state.producer_state import SNAPSHOT_NAME, TableSnapshot, decode_snapshot
from ringlog.storage.types import Position

BATCH_COST_BYTES: Final = 16 << 10
"""Scanning a batch takes about as long as scanning this many more bytes."""

INTERVAL_BATCHES: Final = 1024
"""The scanning, counted in small batches, that the next point must save at least."""

MIN_POINT_BYTES: Final = 64 << 10
"""A shorter segment is scanned anyway, which finds any damage at once."""


def is_point_due(scan_bytes: int, active: Segment, producers: int) -> bool:
    """Return True if scanning would cost much more than saving the index and the producers."""
    index = active.index_if_loaded()
    assert index is not None
    return scan_bytes // BATCH_COST_BYTES >= INTERVAL_BATCHES + len(index) // 8 + 4 * producers


class SaveRecoveryPoint:
    """A job's last step, which saves a recovery point at the job's end."""

    __slots__ = ("_active", "_at", "_captured", "_producers")

    def __init__(self, active: Segment, at: Position, producers: TableSnapshot) -> None:
        index = active.index_if_loaded()
        assert index is not None
        self._active = active
        self._at = at
        self._producers = producers
        # The reactor goes on appending to the segment and its index while the job runs.
        size_bytes = active.size_bytes
        self._captured = active.shortened(
            size_bytes, active.next_offset, active.max_timestamp, index.prefix(size_bytes)
        )

    def run(self, disk: PartitionDisk) -> None:
        """Flush the segment, then write the files, which are flushed with the job."""
        active, captured = self._active, self._captured
        disk.sync_segment(active)
        captured.replace_file(active.file(disk.files))
        captured.written_crc = active.written_crc
        captured.written_crc_size = active.written_crc_size
        # After a truncation, this reads the file to compute the running CRC again.
        active.written_crc = whole_crc(disk.files, captured)
        active.written_crc_size = captured.size_bytes
        try:
            save_index(disk.files, captured)
            save_producers(disk.files, SNAPSHOT_NAME, self._producers, self._at)
        except DiskFull:
            return  # records must not wait for a cache
        disk.files.directory.sync()
        disk.flush_with_job(SNAPSHOT_NAME)
        for suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX):
            disk.flush_with_job(segment_name(active.base_offset, suffix))


def load_recovery_point(disk: PartitionDisk, mark: Mark) -> tuple[Segment, TableSnapshot] | None:
    """Return the mark's segment and the producer state as of a usable recovery point, if any."""
    files = disk.files
    if mark.segment_crc is None or mark.position_bytes < MIN_POINT_BYTES:
        return None
    loaded = read_index(files, mark.segment_base)
    saved = decode_snapshot(read_cache(files.directory, SNAPSHOT_NAME) or b"", seed=files.seed)
    if loaded is None or saved is None:
        return None
    index, covered = loaded
    position, producers = saved
    if (covered.base_offset, covered.next_offset) != (mark.segment_base, position.offset):
        return None
    segment = Segment.from_coverage(covered, index)
    file = segment.file(files)
    if covered.size_bytes <= mark.position_bytes <= file.size_bytes():
        crc = crc_of(file, mark.position_bytes, covered.segment_crc, covered.size_bytes)
        if crc == mark.segment_crc:
            return segment, producers
    segment.close()
    return None
