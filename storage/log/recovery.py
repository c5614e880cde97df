"""Creating a partition, and opening its log after a clean shutdown or a crash.

- Data below the durable mark is never truncated. If it is unreadable, opening raises an error.
- Invalid data above the mark is a torn tail. It is truncated and flushed before the log is
  returned.
- Data above the mark is read from the disk, and then rewritten and flushed. After a failed flush it
  can be readable from the page cache without being on disk (Rebello et al., ATC 2020).
- After a clean shutdown, segments are not scanned unless the files are inconsistent. If the whole
  broker stopped cleanly, nothing is written or flushed either.
- Nor is anything written for a log that ends at its mark, if all files are known to be durable.
- Recovery can be interrupted at any point and repeated with the same result.

See "Recovery" in docs/internals/storage.md.
"""

from collections.abc import Iterable

import msgspec

from ringlog.storage.errors import DamagedLog, DamagedState, WrongDirectory
from ringlog.storage.fs.interface import Directory
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_disk import PartitionDisk, mark_at
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.producer_replay import ROLL_SNAPSHOT_NAME, save_producers
from ringlog.storage.log.segment_recovery import (
    FoundSegments,
    RecoveryReport,
    ends_at_mark,
    open_clean_segments,
    scan_segments,
    truncate_and_rewrite,
)
from ringlog.storage.log.write_job import finish_reset
from ringlog.storage.segments.rewrite import finish_rewrites
from ringlog.storage.segments.segment import PartitionFiles, Segment, read_whole, segment_name
from ringlog.storage.state.durable_marks import DurableMarks, Mark
from ringlog.storage.state.offset_ceiling import OffsetCeiling
from ringlog.storage.state.partition_identity import (
    PARTITION_IDENTITY_NAME,
    PartitionIdentity,
    load_partition_identity,
    save_partition_identity,
)
from ringlog.storage.state.producer_state import ProducerTable
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, RaftLog, scan_entries
from ringlog.storage.state.raft_state import FIRST_TERM, RaftState, load_raft_state, save_raft_state
from ringlog.storage.state.start_state import StartState, load_start_state, save_start_state
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Offset, Position

RecoveredLog = tuple[PartitionLog, RecoveryReport]
"""An opened log and its recovery report."""


class OpenedLog(msgspec.Struct, frozen=True):
    """An opened log with its recovery report and Raft state."""

    log: PartitionLog
    report: RecoveryReport
    raft_state: RaftState


def create_partition(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    *,
    configuration: Iterable[str] | None,
    first_vote: str | None = None,
    first_offset: Offset = LOG_BEGIN.offset,
) -> bool:
    """Create a partition's files, unless they already exist.

    `partition.json` is written last, so its presence means that the partition is complete. One
    directory sync covers all files, relying on the file system to persist directory changes in
    order.

    Args:
        directory: The partition directory, created if needed. Files left by an interrupted call are
            removed.
        marks: The data directory's durable marks.
        identity: The partition's identity.
        configuration: Directory UUIDs of the initial voters, or None to create a blank replica that
            waits for a reset from the leader.
        first_vote: Directory UUID of the replica to vote for in `FIRST_TERM`, if any.
        first_offset: The offset at which the log starts. Requires `configuration`.

    Returns:
        True if the partition was created, False if it already existed.

    Raises:
        WrongDirectory: The directory contains a different partition.
        DiskFull: There is no space. The call may be retried later.
        LogDirFailed: Any other failure.
    """
    directory.create()
    if directory.exists(PARTITION_IDENTITY_NAME):
        _check_identity(directory, identity)
        return False
    for name in directory.names():
        directory.unlink(name)
    seed = identity.checksum_seed
    voted = RaftState(term=FIRST_TERM, voted_for=first_vote)
    state = RaftState() if first_vote is None else voted
    save_raft_state(directory, state, seed=seed, sync_names=False)
    if configuration is not None:
        for name in (RAFT_LOG_NAME, segment_name(first_offset)):
            directory.open(name, create=True).close()
        start = StartState(
            base_offset=first_offset,
            log_start=first_offset,
            configuration=tuple(sorted(configuration)),
        )
        save_start_state(directory, start, seed=seed, sync_names=False)
    marks.lower(identity.mark_key, Mark(Position(first_offset, 0), first_offset, 0, clean=True))
    save_partition_identity(directory, identity)
    return True


def open_partition_log(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    config: LogConfig,
    *,
    now_ms: int,
    is_new: bool = False,
    is_flushed: bool = False,
    others_have: bool = False,
    ceiling: OffsetCeiling | None = None,
) -> OpenedLog:
    """Open a log, recovering it if it was not shut down cleanly. Must run on a worker.

    Args:
        directory: The partition directory.
        marks: The data directory's durable marks.
        identity: The partition that the directory must contain.
        config: The log's settings.
        now_ms: The wall-clock time, used for segments that have no stored time.
        is_new: True if this process just created the partition, so its files are durable.
        is_flushed: True if everything that the last process wrote is known to be durable.
        others_have: True if other replicas can restore damaged closed segments. The log then opens
            despite such damage, which is listed in the report.
        ceiling: The offset ceiling of an in-memory partition. Write jobs keep it above all assigned
            offsets.

    Raises:
        DamagedLog, DamagedState, ReadFailed: Flushed data is lost. The caller discards the replica,
            or leaves the partition offline if it has no other.
        WrongDirectory: The directory contains a different partition or has a newer format.
        LogDirFailed: A write or flush failed. The broker must stop.
    """
    _check_identity(directory, identity)
    files = PartitionFiles(directory, identity.checksum_seed, config.index_interval_bytes)
    disk = PartitionDisk(files, marks, identity.mark_key)
    mark = _load_mark(directory, marks, identity)
    disk.marked, disk.ceiling = mark.position, ceiling
    is_flushed |= is_new
    if not is_flushed:
        # Directory changes made by a killed process are visible but may not be durable yet.
        directory.sync()
    raft_state = load_raft_state(directory, seed=files.seed, repair=True)
    start = load_start_state(directory, seed=files.seed, repair=True)
    if start is None:
        return OpenedLog(*_open_blank(disk, mark, config), raft_state)
    disk.start = start
    if start.reset_under_way:
        mark = _finish_reset(disk, start, now_ms)
    if not is_new:
        finish_rewrites(files)
    position = mark.position
    report = RecoveryReport(clean=True, end=position, mark=position, others_have=others_have)
    opened = _open_clean(disk, mark, config, report, now_ms, is_flushed=is_flushed)
    if opened is None:
        report = RecoveryReport(clean=False, end=position, mark=position, others_have=others_have)
        opened = _recover(disk, mark, config, report, now_ms, is_flushed=is_flushed)
    opened[0].is_closed_on_disk = is_flushed and not is_new and report.clean and not report.rebuilt
    report.retention_pause_ms = 0 if is_new else opened[0].resume_retention(now_ms)
    return OpenedLog(*opened, raft_state)


def _finish_reset(disk: PartitionDisk, start: StartState, now_ms: int) -> Mark:
    fresh = Segment(start.base_offset, created_ms=now_ms, index=None)
    finish_reset(disk, fresh)
    fresh.close()
    return Mark(start.base, start.base_offset, 0, clean=False)


def _check_identity(directory: Directory, identity: PartitionIdentity) -> None:
    found = load_partition_identity(directory)
    if (found.topic_uuid, found.partition) != (identity.topic_uuid, identity.partition):
        raise WrongDirectory(
            f"{directory.path} holds partition {found.partition} of topic {found.topic} "
            f"({found.topic_uuid}), not partition {identity.partition} of {identity.topic} "
            f"({identity.topic_uuid})",
            hint="move the directory back to its original location, or remove it if its "
            "topic was deleted while this broker was down",
        )


def _load_mark(directory: Directory, marks: DurableMarks, identity: PartitionIdentity) -> Mark:
    mark = marks.get(identity.mark_key)
    if mark is None:
        raise DamagedState(
            f"there is no durable mark for {identity.topic_partition}, so it is unknown "
            "how much of its log was flushed",
            path=f"{directory.path}: durable-marks of its data directory",
            hint="restore the durable-marks file that belongs to this data directory",
        )
    return mark


def _open_blank(disk: PartitionDisk, mark: Mark, config: LogConfig) -> RecoveredLog:
    directory = disk.files.directory
    if disk.segment_bases() or directory.exists(RAFT_LOG_NAME) or mark.position != LOG_BEGIN:
        raise DamagedState(
            "start-state is missing, but the partition has had a log",
            path=f"{directory.path}/start-state",
            hint="restore the file, or let the leader reset this replica",
        )
    log = PartitionLog(
        disk,
        config,
        segments=[],
        raft_log=RaftLog(LOG_BEGIN, LeaderEpoch(0)),
        producers=ProducerTable(),
    )
    return log, RecoveryReport(clean=True, end=LOG_BEGIN, mark=LOG_BEGIN)


class _ControlEntries(msgspec.Struct):
    """The result of reading `raft-log`."""

    raft_log: RaftLog
    good_size: int
    """Size of the valid prefix, which ends at the first corrupt or out-of-order record."""
    is_exact: bool
    """True if the file contains exactly the retained entries."""


def _read_control_entries(disk: PartitionDisk) -> _ControlEntries:
    start = disk.start
    assert start is not None
    data = read_whole(disk.files.directory, RAFT_LOG_NAME)
    scanned, good_size = scan_entries(data or b"", seed=disk.files.seed)
    raft_log = RaftLog.from_scan(start.base, start.term_before, scanned)
    return _ControlEntries(raft_log, good_size, data == raft_log.encode(seed=disk.files.seed))


def _open_clean(
    disk: PartitionDisk,
    mark: Mark,
    config: LogConfig,
    report: RecoveryReport,
    now_ms: int,
    *,
    is_flushed: bool,
) -> RecoveredLog | None:
    """Open a cleanly closed log without scanning it, or return None if it needs recovery."""
    start = disk.start
    assert start is not None
    if not mark.clean or mark.position < start.base:
        return None
    control = _read_control_entries(disk)
    if not control.is_exact or control.raft_log.control_count != mark.position.own:
        return None
    found = open_clean_segments(disk, mark, control.raft_log, report, now_ms=now_ms)
    if found is None:
        return None
    disk.last_written = found.segments[-1]
    raft_file = disk.open_raft_log(len(control.raft_log.encode(seed=disk.files.seed)))
    if not is_flushed:
        # A truncation by a killed process may be visible but not yet durable.
        raft_file.sync()
        found.segments[-1].file(disk.files).sync()
    return _build_log(disk, config, control.raft_log, found, report)


def _recover(
    disk: PartitionDisk,
    mark: Mark,
    config: LogConfig,
    report: RecoveryReport,
    now_ms: int,
    *,
    is_flushed: bool,
) -> RecoveredLog:
    start = disk.start
    assert start is not None
    if mark.position < start.base:
        # A log start move crashed after writing start-state. Nothing below the base is needed.
        mark = Mark(start.base, start.base_offset, 0, clean=False)
        report.mark = mark.position
    control = _read_control_entries(disk)
    raft_log = control.raft_log
    found = scan_segments(disk, mark, raft_log, report, now_ms=now_ms)
    control_count = raft_log.control_count
    raft_log.truncate(raft_log.highest_at(found.end_offset).own)
    report.end = Position(found.end_offset, raft_log.control_count)
    report.cut_own_entries = control_count - raft_log.control_count
    _check_mark(disk, mark, control, control_count, found, report.end)
    disk.last_written = found.segments[-1]
    is_exact = control.is_exact and report.end == mark.position and not report.cut_own_entries
    if is_flushed and is_exact and not report.rebuilt and ends_at_mark(disk, mark, found):
        report.is_intact = True
        disk.open_raft_log(control.good_size)
        return _build_log(disk, config, raft_log, found, report)
    truncate_and_rewrite(disk, mark, found, report)
    if found.producers_at_roll is not None:
        # Without this snapshot, recovery from another crash would have to replay every segment.
        roll = raft_log.lowest_at(found.segments[-1].base_offset)
        save_producers(disk.files, ROLL_SNAPSHOT_NAME, found.producers_at_roll, roll)
    # This syncs the directory, which also makes any renames of state files durable.
    disk.replace_control(raft_log.encode(seed=disk.files.seed))
    disk.put_mark(mark_at(report.end, found.segments[-1]))
    disk.marks.flush()
    return _build_log(disk, config, raft_log, found, report)


def _check_mark(
    disk: PartitionDisk,
    mark: Mark,
    control: _ControlEntries,
    control_count: int,
    found: FoundSegments,
    end: Position,
) -> None:
    """Raise DamagedLog if the batches or the control entries end below the durable mark."""
    position = mark.position
    if end.offset >= position.offset and end.own >= position.own:
        return
    directory = disk.files.directory.path
    if control_count < position.own:
        raise DamagedLog(
            f"control entries from number {control_count} on cannot be read, but "
            f"{position.own} were flushed",
            path=f"{directory}/{RAFT_LOG_NAME}",
            position=control.good_size,
            first_offset=min(found.end_offset, position.offset),
            end_offset=position.offset,
        )
    last = found.segments[-1]
    is_missing = mark.segment_base == found.end_offset and found.end_offset not in found.file_sizes
    raise DamagedLog(
        "the segment is missing" if is_missing else found.fault or "the log ends here",
        path=f"{directory}/{segment_name(found.end_offset if is_missing else last.base_offset)}",
        position=0 if is_missing else last.size_bytes,
        first_offset=found.end_offset,
        end_offset=max(position.offset, found.end_offset),
    )


def _build_log(
    disk: PartitionDisk,
    config: LogConfig,
    raft_log: RaftLog,
    found: FoundSegments,
    report: RecoveryReport,
) -> RecoveredLog:
    if found.producers is not None:
        found.producers.restore(found.producers.snapshot().compressed())
    if disk.start is not None and (state := disk.start.compaction):
        # After a repair has shortened the log, the records that refill it may not be compacted.
        capped = state.capped(max(found.end_offset, state.horizon))
        if capped != state:
            disk.save_start(msgspec.structs.replace(disk.start, compaction=capped))
    log = PartitionLog(
        disk, config, segments=found.segments, raft_log=raft_log, producers=found.producers
    )
    log.scan_bytes = report.scan_cost_bytes
    return log, report
