"""Offline repair of a damaged partition that has no intact replica.

`plan_repair` reports what would be lost, and `apply_repair` carries out that plan if the partition
has not changed since. A repair either replaces the damaged batches with gaps (see `salvage`), or
truncates the log at the first damage. It must truncate if the partition has other replicas, or if
the durable mark is lost, because the later batches cannot be verified without it. A damaged
`raft-log` is rebuilt (see `raft_log_rebuild`). A closed segment that has lost both seal and index
is accepted as this partition's and sealed again.

- All data to be dropped is first copied to `<name>.damaged-<byte position>` and flushed.
- The durable mark is lowered before files are truncated. After a crash, the log either opens or can
  be repaired again.
- A truncation removes every segment after the new end. Even an empty one would look like damage.
- A replicated partition is normally restored by its leader, so it is repaired here only if the
  operator states that no replica is intact. The replica then loses data that it acknowledged, so
  its voting restriction is saved before anything is truncated. If its `raft-state` is lost, the
  repair is refused, because a new one could let it vote twice in a term.
"""

import itertools
from collections.abc import Iterator

import msgspec

from ringlog.storage.errors import StorageError
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX
from ringlog.storage.integrity.findings import COPY_INFIX, Finding, PartitionReport, Severity
from ringlog.storage.integrity.salvage import Rewrite, plan_rewrites, write_segment
from ringlog.storage.integrity.verify import verify_partition
from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.partition_disk import RAFT_LOG_NEW_NAME
from ringlog.storage.segments.scan import SCAN_READ_BYTES
from ringlog.storage.segments.seal import Seal, encode_seal
from ringlog.storage.segments.segment import (
    CACHE_SUFFIXES,
    LOG_SUFFIX,
    SEAL_SUFFIX,
    PartitionFiles,
    load_coverage,
    load_seal,
    read_whole,
    segment_base,
    segment_name,
    write_whole,
)
from ringlog.storage.state.durable_marks import DurableMarks, Mark
from ringlog.storage.state.partition_identity import PARTITION_IDENTITY_NAME, PartitionIdentity
from ringlog.storage.state.raft_log import (
    RAFT_LOG_NAME,
    ControlEntry,
    RaftLog,
    encode_entry,
    scan_entries,
)
from ringlog.storage.state.raft_state import (
    MAY_VOTE,
    RAFT_STATE_NAME,
    RaftState,
    load_raft_state,
    save_raft_state,
    state_after_discard,
)
from ringlog.storage.state.start_state import (
    START_STATE_NAME,
    StartState,
    allow_gaps,
    load_start_state,
    save_start_state,
)
from ringlog.storage.types import Offset, Position

REPLICATED_REASON = (
    "other brokers have replicas of this partition; start the broker, which discards "
    "this replica and re-replicates it once another replica leads; use --replicated "
    "only if no replica is intact"
)
"""The reason given when the repair of a replicated partition is refused."""

_IRREPLACEABLE_FILES = (PARTITION_IDENTITY_NAME, START_STATE_NAME)


class Cut(msgspec.Struct, frozen=True):
    """The data that a repair drops from one file. A segment truncated to position 0 is removed."""

    name: str
    position: int
    size_bytes: int

    @property
    def copy_name(self) -> str:
        """The name of the backup file for the dropped data."""
        return f"{self.name}{COPY_INFIX}{self.position}"


class RepairPlan(msgspec.Struct, frozen=True):
    """The changes that a repair would make. Creating a plan changes nothing."""

    path: str
    refusal: str
    """The reason why the partition cannot be repaired, or "" if it can."""
    end: Position
    """The log end after the repair."""
    lost_first: Offset
    """First lost offset, not counting records that were already deleted."""
    lost_end: Offset
    """Exclusive end of the lost offsets."""
    cuts: tuple[Cut, ...]
    mark: Mark | None
    """The durable mark after the repair."""
    raft_state: RaftState | None
    """A replacement `raft-state`, if the old one is lost or needs a voting restriction."""
    seals: tuple[Seal, ...] = ()
    """New seals for the unverifiable segments that are accepted as they are."""
    replicated: bool = False
    """True if the operator allowed repairing a replicated partition."""
    whole_from: Offset | None = None
    """Base offset of the first segment after all damage, if the log can be opened without repair.

    Deleting the records below this offset removes the damage, so no repair is needed.
    """
    rewrites: tuple[Rewrite, ...] = ()
    """The segments in which damaged batches are replaced with gaps. `cuts` is then empty."""
    log_start: Offset = Offset(0)
    raft_log: bytes | None = None
    """The new contents of a damaged `raft-log`."""

    @property
    def backups(self) -> list[Cut]:
        """The data that is saved before it is dropped."""
        return [cut for cut in self.cuts if cut.size_bytes] + [
            Cut(segment_name(rewrite.base), begin, end - begin)
            for rewrite in self.rewrites
            for begin, end in rewrite.dropped
        ]

    def lines(self) -> list[str]:
        """Return a human-readable description of the plan, one line per action."""
        if self.refusal:
            return [f"{self.path}: cannot be repaired: {self.refusal}"]
        lines = [f"{self.path}: keeps offsets below {self.end.offset}"]
        if self.lost_end > self.lost_first:
            count = self.lost_end - self.lost_first
            lines.append(
                f"LOSES offsets {self.lost_first} to {self.lost_end} (exclusive), "
                f"{count} records, including any that are still readable"
            )
        lines += [
            f"LOSES offsets {max(first, self.log_start)} to {end} (exclusive), which consumers "
            "are told about"
            for rewrite in self.rewrites
            for first, end in rewrite.lost
            if end > self.log_start
        ]
        lines += [
            f"copies {cut.size_bytes} bytes of {cut.name}, starting at byte "
            f"{cut.position}, to {cut.copy_name}, then drops them"
            if cut.size_bytes
            else f"removes {cut.name}, which is empty"
            for cut in self.cuts or self.backups
        ]
        lines += [
            f"accepts {segment_name(seal.base_offset)} as this partition's although it "
            "cannot be verified: inspect it first with ringlog log dump"
            for seal in self.seals
        ]
        if self.raft_log is not None:
            lines.append(
                f"rebuilds {RAFT_LOG_NAME} from its intact entries and the batches, and keeps a "
                "copy of the old file"
            )
        if self.raft_state is not None and self.raft_state.no_vote_up_to == MAY_VOTE:
            lines.append(f"recreates {RAFT_STATE_NAME} with term {self.raft_state.term}")
        elif self.raft_state is not None:
            lines.append(
                "bars this replica from elections until it has caught up: if the "
                "partition then has no leader, ringlog cluster recover resumes from "
                "this replica"
            )
        return lines


def plan_repair(
    directory: Directory, marks: DurableMarks, *, replicated: bool = False, gaps: bool = False
) -> RepairPlan | None:
    """Verify a partition that is not open and plan its repair. Return None if it is undamaged.

    A partition with other replicas is refused unless `replicated` is True, which asserts that none
    of them is intact. With `gaps`, only the damaged batches are removed where that is possible.

    Raises:
        ReadFailed: A disk read failed.
    """
    report = verify_partition(directory, marks)
    damage = [f for f in report.findings if f.severity is Severity.DAMAGE]
    if not report.is_damaged:
        return None
    if report.replicas > 1 and not replicated:
        return refuse(report, REPLICATED_REASON)
    irreplaceable = (*_IRREPLACEABLE_FILES, RAFT_STATE_NAME) if replicated else _IRREPLACEABLE_FILES
    lost = [finding for finding in damage if finding.path in irreplaceable]
    if lost or report.identity is None:
        reasons = "; ".join(finding.text for finding in lost)
        return refuse(report, f"{reasons}: restore the file from a backup")
    plan = _plan_gaps(directory, report, damage) if gaps and not replicated else None
    plan = plan or _plan_cut(directory, report, damage)
    plan = msgspec.structs.replace(plan, replicated=replicated)
    if not replicated or plan.refusal or not damage:
        return plan
    state = load_raft_state(directory, seed=report.identity.checksum_seed)
    return msgspec.structs.replace(plan, raft_state=state_after_discard(state))


def refuse(report: PartitionReport, reason: str) -> RepairPlan:
    """Return a plan that changes nothing and gives `reason` as its refusal."""
    nothing = Offset(0)
    return RepairPlan(report.path, reason, report.end, nothing, nothing, (), None, None)


def _load_control(
    directory: Directory, start: StartState, seed: int, rebuilt: bytes | None = None
) -> tuple[RaftLog, list[ControlEntry], int]:
    """Return the Raft log, all valid entries in its file or in `rebuilt`, and the size of that."""
    data = rebuilt or read_whole(directory, RAFT_LOG_NAME) or b""
    scanned, _good_size = scan_entries(data, seed=seed)
    return RaftLog.from_scan(start.base, start.term_before, scanned), scanned, len(data)


def _files(directory: Directory, seed: int) -> PartitionFiles:
    return PartitionFiles(directory, seed, LogConfig().index_interval_bytes)


def _plan_gaps(
    directory: Directory, report: PartitionReport, damage: list[Finding]
) -> RepairPlan | None:
    """Plan a repair that removes only damaged batches. Return None if it has to truncate."""
    assert report.identity is not None
    seed, mark, paths = report.identity.checksum_seed, report.mark, {one.path for one in damage}
    start = load_start_state(directory, seed=seed)
    if start is None or mark is None or mark.segment_base < start.base_offset:
        return None
    if report.has_overlap:
        return None
    raft_log, _, _ = _load_control(directory, start, seed, report.rebuilt_raft_log)
    rewrites = plan_rewrites(_files(directory, seed), raft_log, report)
    if not rewrites:
        return None
    if (end := rewrites[-1].end) > mark.segment_base:
        mark = Mark(max(mark.position, raft_log.lowest_at(end)), end, 0, clean=False)
    rewritten = {rewrite.base for rewrite in rewrites}
    return RepairPlan(
        report.path,
        "",
        mark.position,
        end,
        end,
        (),
        mark,
        RaftState(term=raft_log.last_term) if RAFT_STATE_NAME in paths else None,
        tuple(seal for seal in report.unproven if seal.base_offset not in rewritten),
        rewrites=rewrites,
        log_start=start.log_start,
        raft_log=report.rebuilt_raft_log,
    )


def _plan_cut(directory: Directory, report: PartitionReport, damage: list[Finding]) -> RepairPlan:
    assert report.identity is not None
    seed = report.identity.checksum_seed
    start = load_start_state(directory, seed=seed)
    if start is None:
        return refuse(report, f"{START_STATE_NAME} is missing: restore the file from a backup")
    raft_log, scanned, file_size = _load_control(directory, start, seed, report.rebuilt_raft_log)
    # A segment can fail its whole-file CRC with all batches valid, so damage may precede the end.
    whole = [f.first_offset for f in damage if segment_base(f.path) is not None]
    offset = min([report.end.offset, *(first for first in whole if first >= start.base_offset)])
    last_term = raft_log.last_term
    raft_log.truncate(raft_log.highest_at(offset).own)
    end = Position(offset, raft_log.control_count)
    control_size = sum(len(encode_entry(e)) for e in scanned if e.n < end.own)
    base, position, cuts = _cuts(directory, start.base_offset, offset, report, damage)
    rebuilt = report.rebuilt_raft_log
    if control_size < file_size and rebuilt is None:
        cuts.append(Cut(RAFT_LOG_NAME, control_size, file_size - control_size))
    flushed = report.mark.position.offset if report.mark is not None else offset
    ends = [flushed, offset, *(finding.end_offset for finding in damage)]
    raft_state_is_lost = any(finding.path == RAFT_STATE_NAME for finding in damage)
    return RepairPlan(
        report.path,
        "",
        end,
        max(offset, start.log_start),
        max(ends),
        tuple(cuts),
        Mark(end, base, position, clean=False),
        RaftState(term=last_term) if raft_state_is_lost else None,
        tuple(seal for seal in report.unproven if seal.base_offset < base),
        whole_from=_first_intact_offset(directory, start.base_offset, report, damage),
        raft_log=None if rebuilt is None else rebuilt[:control_size],
    )


def _first_intact_offset(
    directory: Directory, base_offset: Offset, report: PartitionReport, damage: list[Finding]
) -> Offset | None:
    """Compute `RepairPlan.whole_from`.

    The log opens despite damage in a closed segment if that segment's seal ends where the next
    segment starts, because recovery then does not read it.
    """
    assert report.identity is not None
    if report.mark is None or report.replicas > 1 or report.unproven:
        return None
    files = PartitionFiles(directory, report.identity.checksum_seed, index_interval_bytes=1)
    ends, base = {}, base_offset
    while base < report.mark.segment_base:
        name, expected = segment_name(base), load_seal(files, base) or load_coverage(files, base)
        if expected is None or expected.next_offset <= base or not directory.exists(name):
            return None
        ends[name] = base = expected.next_offset
    if any(finding.path not in ends for finding in damage):
        return None
    return max((ends[finding.path] for finding in damage), default=None)


def _cuts(
    directory: Directory,
    base_offset: Offset,
    offset: Offset,
    report: PartitionReport,
    damage: list[Finding],
) -> tuple[Offset, int, list[Cut]]:
    """Return the base offset and size of the new last segment, and the segment truncations."""
    found = (segment_base(name) for name in directory.names())
    bases = sorted(base for base in found if base is not None and base >= base_offset)
    last = max([base for base in bases if base <= offset], default=base_offset)
    sizes = {base: _size(directory, base) for base in bases}
    position = _position_of(last, offset, sizes.get(last, 0), report, damage)
    cuts = [
        Cut(segment_name(base), position if base == last else 0, size - position)
        if base == last
        else Cut(segment_name(base), 0, size)
        for base, size in sizes.items()
        if base > last or (base == last and position < size)
    ]
    return last, position, cuts


def _position_of(
    base: Offset, offset: Offset, size: int, report: PartitionReport, damage: list[Finding]
) -> int:
    """Return the byte position at which the kept batches of the new last segment end."""
    if base == offset:
        return 0
    for finding in report.findings if not damage else [*damage, *report.findings]:
        if segment_base(finding.path) == base and finding.first_offset == offset:
            return finding.position
    return size


def _size(directory: Directory, base: Offset) -> int:
    file = directory.open(segment_name(base))
    try:
        return file.size_bytes()
    finally:
        file.close()


def apply_repair(
    directory: Directory, marks: DurableMarks, plan: RepairPlan, *, now_ms: int = 0
) -> None:
    """Carry out a repair plan, so that the partition opens at the next start.

    An interrupted repair can safely be planned and applied again.

    Args:
        directory: The partition directory. The partition must not be open.
        marks: The data directory's durable marks.
        plan: A current plan from `plan_repair`.
        now_ms: The time from which retention counts for a rewritten segment that had no seal.

    Raises:
        StorageError: The plan is a refusal, or the partition has changed since it was made.
        DiskFull: There is no space for the backup files or a new segment. Nothing was dropped
            without a backup.
        LogDirFailed: A write or flush failed.
    """
    if plan.refusal or plan.mark is None:
        raise StorageError(f"{plan.path}: cannot be repaired: {plan.refusal}")
    if plan_repair(directory, marks, replicated=plan.replicated, gaps=bool(plan.rewrites)) != plan:
        raise StorageError(
            f"{plan.path}: changed since the plan was made", hint="create and review a new plan"
        )
    report = verify_partition(directory, marks)
    assert report.identity is not None
    for cut in plan.backups:
        _copy(directory, cut)
    for seal in plan.seals:
        name = segment_name(seal.base_offset, SEAL_SUFFIX)
        data = encode_seal(seal, seed=report.identity.checksum_seed)
        write_whole(directory, name, data, sync=True)
    directory.sync()
    if plan.raft_state is not None:
        save_raft_state(directory, plan.raft_state, seed=report.identity.checksum_seed)
    if plan.raft_log is not None:
        _replace_raft_log(directory, plan.raft_log)
    if plan.rewrites:
        _rewrite(directory, marks, report.identity, plan, now_ms)
        return
    marks.lower(report.identity.mark_key, plan.mark)
    for cut in sorted(plan.cuts, key=lambda cut: cut.name, reverse=True):
        _cut(directory, cut)
    directory.sync()


def _replace_raft_log(directory: Directory, data: bytes) -> None:
    if old := read_whole(directory, RAFT_LOG_NAME):
        _copy(directory, Cut(RAFT_LOG_NAME, 0, len(old)))
    write_whole(directory, RAFT_LOG_NEW_NAME, data, sync=True)
    directory.rename(RAFT_LOG_NEW_NAME, RAFT_LOG_NAME)
    directory.sync()


def _rewrite(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    plan: RepairPlan,
    now_ms: int,
) -> None:
    """Replace the damaged segments one at a time, which needs free space for only one."""
    seed, mark = identity.checksum_seed, plan.mark
    start, files = load_start_state(directory, seed=seed), _files(directory, seed)
    assert start is not None
    assert mark is not None
    raft_log, _, _ = _load_control(directory, start, seed)
    save_start_state(directory, allow_gaps(start), seed=seed)
    # Only closed segments can be replaced, so the mark moves into a new active one if necessary.
    directory.open(segment_name(mark.segment_base), create=True).close()
    directory.sync()
    for rewrite in plan.rewrites:
        new = write_segment(files, raft_log, rewrite, now_ms)
        marks.lower(identity.mark_key, mark)
        new.install()
        new.segment.close()


def _copy(directory: Directory, cut: Cut) -> None:
    """Save the data to be dropped in a flushed backup file, never overwriting an earlier backup."""
    source = directory.open(cut.name)
    try:
        for name in _copy_names(cut):
            if not directory.exists(name):
                _write_copy(directory, name, source, cut)
                return
            if _is_copied(directory, name, source, cut):
                return
    finally:
        source.close()


def _copy_names(cut: Cut) -> Iterator[str]:
    yield cut.copy_name
    for number in itertools.count(2):
        yield f"{cut.copy_name}.{number}"


def _write_copy(directory: Directory, name: str, source: File, cut: Cut) -> None:
    temporary = f"{name}{TEMPORARY_SUFFIX}"
    copy = directory.open(temporary, create=True)
    try:
        copy.truncate(0)
        for at, data in _pieces(source, cut):
            copy.pwrite([data], at)
        copy.sync()
    finally:
        copy.close()
    # Rename last, so that a backup under its final name is always complete.
    directory.rename(temporary, name)


def _is_copied(directory: Directory, name: str, source: File, cut: Cut) -> bool:
    copy = directory.open(name)
    try:
        if copy.size_bytes() != cut.size_bytes:
            return False
        return all(copy.pread(len(data), at) == data for at, data in _pieces(source, cut))
    finally:
        copy.close()


def _pieces(source: File, cut: Cut) -> Iterator[tuple[int, bytes]]:
    """Yield (position in the backup, data) for each chunk of the data to be dropped."""
    at = 0
    while at < cut.size_bytes:
        data = source.pread(min(SCAN_READ_BYTES, cut.size_bytes - at), cut.position + at)
        if not data:
            return
        yield at, data
        at += len(data)


def _cut(directory: Directory, cut: Cut) -> None:
    base = segment_base(cut.name)
    if base is not None:
        for suffix in CACHE_SUFFIXES:
            directory.unlink(segment_name(base, suffix))
        # Sync first: a leftover seal would make the shortened segment look like another log's.
        directory.sync()
    file = directory.open(cut.name)
    try:
        file.truncate(cut.position)
        file.sync()
    finally:
        file.close()
    if cut.position == 0 and cut.name.endswith(LOG_SUFFIX):
        directory.unlink(cut.name)
