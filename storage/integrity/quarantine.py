"""Discarding a damaged replica's log, or only its tail, so that it can be re-replicated.

The caller decides when this is safe. A partition's only replica must never be discarded. See
"Discarding and re-replicating a log" in docs/internals/replication.md.

- The new incarnation number and the voting restriction are flushed to `raft-state` before any log
  file is removed.
- If `raft-state` is lost, nothing is discarded. The replica's past votes and acks would be unknown,
  and it could help a stale leader to commit.
- When the whole log is discarded, `start-state` is removed first. After a crash, the remaining
  files then cannot be opened as a shorter log, and the discard is repeated.
- If the log opens without its tail, closed segments are kept, since other replicas may have lost
  their copies. The last segment is kept up to the damage if its CRC shows that it is this
  partition's.
- A segment that could not be truncated is removed with all later ones. Otherwise the same
  truncation would fail forever.
"""

import contextlib
from collections.abc import Callable

from ringlog.storage.errors import DamagedLog, DamagedState, FileMissing, ReadFailed
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.log.producer_replay import PRODUCER_CACHES
from ringlog.storage.segments.checksum import ExpectedBytes
from ringlog.storage.segments.segment import (
    SEGMENT_SUFFIXES,
    read_whole,
    segment_base,
    segment_name,
)
from ringlog.storage.state.durable_marks import DurableMarks, Mark
from ringlog.storage.state.partition_identity import PARTITION_IDENTITY_NAME, PartitionIdentity
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, RaftLog, scan_entries
from ringlog.storage.state.raft_state import (
    RAFT_STATE_NAME,
    RaftState,
    load_raft_state,
    save_raft_state,
    state_after_discard,
)
from ringlog.storage.state.start_state import START_STATE_NAME, load_start_state
from ringlog.storage.types import LOG_BEGIN, Offset, Position


def open_without_tail[T](
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    open_log: Callable[[], T],
    end: Position | None = None,
    untruncatable: Offset | None = None,
) -> T | None:
    """Discard the damaged tail of a log that failed to open, then call `open_log`.

    Return None if the log still does not open, in which case the caller must use
    `quarantine_partition`. `untruncatable` is the base offset of a segment that could not be
    truncated. The other arguments are as in `quarantine_partition`.
    """
    with contextlib.suppress(DamagedLog, DamagedState, FileMissing, ReadFailed):
        if _discard_tail(directory, marks, identity, end, untruncatable):
            return open_log()
    return None


def _discard_tail(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    end: Position | None,
    untruncatable: Offset | None,
) -> bool:
    """Lower the durable mark, so that recovery truncates the damaged tail like a torn write.

    Return False, without changing anything, if discarding only the tail is not possible.
    """
    seed = identity.checksum_seed
    state = state_after_discard(load_raft_state(directory, seed=seed), end)
    mark, start = marks.get(identity.mark_key), load_start_state(directory, seed=seed)
    if mark is None or start is None:
        return False
    last = mark.segment_base if untruncatable is None else min(untruncatable, mark.segment_base)
    if last <= start.base_offset:
        return False
    data = read_whole(directory, RAFT_LOG_NAME) or b""
    scanned, _good_size = scan_entries(data, seed=seed)
    raft_log = RaftLog.from_scan(start.base, start.term_before, scanned)
    if raft_log.control_count < mark.position.own:
        return False  # flushed control entries are lost, so batch epochs cannot be checked
    save_raft_state(directory, state, seed=seed)
    with contextlib.suppress(FileMissing):
        _drop_unproven(directory.open(segment_name(mark.segment_base)), mark, seed, raft_log)
    marks.lower(identity.mark_key, Mark(raft_log.highest_at(last), last, 0, clean=False))
    if untruncatable is not None:
        _drop_from(directory, untruncatable)
    return True


def _drop_from(directory: Directory, base: Offset) -> None:
    """Remove the producer snapshots and the segments from `base` on, newest first.

    An empty segment is left at `base`.
    """
    for name in sorted(directory.names(), reverse=True):
        found = (segment_base(name, suffix) for suffix in SEGMENT_SUFFIXES)
        if name in PRODUCER_CACHES or any(one is not None and one >= base for one in found):
            directory.unlink(name)
    directory.open(segment_name(base), create=True).close()
    directory.sync()


def _drop_unproven(last: File, mark: Mark, seed: int, raft_log: RaftLog) -> None:
    """Empty the last segment unless it matches the mark's CRC, apart from corrupt batches."""
    expected = ExpectedBytes(mark.position_bytes, mark.position.offset, mark.segment_crc)
    with contextlib.suppress(ReadFailed):
        if expected.matches_except_damage(last, seed, mark.segment_base, raft_log.epoch_at):
            return
    last.truncate(0)
    last.sync()


def quarantine_partition(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    end: Position | None = None,
) -> RaftState:
    """Discard the whole log, leaving a blank replica, and return its new Raft state.

    This can safely be repeated after a crash.

    Args:
        directory: The partition directory. The log must not be open.
        marks: The data directory's durable marks.
        identity: The partition's identity.
        end: The log end, if this process had the log open. The durable mark is no substitute,
            because a power cut can leave it older than the last ack.

    Raises:
        DamagedState, FileMissing: `raft-state` is lost. Nothing was changed.
        LogDirFailed: A write or flush failed. The broker must stop.
    """
    seed = identity.checksum_seed
    state = state_after_discard(load_raft_state(directory, seed=seed), end)
    save_raft_state(directory, state, seed=seed)
    directory.unlink(START_STATE_NAME)
    directory.sync()
    for name in directory.names():
        if name not in {RAFT_STATE_NAME, PARTITION_IDENTITY_NAME}:
            directory.unlink(name)
    directory.sync()
    marks.lower(identity.mark_key, Mark(LOG_BEGIN, Offset(0), 0, clean=False))
    return state
