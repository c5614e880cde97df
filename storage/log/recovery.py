"""Making and opening the log of a partition: after a clean stop, a crash or a power cut.

Owns the order of recovery and the line between a torn tail and damage. Must not know what the
broker does about damage.

Invariants:
    V1  Nothing at or below the durable mark is ever cut: if it cannot be read, opening raises.
    V2  What is cut is cut on disk, flushed, before the log is handed out.
    V3  What lies above the mark was perhaps never flushed, even if it reads well: it is
        written again and flushed before it counts.
    V4  Opening may be cut off anywhere and repeated; the result is the same.
    V5  After a clean stop no segment is read; on any doubt it is.

Source: ringlog's raft-log rules, "Recovery"; fsync failures (Rebello et al., ATC 2020).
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
    open_clean_segments,
    scan_segments,
    settle_segments,
)
from ringlog.storage.log.write_job import finish_reset
from ringlog.storage.segments.segment import Place, Segment, read_whole, segment_name
from ringlog.storage.state.durable_marks import DurableMarks, Mark
from ringlog.storage.state.offset_ceiling import OffsetCeiling
from ringlog.storage.state.partition_identity import (
    PARTITION_IDENTITY_NAME,
    PartitionIdentity,
    load_partition_identity,
    save_partition_identity,
)
from ringlog.storage.state.producer_state import ProducerTable, share_rows
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, RaftLog, scan_entries
from ringlog.storage.state.raft_state import FIRST_TERM, RaftState, load_raft_state, save_raft_state
from ringlog.storage.state.start_state import StartState, load_start_state, save_start_state
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch, Offset, Position

Found = tuple[PartitionLog, RecoveryReport]
"""A log, and what was done to it."""


class OpenedLog(msgspec.Struct, frozen=True):
    """A log ready for use, and what was done to it."""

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
    """Make the files of a partition. `partition.json` comes last: with it all others are there.

    Its name is flushed together with theirs: a file system keeps names in the order of the calls.

    Args:
        directory: of the partition; made if absent. Leftovers of an unfinished call are removed.
        marks: of the data directory.
        identity: which partition it is.
        configuration: directory UUIDs of the first voters, or None for a blank replica, which
            waits for a reset.
        first_vote: directory UUID that gets the vote of `FIRST_TERM` here; None: nobody yet.
        first_offset: where its log begins; only with a `configuration`.

    Returns:
        Whether it was made now; False: an earlier call, perhaps of a killed process, did it.

    Raises:
        WrongDirectory: it holds another partition.
        DiskFull: no space; call again later.
        LogDirFailed: any other failure.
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
    others_have: bool = False,
    ceiling: OffsetCeiling | None = None,
) -> OpenedLog:
    """Open the log, recovering it if it was not closed in order. On a worker.

    Args:
        directory: of the partition.
        marks: of the data directory.
        identity: which partition it has to be.
        config: settings of the log.
        now_ms: wall clock: age of what has none on disk.
        is_new: this process has just made it, so that all that can be seen is durable.
        others_have: whether what closed segments have lost is to be had from other replicas: they
            open without it, and the report says what it is.
        ceiling: of a partition in memory: its jobs keep it above the offsets that they use.

    Raises:
        DamagedLog, DamagedState, ReadFailed: bytes that were flushed are lost. A replica is
            quarantined; a partition with one replica is not opened.
        WrongDirectory: another partition, or a newer format.
        LogDirFailed: a write or flush failed: the broker must stop.
    """
    _check_identity(directory, identity)
    place = Place(directory, identity.checksum_seed, config.index_interval_bytes)
    disk = PartitionDisk(place, marks, identity.mark_key)
    mark = _mark(directory, marks, identity)
    disk.marked, disk.ceiling = mark.position, ceiling
    if not is_new:
        # Names that a killed process changed are seen, but may not be durable yet.
        directory.sync()
    raft_state = load_raft_state(directory, seed=place.seed, mend=True)
    start = load_start_state(directory, seed=place.seed, mend=True)
    if start is None:
        return OpenedLog(*_open_blank(disk, mark, config), raft_state)
    disk.start = start
    if start.reset_under_way:
        fresh = Segment(start.base_offset, created_ms=now_ms, index=None)
        finish_reset(disk, fresh)
        fresh.close()
        mark = Mark(start.base, start.base_offset, 0, clean=False)
    position = mark.position
    report = RecoveryReport(clean=True, end=position, mark=position, others_have=others_have)
    opened = _open_clean(disk, mark, config, report, now_ms, is_new=is_new)
    if opened is None:
        report = RecoveryReport(clean=False, end=position, mark=position, others_have=others_have)
        opened = _recover(disk, mark, config, report, now_ms)
    return OpenedLog(*opened, raft_state)


def _check_identity(directory: Directory, identity: PartitionIdentity) -> None:
    found = load_partition_identity(directory)
    if (found.topic_uuid, found.partition) != (identity.topic_uuid, identity.partition):
        raise WrongDirectory(
            f"{directory.path} holds partition {found.partition} of topic {found.topic} "
            f"({found.topic_uuid}), not partition {identity.partition} of {identity.topic} "
            f"({identity.topic_uuid})",
            hint="move the directory back to where it came from; if its topic was deleted while "
            "this broker was away, remove it",
        )


def _mark(directory: Directory, marks: DurableMarks, identity: PartitionIdentity) -> Mark:
    mark = marks.get(identity.mark_key)
    if mark is None:
        raise DamagedState(
            f"there is no durable mark of {identity.topic_partition}: what was flushed cannot be "
            f"told from what was not",
            path=f"{directory.path}: durable-marks of its data directory",
            hint="put back the durable-marks file that belongs to this data directory",
        )
    return mark


def _open_blank(disk: PartitionDisk, mark: Mark, config: LogConfig) -> Found:
    directory = disk.place.directory
    if disk.segment_bases() or directory.exists(RAFT_LOG_NAME) or mark.position != LOG_BEGIN:
        raise DamagedState(
            "start-state is gone, but the partition has had a log",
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


class _OwnEntries(msgspec.Struct):
    """What `raft-log` gave."""

    raft_log: RaftLog
    good_size: int
    """Bytes up to the first record that is bad or does not follow."""
    is_exact: bool
    """Whether the file holds the entries kept and nothing else."""


def _read_own_entries(disk: PartitionDisk) -> _OwnEntries:
    start = disk.start
    assert start is not None
    data = read_whole(disk.place.directory, RAFT_LOG_NAME)
    scanned, good_size = scan_entries(data or b"", first_n=None, seed=disk.place.seed)
    raft_log = RaftLog.from_scan(start.base, start.term_before, scanned)
    return _OwnEntries(raft_log, good_size, data == raft_log.encode(seed=disk.place.seed))


def _open_clean(
    disk: PartitionDisk,
    mark: Mark,
    config: LogConfig,
    report: RecoveryReport,
    now_ms: int,
    *,
    is_new: bool,
) -> Found | None:
    """Open without reading segments, or return None when that is in doubt (V5)."""
    start = disk.start
    assert start is not None
    if not mark.clean or mark.position < start.base:
        return None
    own = _read_own_entries(disk)
    if not own.is_exact or own.raft_log.end_own != mark.position.own:
        return None
    found = open_clean_segments(disk, mark, own.raft_log, report, now_ms=now_ms)
    if found is None:
        return None
    raft_file = disk.open_raft_log(len(own.raft_log.encode(seed=disk.place.seed)))
    if not is_new:
        # A truncation that was killed may be seen, but not be durable yet.
        raft_file.sync()
        found.segments[-1].file(disk.place).sync()
    return _hand_out(disk, config, own.raft_log, found, report)


def _recover(
    disk: PartitionDisk, mark: Mark, config: LogConfig, report: RecoveryReport, now_ms: int
) -> Found:
    start = disk.start
    assert start is not None
    if mark.position < start.base:
        # The mark of a move that crashed behind start-state; all below the base was flushed.
        mark = Mark(start.base, start.base_offset, 0, clean=False)
        report.mark = mark.position
    own = _read_own_entries(disk)
    raft_log = own.raft_log
    found = scan_segments(disk, mark, raft_log, report, now_ms=now_ms)
    own_end = raft_log.end_own
    raft_log.truncate(raft_log.highest_at(found.end_offset).own)
    report.end = Position(found.end_offset, raft_log.end_own)
    report.cut_own_entries = own_end - raft_log.end_own
    _check_mark(disk, mark, own, own_end, found, report.end)
    settle_segments(disk, mark, found, report)
    if found.producers_at_roll is not None:
        # Without it the start after the next crash would read all segments for the table.
        roll = raft_log.lowest_at(found.segments[-1].base_offset)
        save_producers(disk.place, ROLL_SNAPSHOT_NAME, found.producers_at_roll, roll)
    # With its name those of the state files are flushed: they got theirs behind their own flush.
    disk.replace_own(raft_log.encode(seed=disk.place.seed))
    disk.last_written = found.segments[-1]
    disk.put_mark(mark_at(report.end, found.segments[-1]))
    disk.marks.flush()
    return _hand_out(disk, config, raft_log, found, report)


def _check_mark(
    disk: PartitionDisk,
    mark: Mark,
    own: _OwnEntries,
    own_end: int,
    found: FoundSegments,
    end: Position,
) -> None:
    """Raise DamagedLog when the log ends below what had been flushed, in either part (V1)."""
    position = mark.position
    if end.offset >= position.offset and end.own >= position.own:
        return
    directory = disk.place.directory.path
    if own_end < position.own:
        raise DamagedLog(
            f"own entries from number {own_end} on cannot be read, {position.own} were flushed",
            path=f"{directory}/{RAFT_LOG_NAME}",
            position=own.good_size,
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


def _hand_out(
    disk: PartitionDisk,
    config: LogConfig,
    raft_log: RaftLog,
    found: FoundSegments,
    report: RecoveryReport,
) -> Found:
    if found.producers is not None and disk.start is not None:
        found.producers.restore(share_rows(found.producers.snapshot(), disk.start.producers))
    log = PartitionLog(
        disk, config, segments=found.segments, raft_log=raft_log, producers=found.producers
    )
    return log, report
