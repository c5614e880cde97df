"""Keeping a replica that may have lost journal entries from electing a leader without them."""

import contextlib

from ringlog.storage.errors import AccessRefused, DamagedState, FileMissing, ReadFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.segments.segment import read_whole
from ringlog.storage.state.partition_identity import (
    PARTITION_IDENTITY_NAME,
    load_partition_identity,
)
from ringlog.storage.state.raft_log import RAFT_LOG_NAME, EntryKind, scan_entries
from ringlog.storage.state.raft_state import load_raft_state, save_raft_state, state_after_discard
from ringlog.storage.state.start_state import load_start_state
from ringlog.storage.state.voters import decode_voters

_UNREADABLE = (AccessRefused, DamagedState, FileMissing, ReadFailed)


def restrict_vote(directory: Directory) -> bool:
    """Bar a replica from elections until it has caught up. Return False if its files are lost."""
    try:
        seed = load_partition_identity(directory).checksum_seed
        state = load_raft_state(directory, seed=seed)
    except _UNREADABLE:
        return False
    save_raft_state(directory, state_after_discard(state), seed=seed)
    return True


def restrict_all_votes(root: Directory) -> None:
    """Restrict each partition in a data directory that has replicas on other brokers."""
    for directory in map(root.subdirectory, root.names()):
        with contextlib.suppress(*_UNREADABLE):  # such a log does not open
            if directory.exists(PARTITION_IDENTITY_NAME) and _replica_count(directory) > 1:
                restrict_vote(directory)


def _replica_count(directory: Directory) -> int:
    seed = load_partition_identity(directory).checksum_seed
    entries, _ = scan_entries(read_whole(directory, RAFT_LOG_NAME) or b"", seed=seed)
    for entry in reversed(entries):
        if entry.kind is EntryKind.CONFIGURATION:
            members = decode_voters(entry.body)
            return len(members.voters) + len(members.learners)
    start = load_start_state(directory, seed=seed)
    return 0 if start is None else len(start.configuration) + len(start.learners)
