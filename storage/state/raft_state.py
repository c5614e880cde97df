"""The `raft-state` file, which holds a replica's term, vote and voting restriction.

The `replication` package changes this state, and flushes it before sending any message in a new
term. The term and the incarnation number never decrease, and a replica votes at most once per term.
A missing or damaged file must never be treated as a new replica, which could then vote twice.

The term and vote are Raft's currentTerm and votedFor (figure 2 of the paper). For the other fields,
see "Discarding and re-replicating a log" in docs/internals/replication.md.
"""

from collections.abc import Iterable

import msgspec

from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import (
    encode_state,
    read_state,
    write_state,
    write_states_together,
)
from ringlog.storage.types import LeaderEpoch, Position

RAFT_STATE_NAME = "raft-state"
RAFT_STATE_FORMAT = 1

FIRST_TERM = LeaderEpoch(1)
"""The term of the initial vote with which a replica can be created."""

MAY_VOTE = LeaderEpoch(-1)
"""The `no_vote_up_to` value of an unrestricted replica. It is lower than every term."""


class RaftState(msgspec.Struct, frozen=True, kw_only=True):
    """A replica's term and vote, and the restrictions that follow from discarding its log."""

    term: LeaderEpoch = LeaderEpoch(0)
    """The highest term seen."""
    voted_for: str | None = None
    """Directory UUID of the candidate that this replica voted for in `term`."""
    life: int = 0
    """The log's incarnation number, incremented on each discard. Leaders ignore older acks."""
    no_vote_up_to: LeaderEpoch = MAY_VOTE
    """The term in which the log was discarded, or `MAY_VOTE` if the replica is unrestricted.

    The replica cannot lead until a leader of this or a later term has confirmed its incarnation and
    it has caught up to that leader's commit position.
    """
    given_up_end: Position | None = None
    """The end position of the discarded log, or None if it is unknown.

    While restricted, the replica votes only for candidates whose logs reach this position. If it is
    None, the replica does not vote.
    """
    begun_in: LeaderEpoch = LeaderEpoch(0)
    """Term of the leader that filled this log from scratch after an unsafe recovery.

    It shows that the replica has not missed that recovery, however old its entries are.
    """


def state_after_discard(old: RaftState, end: Position | None = None) -> RaftState:
    """Return the Raft state for a replica that is discarding data that it acknowledged.

    `end` is the end of the discarded log, which must cover all of its acks, or None if unknown.
    """
    if end is not None and old.no_vote_up_to != MAY_VOTE:
        # The replica is still catching up from an earlier discard, whose acks also count.
        end = None if old.given_up_end is None else max(end, old.given_up_end)
    return msgspec.structs.replace(
        old, life=old.life + 1, no_vote_up_to=max(old.term, old.no_vote_up_to), given_up_end=end
    )


def save_raft_state(
    directory: Directory, state: RaftState, *, seed: int = 0, sync_names: bool = True
) -> None:
    """Replace `raft-state`. See `write_state` for the arguments and errors."""
    write_state(
        directory,
        RAFT_STATE_NAME,
        state,
        format=RAFT_STATE_FORMAT,
        seed=seed,
        sync_names=sync_names,
    )


def save_raft_states_together(
    root: Directory, states: Iterable[tuple[Directory, RaftState, int]]
) -> bool:
    """Replace many `raft-state` files, given with their seeds. See `write_states_together`."""
    contents = [
        (directory, encode_state(state, format=RAFT_STATE_FORMAT, seed=seed))
        for directory, state, seed in states
    ]
    return write_states_together(root, RAFT_STATE_NAME, contents)


def load_raft_state(directory: Directory, *, seed: int = 0, repair: bool = False) -> RaftState:
    """Read `raft-state`. With `repair`, rewrite it if one copy is damaged.

    Raises:
        DamagedState: Both copies are corrupt. The replica must not vote.
        FileMissing: The file was lost. The replica must not vote.
    """
    return read_state(
        directory, RAFT_STATE_NAME, RaftState, format=RAFT_STATE_FORMAT, seed=seed, repair=repair
    )
