"""The part of recovery that scans, truncates and rewrites segments.

- A segment before the one that contains the durable mark is trusted without being read, if its seal
  or else its index ends where the next segment starts. It was flushed before those files were
  written. Damage to it, or the loss of both files, is detected when it is read or verified.
- All other segments are scanned, and the first bad batch ends the log. A scanned segment is damaged
  if another log's seal or index matches it, or if it does not match the CRC in the durable mark.
- The scan of the mark's segment begins at its recovery point, if it has one.
- If other replicas exist, a damaged closed segment never prevents the log from opening. Without a
  seal or index, its offset range is inferred from its neighbours. The replica keeps its vote and
  all of its intact data.

See "Recovery" in docs/internals/storage.md.
"""

from bisect import bisect_right
from contextlib import closing

import msgspec

from ringlog.storage.errors import DamagedLog, FileMissing
from ringlog.storage.fs.interface import COPY_SUFFIX
from ringlog.storage.log.partition_disk import PartitionDisk
from ringlog.storage.log.producer_replay import ROLL_SNAPSHOT_NAME, producers_at
from ringlog.storage.log.recovery_point import BATCH_COST_BYTES, load_recovery_point
from ringlog.storage.records.runs import MAX_RUN_BYTES, batch_count
from ringlog.storage.segments.failed_writes import check_readable, discard_failed_writes
from ringlog.storage.segments.index import SparseIndex
from ringlog.storage.segments.ownership import reject_foreign_segment
from ringlog.storage.segments.scan import SCAN_READ_BYTES, BrokenChain, scan_batches, split_runs
from ringlog.storage.segments.seal import Seal
from ringlog.storage.segments.segment import (
    SEAL_SUFFIX,
    Segment,
    crc_mismatch_error,
    load_coverage,
    load_seal,
    read_cache,
    read_index,
    save_index,
    save_seal,
    segment_name,
    unreadable_error,
    verification_error,
)
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.state.producer_state import (
    SNAPSHOT_NAME,
    ProducerTable,
    TableSnapshot,
    decode_snapshot,
)
from ringlog.storage.state.raft_log import RaftLog
from ringlog.storage.types import Offset, Position


class RecoveryReport(msgspec.Struct):
    """What recovery did to a log, and what must be restored from other replicas."""

    clean: bool
    """True if the log had been shut down cleanly."""
    end: Position
    """The log end after recovery."""
    mark: Position
    """The flushed position according to the durable mark."""
    is_intact: bool = False
    """True if the log was not shut down cleanly, but ended at its mark and needed no write."""
    scanned_batches: int = 0
    scanned_bytes: int = 0
    cut_bytes: int = 0
    """Number of segment bytes truncated. All of them were above the durable mark."""
    cut_own_entries: int = 0
    """Number of control entries truncated after the last valid batch."""
    cut_reason: str = ""
    """The error in the first truncated batch."""
    rewritten_bytes: int = 0
    """Number of bytes above the durable mark that were rewritten."""
    rebuilt: list[str] = msgspec.field(default_factory=list)
    """Names of the cache files that were rebuilt."""
    others_have: bool = False
    """True if other replicas can restore damaged closed segments."""
    lost: list[DamagedLog] = msgspec.field(default_factory=list)
    """The damage that must be repaired from other replicas."""
    retention_pause_ms: int = 0
    """How long the log keeps the records that expired before it was opened."""

    def note_lost(self, error: DamagedLog) -> None:
        """Record damage in a closed segment, or raise `error` if no other replica can repair it."""
        if not self.others_have:
            raise error
        self.lost.append(error)

    @property
    def scan_cost_bytes(self) -> int:
        """What the next recovery would have to scan again. See `storage.log.recovery_point`."""
        return self.scanned_bytes + self.scanned_batches * BATCH_COST_BYTES

    @property
    def was_truncated(self) -> bool:
        """True if recovery truncated anything."""
        return bool(self.cut_bytes or self.cut_own_entries)

    def truncation_note(self) -> str:
        """Return a one-line description of the truncation."""
        return (
            f"truncated {self.cut_bytes} bytes and {self.cut_own_entries} control "
            "entries above the durable mark: "
            f"{self.cut_reason or 'no batch belongs to them'}; the log ends at offset "
            f"{self.end.offset}"
        )

    def notes(self) -> list[str]:
        """Return log messages that describe the recovery. An uneventful clean start has none."""
        notes = []
        if not self.clean:
            notes.append(
                f"unclean shutdown; flushed up to offset {self.mark.offset}, recovered "
                f"to offset {self.end.offset}"
            )
        if self.was_truncated:
            notes.append(self.truncation_note())
        if self.rewritten_bytes:
            notes.append(f"rewrote {self.rewritten_bytes} unflushed bytes")
        if self.rebuilt:
            notes.append(f"rebuilt {', '.join(self.rebuilt)}")
        return notes


class FoundSegments(msgspec.Struct):
    """The segments found by recovery. The last one is the active segment."""

    segments: list[Segment]
    producers: ProducerTable | None
    """The producer state at the log end, or None until damaged batches are repaired."""
    producers_at_roll: TableSnapshot | None = None
    """The producer state at the start of the last segment, or None if it was not computed."""
    fault: str = ""
    """The error that ended the scan, or "" if all batches were valid."""
    file_sizes: dict[Offset, int] = msgspec.field(default_factory=dict)
    """Sizes of all `.log` files, by base offset."""
    has_recovery_point: bool = False
    """True if the scan of the active segment began at a recovery point, which is still valid."""

    @property
    def end_offset(self) -> Offset:
        """The exclusive end offset of the last segment."""
        return self.segments[-1].next_offset


def open_clean_segments(
    disk: PartitionDisk, mark: Mark, raft_log: RaftLog, report: RecoveryReport, *, now_ms: int
) -> FoundSegments | None:
    """Load the segments of a cleanly closed log, or return None if they are inconsistent.

    A segment is read only to rebuild a missing cache file.
    """
    start = disk.start
    assert start is not None
    all_bases = disk.segment_bases()
    bases = [base for base in all_bases if base >= start.base_offset]
    if not bases or bases[0] != start.base_offset or bases[-1] != mark.segment_base:
        return None
    segments = []
    for i, base in enumerate(bases[:-1]):
        segment = _load_trusted(disk, base, bases[i + 1], report, now_ms)
        if segment is None:
            return None
        segments.append(segment)
    if _file_size(disk, mark.segment_base) != mark.position_bytes:
        return None
    try:
        active = _clean_active(disk, mark, raft_log, report, now_ms=now_ms)
    except BrokenChain:
        return None
    segments.append(active)
    if active.next_offset != mark.position.offset:
        return None
    table = _clean_producers(disk, mark, raft_log, segments, report)
    deleted = all_bases[: -len(bases)]
    _resume_deletion(disk, {base: _file_size(disk, base) for base in deleted})
    return FoundSegments(segments, table)


def _resume_deletion(disk: PartitionDisk, sizes: dict[Offset, int]) -> None:
    """Queue the segments that the last process left below the base."""
    disk.deleted.add(
        [Segment(base, created_ms=0, index=None, size_bytes=size) for base, size in sizes.items()]
    )


def _load_trusted(
    disk: PartitionDisk, base: Offset, next_base: Offset, report: RecoveryReport, now_ms: int
) -> Segment | None:
    """Load a closed segment from its seal or index, without reading it.

    Return None if its seal does not end at `next_base`.
    """
    seal, stored = load_seal(disk.files, base), None
    if seal is None:
        stored = load_coverage(disk.files, base)
        if stored is None or stored.next_offset != next_base:
            return _unproven_segment(disk, base, next_base, _file_size(disk, base), report, now_ms)
        seal = Seal(
            base, stored.size_bytes, next_base, stored.max_timestamp, now_ms, stored.segment_crc
        )
    if seal.next_offset != next_base:
        return None
    segment = Segment.from_seal(seal)
    if stored is not None:
        save_seal(disk.files, segment)
        report.rebuilt.append(segment_name(base, ".seal"))
    return segment


def _unproven_segment(
    disk: PartitionDisk,
    base: Offset,
    end: Offset,
    size_bytes: int,
    report: RecoveryReport,
    now_ms: int,
) -> Segment:
    """Return a closed segment that has neither seal nor index.

    If other replicas exist, it is reported for repair. Otherwise reads of it raise UnprovenLog.
    """
    segment = Segment.unproven(base, end, size_bytes, now_ms)
    if report.others_have and segment.sealed_bytes is not None:
        report.note_lost(verification_error(disk.files, base, segment.sealed_bytes))
    return segment


def _file_size(disk: PartitionDisk, base: Offset) -> int:
    file = disk.files.directory.open(segment_name(base))
    try:
        return file.size_bytes()
    finally:
        file.close()


def _clean_active(
    disk: PartitionDisk, mark: Mark, raft_log: RaftLog, report: RecoveryReport, *, now_ms: int
) -> Segment:
    base, size_bytes = mark.segment_base, mark.position_bytes
    loaded = read_index(disk.files, base)
    if loaded is not None:
        index, covered = loaded
        if (covered.size_bytes, covered.next_offset) == (size_bytes, mark.position.offset):
            return Segment.from_coverage(covered, index)
    segment = _empty_segment(disk, base, now_ms)
    if size_bytes:
        reject_foreign_segment(disk.files, segment, size_bytes)
        _scan_into(disk, segment, size_bytes, raft_log, None, mark, report=report)
        report.rebuilt.append(segment_name(base, ".index"))
    return segment


def _clean_producers(
    disk: PartitionDisk,
    mark: Mark,
    raft_log: RaftLog,
    segments: list[Segment],
    report: RecoveryReport,
) -> ProducerTable | None:
    data = read_cache(disk.files.directory, SNAPSHOT_NAME)
    saved = None if data is None else decode_snapshot(data, seed=disk.files.seed)
    if saved is not None and saved[0] == mark.position:
        table = ProducerTable()
        table.restore(saved[1])
        return table
    if mark.position.offset > segments[0].base_offset:
        report.rebuilt.append(SNAPSHOT_NAME)
    return _producers_at(mark.position.offset, disk, segments, raft_log, report)


def _producers_at(
    offset: Offset,
    disk: PartitionDisk,
    segments: list[Segment],
    raft_log: RaftLog,
    report: RecoveryReport,
) -> ProducerTable | None:
    """Rebuild the producer state at `offset`, or return None if that needs a repair first."""
    start = disk.start
    assert start is not None
    table = ProducerTable()
    try:
        table.restore(producers_at(offset, disk.files, start, segments, raft_log.epoch_at))
    except DamagedLog as error:
        report.note_lost(error)
        return None
    return table


def _empty_segment(disk: PartitionDisk, base: Offset, now_ms: int) -> Segment:
    index = SparseIndex(base, disk.files.index_interval_bytes)
    segment = Segment(base, created_ms=now_ms, index=index)
    segment.begin_crc(disk.files)
    return segment


def _scan_into(
    disk: PartitionDisk,
    segment: Segment,
    file_size: int,
    raft_log: RaftLog,
    producers: ProducerTable | None,
    mark: Mark,
    *,
    report: RecoveryReport,
) -> None:
    """Scan the rest of a segment's file and add its batches to `segment` and to `producers`.

    Raises:
        BrokenChain: A batch is invalid. The batches before it have been added.
        DamagedLog: The data below the durable mark does not match the mark's CRC.
    """
    is_marked = segment.base_offset == mark.segment_base and mark.segment_crc is not None
    marked_bytes = mark.position_bytes if is_marked else 0
    batches = scan_batches(
        segment.file(disk.files),
        begin=segment.size_bytes,
        end=file_size,
        first_offset=segment.next_offset,
        epoch_at=raft_log.epoch_at,
        run_bytes=MAX_RUN_BYTES,
    )
    for header, position, data in split_runs(batches, mark.position.offset):
        segment.note(header, header.base_offset)
        segment.note_written([data], position)
        report.scanned_batches += batch_count(header)
        report.scanned_bytes += header.size_bytes
        if position < marked_bytes <= segment.size_bytes and (
            (segment.size_bytes, segment.written_crc) != (marked_bytes, mark.segment_crc)
        ):
            raise crc_mismatch_error(disk.files, segment.base_offset, mark.position.offset)
        if producers is not None:
            producers.note(header, header.base_offset)


def scan_segments(
    disk: PartitionDisk, mark: Mark, raft_log: RaftLog, report: RecoveryReport, *, now_ms: int
) -> FoundSegments:
    """Find the unbroken run of valid batches that starts at the base, without truncating.

    Raises:
        DamagedLog: A closed segment needed for the producer state is damaged, or a scanned segment
            belongs to another log.
    """
    start = disk.start
    assert start is not None
    sizes = {base: _file_size(disk, base) for base in disk.segment_bases()}
    if sizes:
        _read_end_from_disk(disk, mark, sizes, report)
    segments = _closed_segments(disk, mark, sizes, report, now_ms)
    first_scanned = _end(segments, start.base_offset)
    table = _producers_at(first_scanned, disk, segments, raft_log, report)
    found = FoundSegments(segments, table, file_sizes=sizes)
    for base in [base for base in sizes if base >= first_scanned]:
        if base != _end(segments, start.base_offset):
            found.fault = f"no segment begins at offset {_end(segments, start.base_offset)}"
            break
        found.producers_at_roll = None if table is None else table.snapshot()
        point = load_recovery_point(disk, mark) if base == mark.segment_base else None
        found.has_recovery_point = point is not None
        if point is None:
            segment = _empty_segment(disk, base, now_ms)
            reject_foreign_segment(disk.files, segment, sizes[base])
        else:
            segment, producers = point
            if table is not None:
                table.restore(producers)
        segments.append(segment)
        try:
            _scan_into(disk, segment, sizes[base], raft_log, table, mark, report=report)
        except BrokenChain as error:
            found.fault = str(error)
            break
    if not segments or segments[-1].is_sealed:
        segments.append(_empty_segment(disk, _end(segments, start.base_offset), now_ms))
    for segment in segments[:-1]:
        if not segment.is_sealed:
            seal = load_seal(disk.files, segment.base_offset)
            segment.rolled_ms = now_ms if seal is None else seal.rolled_ms
    report.cut_reason = report.cut_reason or found.fault
    return found


def _read_end_from_disk(
    disk: PartitionDisk, mark: Mark, sizes: dict[Offset, int], report: RecoveryReport
) -> None:
    """Make the scan see only what the disk has above the mark, and update `sizes`.

    Only the last segment can have a failed write, since a roll flushes the one before.
    """
    base = max(sizes)
    if base >= mark.segment_base and sizes[base] > mark.bytes_in(base):
        with closing(disk.files.directory.open(segment_name(base))) as file:
            file.sync()
            if not disk.marks.follows_failed_flush:
                check_readable(file, mark.bytes_in(base))
            discard_failed_writes(file, mark.bytes_in(base))
            if file.size_bytes() < sizes[base]:
                report.cut_bytes = sizes[base] - file.size_bytes()
                report.cut_reason = "a page cannot be read"
                sizes[base] = file.size_bytes()


def _closed_segments(
    disk: PartitionDisk,
    mark: Mark,
    sizes: dict[Offset, int],
    report: RecoveryReport,
    now_ms: int,
) -> list[Segment]:
    """Load the closed segments before the one that contains the durable mark.

    Stop at the first untrusted segment, unless other replicas can repair it.
    """
    assert disk.start is not None
    files, base = disk.files, disk.start.base_offset
    segments: list[Segment] = []
    edges = sorted({*sizes, mark.segment_base, *(disk.cache_bases() if report.others_have else ())})
    while base < mark.segment_base:
        limit = edges[bisect_right(edges, base)]
        segment = _load_trusted(disk, base, limit, report, now_ms) if base in sizes else None
        if segment is None:
            if not report.others_have:
                break
            seal = load_seal(files, base)
            if seal is not None and base < seal.next_offset <= limit:
                segment = Segment.from_seal(seal)
            else:
                segment = _unproven_segment(disk, base, limit, sizes.get(base, 0), report, now_ms)
        if report.others_have and sizes.get(base) != (segment.size_bytes or None):
            text = (
                "the segment is missing" if base not in sizes else "the segment has the wrong size"
            )
            report.note_lost(unreadable_error(files, segment, FileMissing(text)))
        segments.append(segment)
        base = segment.next_offset
    return segments


def _end(segments: list[Segment], base_offset: Offset) -> Offset:
    return segments[-1].next_offset if segments else base_offset


def ends_at_mark(disk: PartitionDisk, mark: Mark, found: FoundSegments) -> bool:
    """Return True if the segments are exactly as a finished write job leaves them.

    A truncation, a reset and a repair begin with a mark that has no CRC, so an interrupted one
    never passes.
    """
    active = found.segments[-1]
    if found.fault or mark.segment_crc is None:
        return False
    if (active.base_offset, active.size_bytes) != (mark.segment_base, mark.position_bytes):
        return False
    if found.file_sizes != {one.base_offset: one.size_bytes for one in found.segments}:
        return False
    if any(one.sealed_bytes is None for one in found.segments[:-1]):
        return False
    names = disk.files.directory.names()
    return not (
        segment_name(active.base_offset, SEAL_SUFFIX) in names
        or (len(found.segments) > 1 and ROLL_SNAPSHOT_NAME not in names)
        or any(name.endswith(COPY_SUFFIX) for name in names)
    )


def truncate_and_rewrite(
    disk: PartitionDisk, mark: Mark, found: FoundSegments, report: RecoveryReport
) -> None:
    """Remove all data that is not part of the recovered log, then rewrite data above the mark."""
    directory = disk.files.directory
    active = found.segments[-1]
    kept = {segment.base_offset for segment in found.segments}
    surplus = sorted({*disk.segment_bases(), *disk.cache_bases()} - kept)
    start = disk.start
    assert start is not None
    report.cut_bytes += sum(
        found.file_sizes.get(base, 0) for base in surplus if base > start.base_offset
    )
    if not found.has_recovery_point:
        disk.remove_producers()
    for name in directory.names():
        if name.endswith(COPY_SUFFIX):
            directory.unlink(name)
    deleted = [base for base in surplus if base < start.base_offset]
    disk.remove_segments(surplus[len(deleted) :])
    _resume_deletion(disk, {base: found.file_sizes.get(base, 0) for base in deleted})
    if found.has_recovery_point:
        directory.unlink(segment_name(active.base_offset, SEAL_SUFFIX))
        directory.unlink(ROLL_SNAPSHOT_NAME)
    else:
        disk.remove_caches(active.base_offset)
    if active.base_offset not in found.file_sizes:
        active.create_file(disk.files)
    cut_bytes = found.file_sizes.get(active.base_offset, 0) - active.size_bytes
    if cut_bytes:
        active.file(disk.files).truncate(active.size_bytes)
        report.cut_bytes += cut_bytes
    active.file(disk.files).sync()
    directory.sync()
    for segment in found.segments:
        if segment.base_offset >= mark.segment_base:
            begin = mark.bytes_in(segment.base_offset)
            report.rewritten_bytes += _rewrite(disk, segment, begin)
        if segment.is_sealed and segment.index_if_loaded() is not None:
            save_seal(disk.files, segment)
            save_index(disk.files, segment)
            report.rebuilt.append(segment_name(segment.base_offset, ".seal"))


def _rewrite(disk: PartitionDisk, segment: Segment, begin: int) -> int:
    """Rewrite `segment` in place from byte `begin`, flush it, and return the byte count.

    This covers a failed flush on systems that cannot drop cached pages. The truncation is repeated
    because its flush may have failed too, and a power cut would then bring the truncated data back.
    """
    file, position = segment.file(disk.files), begin
    file.truncate(segment.size_bytes)
    while position < segment.size_bytes:
        data = file.pread(min(SCAN_READ_BYTES, segment.size_bytes - position), position)
        assert data, "the segment shrank after it was scanned"
        file.pwrite([data], position)
        position += len(data)
    file.sync()
    return max(0, position - begin)
