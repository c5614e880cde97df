"""Giving up the log of a replica that has lost flushed bytes, or only its damaged end.

Owns the order of giving up. Must not know when that is right: a partition with one replica
must never be given up, because nobody could bring it back.

Invariants:
    QU1 The higher life and the term without a vote are durable before any file of the log goes.
    QU2 `start-state` goes first: without it, what is left cannot be opened as a shorter log,
        and giving up is taken up again.
    QU3 Without its vote state nothing is given up: to whom this replica has promised a vote, or
        acked what, could not be told, and a leader of long ago could commit with its help.
    QU4 Closed segments stay where the log opens without its end: others may have lost what is
        whole here. Of the last one stays what stands before its damage, if it is proven to be this
        partition's.
    QU5 A segment that could not be cut goes with all behind it: kept, it would stop the same
        truncation again, for ever.

Source: ringlog's raft-log rules, "Quarantine".
"""

import contextlib
from collections.abc import Callable
from typing import TypeVar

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
    without_log,
)
from ringlog.storage.state.start_state import START_STATE_NAME, load_start_state
from ringlog.storage.types import LOG_BEGIN, Offset, Position

T = TypeVar("T")


def open_without_end(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    open_log: Callable[[], T],
    end: Position | None = None,
    uncut: Offset | None = None,
) -> T | None:
    """Open a log that does not open, cut where its last segment is damaged.

    None: it does not open all the same, and nothing but `quarantine_partition` helps, whose args
    the others are. `uncut`: base offset of a segment that could not be cut (QU5).
    """
    with contextlib.suppress(DamagedLog, DamagedState, FileMissing, ReadFailed):
        if _let_go_of_end(directory, marks, identity, end, uncut):
            return open_log()
    return None


def _let_go_of_end(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    end: Position | None,
    uncut: Offset | None,
) -> bool:
    """Let the next opening take the damaged end for a torn tail; False: nothing was changed."""
    seed = identity.checksum_seed
    state = without_log(load_raft_state(directory, seed=seed), end)
    mark, start = marks.get(identity.mark_key), load_start_state(directory, seed=seed)
    if mark is None or start is None:
        return False
    last = mark.segment_base if uncut is None else min(uncut, mark.segment_base)
    if last <= start.base_offset:
        return False
    data = read_whole(directory, RAFT_LOG_NAME) or b""
    scanned, _good_size = scan_entries(data, first_n=None, seed=seed)
    raft_log = RaftLog.from_scan(start.base, start.term_before, scanned)
    if raft_log.end_own < mark.position.own:
        return False  # it says of which term each batch is
    save_raft_state(directory, state, seed=seed)
    with contextlib.suppress(FileMissing):
        _drop_unproven(directory.open(segment_name(mark.segment_base)), mark, seed, raft_log)
    marks.lower(identity.mark_key, Mark(raft_log.highest_at(last), last, 0, clean=False))
    if uncut is not None:
        _drop_from(directory, uncut)
    return True


def _drop_from(directory: Directory, base: Offset) -> None:
    """Remove the segments from `base` on, the last one first, and what tells of their producers."""
    for name in sorted(directory.names(), reverse=True):
        found = (segment_base(name, suffix) for suffix in SEGMENT_SUFFIXES)
        if name in PRODUCER_CACHES or any(one is not None and one >= base for one in found):
            directory.unlink(name)
    directory.open(segment_name(base), create=True).close()
    directory.sync()


def _drop_unproven(last: File, mark: Mark, seed: int, raft_log: RaftLog) -> None:
    """Empty the last segment unless it has, but for damaged batches, what the mark tells."""
    told = ExpectedBytes(mark.position_bytes, mark.position.offset, mark.segment_crc)
    with contextlib.suppress(ReadFailed):
        if told.held(last, seed, mark.segment_base, raft_log.epoch_at):
            return
    last.truncate(0)
    last.sync()


def quarantine_partition(
    directory: Directory,
    marks: DurableMarks,
    identity: PartitionIdentity,
    end: Position | None = None,
) -> RaftState:
    """Make the replica blank; return its new vote state. May be repeated after a crash.

    Args:
        directory: of the partition; no log of it is open.
        marks: of the data directory.
        identity: of the partition.
        end: where its log ended when it was open, in this process. A mark alone may be older than
            the last ack: power cuts take what was put behind the last flush.

    Raises:
        DamagedState, FileMissing: the vote state is lost (QU3); nothing was changed.
        LogDirFailed: a write or flush failed: the broker must stop.
    """
    seed = identity.checksum_seed
    state = without_log(load_raft_state(directory, seed=seed), end)
    save_raft_state(directory, state, seed=seed)
    directory.unlink(START_STATE_NAME)
    directory.sync()
    for name in directory.names():
        if name not in {RAFT_STATE_NAME, PARTITION_IDENTITY_NAME}:
            directory.unlink(name)
    directory.sync()
    marks.lower(identity.mark_key, Mark(LOG_BEGIN, Offset(0), 0, clean=False))
    return state
