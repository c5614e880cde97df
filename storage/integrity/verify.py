"""Offline, read-only verification of a partition.

Every file is checked in full: segments, seals, indexes, `raft-log`, state files and the durable
mark. Unknown files are listed. The findings distinguish damage from torn tails and from problems in
caches.

Each damage finding gives the unreadable offsets, from the first bad batch to the next valid one
that can be located through the index or the next segment.
"""

import msgspec

from ringlog.storage.errors import DamagedState, FileMissing, WrongDirectory
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import load_state
from ringlog.storage.integrity.findings import COPY_INFIX, PartitionReport, Severity
from ringlog.storage.integrity.raft_log_rebuild import rebuild_raft_log
from ringlog.storage.integrity.verify_segments import SegmentVerifier
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.log.segment_times import SEGMENT_TIMES_NAME
from ringlog.storage.segments.rewrite import committed_rewrites, is_rewrite_file
from ringlog.storage.segments.segment import (
    SEGMENT_SUFFIXES,
    PartitionFiles,
    read_whole,
    segment_base,
)
from ringlog.storage.state.durable_marks import DURABLE_MARKS_NAME, DurableMarks, Mark
from ringlog.storage.state.partition_identity import (
    PARTITION_IDENTITY_FORMAT,
    PARTITION_IDENTITY_NAME,
    PartitionIdentity,
)
from ringlog.storage.state.producer_state import decode_snapshot
from ringlog.storage.state.raft_log import (
    RAFT_LOG_NAME,
    ControlEntry,
    EntryKind,
    RaftLog,
    scan_entries,
)
from ringlog.storage.state.raft_state import RAFT_STATE_FORMAT, RAFT_STATE_NAME, RaftState
from ringlog.storage.state.start_state import START_STATE_FORMAT, START_STATE_NAME, StartState
from ringlog.storage.state.voters import decode_voters
from ringlog.storage.types import LOG_BEGIN, Position

_INDEX_INTERVAL_BYTES = 4096
_MAX_TERM = 2**31 - 1
_STATE_NAMES = (PARTITION_IDENTITY_NAME, RAFT_STATE_NAME, START_STATE_NAME)
_KNOWN_NAMES = frozenset({*_STATE_NAMES, RAFT_LOG_NAME, SEGMENT_TIMES_NAME, *PRODUCER_CACHES})


def verify_data_directory(root: Directory) -> list[PartitionReport]:
    """Verify all partitions under `root` in name order. No broker may be using the directory.

    Raises:
        WrongDirectory: `durable-marks` has a newer format.
        ReadFailed: A disk read failed.
    """
    has_marks = root.exists(DURABLE_MARKS_NAME)
    marks = DurableMarks.open(root, repair=False) if has_marks else None
    names = [
        name for name in root.names() if root.subdirectory(name).exists(PARTITION_IDENTITY_NAME)
    ]
    return [verify_partition(root.subdirectory(name), marks) for name in names]


def verify_partition(directory: Directory, marks: DurableMarks | None) -> PartitionReport:
    """Verify one partition, which must not be open.

    Args:
        directory: The partition directory.
        marks: The data directory's durable marks, or None if that file is missing.

    Raises:
        ReadFailed: A disk read failed.
    """
    report = PartitionReport(directory.path, [])
    identity = _verify_state_file(
        directory, PARTITION_IDENTITY_NAME, PartitionIdentity, PARTITION_IDENTITY_FORMAT, report
    )
    report.identity = identity
    names = directory.names()
    # The other files' checksums are seeded from the identity, so they need it to be verified.
    if identity is not None:
        seed = identity.checksum_seed
        votes = _verify_state_file(
            directory, RAFT_STATE_NAME, RaftState, RAFT_STATE_FORMAT, report, seed
        )
        mark = report.mark = _verify_mark(marks, identity, report)
        has_log = RAFT_LOG_NAME in names or any(segment_base(name) is not None for name in names)
        if has_log or START_STATE_NAME in names or (mark and mark.position > LOG_BEGIN):
            start = _verify_state_file(
                directory, START_STATE_NAME, StartState, START_STATE_FORMAT, report, seed
            )
            if start is not None:
                _verify_log(directory, identity, start, (votes and votes.term) or _MAX_TERM, report)
    for name in names:
        if COPY_INFIX in name:
            report.add(Severity.HARMLESS, name, "is a backup of data dropped by a repair")
        elif is_rewrite_file(name):
            report.add(Severity.HARMLESS, name, "is left from an interrupted segment rewrite")
        elif not _is_known(name):
            report.add(Severity.HARMLESS, name, "is not used by this version of ringlog")
    return report


def _is_known(name: str) -> bool:
    is_segment = any(segment_base(name, suffix) is not None for suffix in SEGMENT_SUFFIXES)
    return is_segment or name in _KNOWN_NAMES


def _verify_state_file[T: msgspec.Struct](
    directory: Directory,
    name: str,
    kind: type[T],
    newest_format: int,
    report: PartitionReport,
    seed: int = 0,
) -> T | None:
    """Return a state file's value. If it is unusable, add a finding and return None."""
    try:
        loaded = load_state(directory, name, kind, format=newest_format, seed=seed)
    except (DamagedState, FileMissing, WrongDirectory) as error:
        report.add(Severity.DAMAGE, name, str(error))
        return None
    if loaded.damaged_copy:
        report.add(Severity.HARMLESS, name, "one of its two copies is damaged")
    return loaded.value


def _verify_mark(
    marks: DurableMarks | None, identity: PartitionIdentity, report: PartitionReport
) -> Mark | None:
    path = f"../{DURABLE_MARKS_NAME}"
    try:
        mark = None if marks is None else marks.get(identity.mark_key)
    except DamagedState as error:
        report.add(Severity.DAMAGE, path, str(error))
        return None
    if mark is None:
        report.add(Severity.DAMAGE, path, "has no mark for this partition")
    return mark


def _verify_log(
    directory: Directory,
    identity: PartitionIdentity,
    start: StartState,
    term: int,
    report: PartitionReport,
) -> None:
    """Verify `raft-log`, the segments and the producer snapshots."""
    report.log_start = start.log_start
    report.replicas = max(1, len(start.configuration) + len(start.learners))
    if start.reset_under_way:
        report.add(
            Severity.HARMLESS,
            START_STATE_NAME,
            "a reset was interrupted; the next start completes it",
        )
        report.end = start.base
        return
    mark = start.base if report.mark is None else max(report.mark.position, start.base)
    for name in committed_rewrites(directory):
        text = "the segments were not checked; the next start completes their replacement"
        report.add(Severity.HARMLESS, name, text)
        report.end = mark
        return
    data = read_whole(directory, RAFT_LOG_NAME) or b""
    files = PartitionFiles(directory, identity.checksum_seed, _INDEX_INTERVAL_BYTES)
    try:
        scanned, good_size = scan_entries(data, seed=files.seed)
        raft_log = RaftLog.from_scan(start.base, start.term_before, scanned)
        readable = raft_log.control_count
        if readable < mark.own:
            raft_log = rebuild_raft_log(files, data, start, mark, term)
            report.rebuilt_raft_log = raft_log.encode(seed=files.seed)
            text = f"control entry {readable} cannot be read, but {mark.own} were flushed"
            report.add(Severity.DAMAGE, RAFT_LOG_NAME, text, position=good_size)
    except WrongDirectory as error:
        report.add(Severity.DAMAGE, RAFT_LOG_NAME, str(error))
        return
    report.replicas = max([report.replicas, *map(_replica_count, [*scanned, *raft_log.entries])])
    mark_segment = start.base_offset if report.mark is None else report.mark.segment_base
    segments = SegmentVerifier(files, raft_log.epoch_at, mark.offset, mark_segment, report)
    end_offset = segments.run(start.base_offset)
    raft_log.truncate(raft_log.highest_at(end_offset).own)
    report.end = Position(end_offset, raft_log.control_count)
    if readable >= mark.own and good_size < len(data):
        text = f"{len(data) - good_size} invalid bytes follow control entry {readable - 1}"
        report.add(Severity.TORN_TAIL, RAFT_LOG_NAME, text, position=good_size)
    _verify_producer_caches(files, report)


def _replica_count(entry: ControlEntry) -> int:
    """Return the number of replicas in a configuration entry, or 1 for other entries."""
    if entry.kind is not EntryKind.CONFIGURATION:
        return 1
    try:
        members = decode_voters(entry.body)
    except WrongDirectory:
        return 2  # unknown format, so assume that other replicas exist
    return len(members.voters) + len(members.learners)


def _verify_producer_caches(files: PartitionFiles, report: PartitionReport) -> None:
    for name in PRODUCER_CACHES:
        data = read_whole(files.directory, name)
        if data is not None and decode_snapshot(data, seed=files.seed) is None:
            report.add(Severity.HARMLESS, name, "is corrupt; it is only a cache")
