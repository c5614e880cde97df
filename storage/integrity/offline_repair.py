"""Bringing back a damaged partition of which nobody has a whole replica, at a price stated first.

Owns what a repair keeps, what it drops and how it is carried out. Must not know how damage is
found (`storage.integrity.verify`).

A repair keeps the log from its base to the first damage and drops everything behind, because
offsets have no holes. What it drops is copied first, beside the file it is cut from, as
`<name>.damaged-<byte position>`. A closed segment that nothing proves to be this partition's is
taken for it, and sealed anew: whoever asks for a repair says so.

Invariants:
    RR1 Nothing is changed before every byte that will be dropped is in a flushed copy.
    RR2 The mark goes down before files are cut, so that a crash leaves a log that opens or one
        that can be repaired again.
    RR3 A plan is carried out only on what it was made for.
    RR4 No segment is left behind the new end, not even an empty one: it would pass for a hole.
    RR5 A partition with other replicas is refused unless none of them is whole, as a person has to
        say: else the leader fills it. Cut back, it no longer holds what it has acknowledged, so it
        loses its vote before anything is cut. Without its vote state it is refused all the same:
        with one made up it could vote twice.

Source: design of ringlog's log, "Recovery".
"""

import itertools
from collections.abc import Iterator

import msgspec

from ringlog.storage.errors import StorageError
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX
from ringlog.storage.integrity.findings import COPY_INFIX, Finding, PartitionVerdict, Severity
from ringlog.storage.integrity.verify import verify_partition
from ringlog.storage.segments.scan import SCAN_READ_BYTES
from ringlog.storage.segments.seal import Seal, encode_seal
from ringlog.storage.segments.segment import (
    CACHE_SUFFIXES,
    LOG_SUFFIX,
    SEAL_SUFFIX,
    Place,
    load_coverage,
    load_seal,
    read_whole,
    segment_base,
    segment_name,
    write_whole,
)
from ringlog.storage.state.durable_marks import DurableMarks, Mark
from ringlog.storage.state.partition_identity import PARTITION_IDENTITY_NAME
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, RaftLog, encode_entry, scan_entries
from ringlog.storage.state.raft_state import (
    MAY_VOTE,
    RAFT_STATE_NAME,
    RaftState,
    load_raft_state,
    save_raft_state,
    without_log,
)
from ringlog.storage.state.start_state import START_STATE_NAME, load_start_state
from ringlog.storage.types import Offset, Position

REPLICATED = (
    "other brokers hold replicas of it; start the broker: it gives this one up and fetches it anew "
    "once another leads; only if none of them is whole: --replicated"
)
"""Why a repair is refused that would be unsafe."""

_LOST_FOR_GOOD = (PARTITION_IDENTITY_NAME, START_STATE_NAME)


class Cut(msgspec.Struct, frozen=True):
    """Bytes of one file that a repair drops, from `position` to its end; a file cut at 0 goes."""

    name: str
    position: int
    size_bytes: int

    @property
    def copy_name(self) -> str:
        """Name of the file that keeps them."""
        return f"{self.name}{COPY_INFIX}{self.position}"


class RepairPlan(msgspec.Struct, frozen=True):
    """What a repair would do. Nothing has been changed."""

    path: str
    findings: tuple[Finding, ...]
    refusal: str
    """Why no repair is possible; empty when one is."""
    end: Position
    """Log end afterwards."""
    lost_first: Offset
    """First offset that is lost (inclusive); what was deleted before does not count."""
    lost_end: Offset
    """End of the offsets that are lost (exclusive)."""
    cuts: tuple[Cut, ...]
    mark: Mark | None
    """The durable mark afterwards."""
    raft_state: RaftState | None
    """A new one, where the old one is lost, or has to lose its vote."""
    seals: tuple[Seal, ...] = ()
    """Of segments that are taken for this partition's as they are."""
    replicated: bool = False
    """Whether it was asked for although there are other replicas."""
    whole_from: Offset | None = None
    """Where the segments behind all damage begin, if the log opens as it is: deleting the records
    below this offset takes the damage with them, and no repair is needed."""

    def lines(self) -> list[str]:
        """Say it in sentences."""
        if self.refusal:
            return [f"{self.path}: cannot be repaired: {self.refusal}"]
        lines = [f"{self.path}: keeps offsets below {self.end.offset}"]
        if self.lost_end > self.lost_first:
            count = self.lost_end - self.lost_first
            lines.append(
                f"LOSES offsets {self.lost_first} to {self.lost_end} (exclusive), {count} records, "
                f"also those of them that can still be read"
            )
        lines += [
            f"copies {cut.size_bytes} bytes of {cut.name} from byte {cut.position} on to "
            f"{cut.copy_name}, then cuts them"
            if cut.size_bytes
            else f"removes {cut.name}, which is empty"
            for cut in self.cuts
        ]
        lines += [
            f"takes {segment_name(seal.base_offset)} for this partition's, which nothing proves: "
            "look at it before (ringlog log dump)"
            for seal in self.seals
        ]
        if self.raft_state is not None and self.raft_state.no_vote_up_to == MAY_VOTE:
            lines.append(f"writes {RAFT_STATE_NAME} anew with term {self.raft_state.term}")
        elif self.raft_state is not None:
            lines.append(
                "takes its vote until it holds everything again: if nobody leads then, "
                "ringlog cluster recover goes on from it"
            )
        return lines


def plan_repair(
    directory: Directory, marks: DurableMarks, *, replicated: bool = False
) -> RepairPlan | None:
    """Read a partition that nobody has open; None when it is not damaged.

    `replicated`: also one with other replicas, none of which is whole (RR5).

    Raises:
        ReadFailed: the disk cannot give bytes back.
    """
    verdict = verify_partition(directory, marks)
    damage = [f for f in verdict.findings if f.severity is Severity.DAMAGE]
    if not verdict.is_damaged:
        return None
    if verdict.replicas > 1 and not replicated:
        return refuse(verdict, REPLICATED)
    for_good = (*_LOST_FOR_GOOD, RAFT_STATE_NAME) if replicated else _LOST_FOR_GOOD
    lost = [finding for finding in damage if finding.path in for_good]
    if lost or verdict.identity is None:
        reasons = "; ".join(finding.text for finding in lost)
        return refuse(verdict, f"{reasons}: restore the file from a backup")
    plan = _plan_cut(directory, verdict, damage)
    plan = msgspec.structs.replace(plan, replicated=replicated)
    if not replicated or plan.refusal or not damage:
        return plan
    state = load_raft_state(directory, seed=verdict.identity.checksum_seed)
    return msgspec.structs.replace(plan, raft_state=without_log(state))


def refuse(verdict: PartitionVerdict, reason: str) -> RepairPlan:
    """The plan of a partition that is not to be repaired."""
    nothing = Offset(0)
    return RepairPlan(
        verdict.path, tuple(verdict.findings), reason, verdict.end, nothing, nothing, (), None, None
    )


def _plan_cut(directory: Directory, verdict: PartitionVerdict, damage: list[Finding]) -> RepairPlan:
    assert verdict.identity is not None
    seed = verdict.identity.checksum_seed
    start = load_start_state(directory, seed=seed)
    if start is None:
        return refuse(verdict, f"{START_STATE_NAME} is gone: restore the file from a backup")
    data = read_whole(directory, RAFT_LOG_NAME) or b""
    scanned, _good_size = scan_entries(data, first_n=None, seed=seed)
    raft_log = RaftLog.from_scan(start.base, start.term_before, scanned)
    # Damage of a whole segment lies before the end of the chain of batches.
    whole = [f.first_offset for f in damage if segment_base(f.path) is not None]
    offset = min([verdict.end.offset, *(first for first in whole if first >= start.base_offset)])
    last_term = raft_log.last_term
    raft_log.truncate(raft_log.highest_at(offset).own)
    end = Position(offset, raft_log.end_own)
    own_size = sum(len(encode_entry(e)) for e in scanned if e.n < end.own)
    base, position, cuts = _cuts(directory, start.base_offset, offset, verdict, damage)
    if own_size < len(data):
        cuts.append(Cut(RAFT_LOG_NAME, own_size, len(data) - own_size))
    flushed = verdict.mark.position.offset if verdict.mark is not None else offset
    ends = [flushed, offset, *(finding.end_offset for finding in damage)]
    raft_state_is_lost = any(finding.path == RAFT_STATE_NAME for finding in damage)
    return RepairPlan(
        verdict.path,
        tuple(verdict.findings),
        "",
        end,
        max(offset, start.log_start),
        max(ends),
        tuple(cuts),
        Mark(end, base, position, clean=False),
        RaftState(term=last_term) if raft_state_is_lost else None,
        tuple(seal for seal in verdict.unproven if seal.base_offset < base),
        whole_from=_whole_from(directory, start.base_offset, verdict, damage),
    )


def _whole_from(
    directory: Directory, base_offset: Offset, verdict: PartitionVerdict, damage: list[Finding]
) -> Offset | None:
    """See `RepairPlan`. A start reads no closed segment whose seal fits the next one."""
    assert verdict.identity is not None
    if verdict.mark is None or verdict.replicas > 1 or verdict.unproven:
        return None
    place = Place(directory, verdict.identity.checksum_seed, index_interval_bytes=1)
    ends, base = {}, base_offset
    while base < verdict.mark.segment_base:
        name, told = segment_name(base), load_seal(place, base) or load_coverage(place, base)
        if told is None or told.next_offset <= base or not directory.exists(name):
            return None
        ends[name] = base = told.next_offset
    if any(finding.path not in ends for finding in damage):
        return None
    return max((ends[finding.path] for finding in damage), default=None)


def _cuts(
    directory: Directory,
    base_offset: Offset,
    offset: Offset,
    verdict: PartitionVerdict,
    damage: list[Finding],
) -> tuple[Offset, int, list[Cut]]:
    """Return segment and byte at which the log will end, and what is cut of which segment."""
    found = (segment_base(name) for name in directory.names())
    bases = sorted(base for base in found if base is not None and base >= base_offset)
    last = max([base for base in bases if base <= offset], default=base_offset)
    sizes = {base: _size(directory, base) for base in bases}
    position = _position_of(last, offset, sizes.get(last, 0), verdict, damage)
    cuts = [
        Cut(segment_name(base), position if base == last else 0, size - position)
        if base == last
        else Cut(segment_name(base), 0, size)
        for base, size in sizes.items()
        if base > last or (base == last and position < size)
    ]
    return last, position, cuts


def _position_of(
    base: Offset, offset: Offset, size: int, verdict: PartitionVerdict, damage: list[Finding]
) -> int:
    """Byte at which the batches of the last segment end that are kept."""
    if base == offset:
        return 0
    for finding in verdict.findings if not damage else [*damage, *verdict.findings]:
        if segment_base(finding.path) == base and finding.first_offset == offset:
            return finding.position
    return size


def _size(directory: Directory, base: Offset) -> int:
    file = directory.open(segment_name(base))
    try:
        return file.size_bytes()
    finally:
        file.close()


def apply_repair(directory: Directory, marks: DurableMarks, plan: RepairPlan) -> None:
    """Carry out `plan`. The next start opens the partition. May be repeated after a crash.

    Args:
        directory: of the partition, which nobody has open.
        marks: of its data directory.
        plan: just made by `plan_repair`.

    Raises:
        StorageError: the plan refuses, or the partition is no longer as it was (RR3).
        DiskFull: no space for the copies; nothing was changed.
        LogDirFailed: a write or flush failed.
    """
    if plan.refusal or plan.mark is None:
        raise StorageError(f"{plan.path}: cannot be repaired: {plan.refusal}")
    if plan_repair(directory, marks, replicated=plan.replicated) != plan:
        raise StorageError(
            f"{plan.path}: changed since the plan was made", hint="make a new plan and look at it"
        )
    verdict = verify_partition(directory, marks)
    assert verdict.identity is not None
    for cut in plan.cuts:
        if cut.size_bytes:
            _copy(directory, cut)
    for seal in plan.seals:
        name = segment_name(seal.base_offset, SEAL_SUFFIX)
        data = encode_seal(seal, seed=verdict.identity.checksum_seed)
        write_whole(directory, name, data, sync=True)
    directory.sync()
    if plan.raft_state is not None:
        save_raft_state(directory, plan.raft_state, seed=verdict.identity.checksum_seed)
    marks.lower(verdict.identity.mark_key, plan.mark)
    for cut in sorted(plan.cuts, key=lambda cut: cut.name, reverse=True):
        _cut(directory, cut)
    directory.sync()


def _copy(directory: Directory, cut: Cut) -> None:
    """Copy what will be cut, flushed, under a name that no other copy has."""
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
    # A copy that has its name is whole.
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
    """Yield what will be cut, piece by piece, with its place in the copy."""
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
        # A seal beside less than it tells of would say that the rest is another log's.
        directory.sync()
    file = directory.open(cut.name)
    try:
        file.truncate(cut.position)
        file.sync()
    finally:
        file.close()
    if cut.position == 0 and cut.name.endswith(LOG_SUFFIX):
        directory.unlink(cut.name)
