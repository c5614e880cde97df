"""`raft-state`: what one replica must never forget of its votes.

Owns its fields. Must not know the rules that change them: `replication` decides, and flushes
this file before it says anything in the new term.

Invariants:
    RS1  Term and life never decrease; one vote per term. Who changes the state keeps this, and
         it holds over a crash because a save is durable before it returns.
    RS2  A missing or damaged file is never taken for a fresh replica: it could vote twice.

Source: Raft section 5.1 and figure 2 (currentTerm, votedFor); the life of the log and the
term without a vote are ringlog's, for a replica that has lost flushed bytes.
"""

import msgspec

from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.types import LeaderEpoch, Position

RAFT_STATE_NAME = "raft-state"
RAFT_STATE_FORMAT = 1

FIRST_TERM = LeaderEpoch(1)
"""Of the vote that a replica may be made with."""

MAY_VOTE = LeaderEpoch(-1)
"""`no_vote_up_to` of a replica that was never quarantined: below every term."""


class RaftState(msgspec.Struct, frozen=True, kw_only=True):
    """Term, vote and what the loss of a log leaves behind."""

    term: LeaderEpoch = LeaderEpoch(0)
    """Newest term seen."""
    voted_for: str | None = None
    """Directory UUID of the candidate that got the vote of `term`."""
    life: int = 0
    """How often this replica lost its log; a leader forgets what an earlier life acked."""
    no_vote_up_to: LeaderEpoch = MAY_VOTE
    """The term in which the log was given up: it leads nothing until a leader of this term or a
    later one has named `life`, and what it had committed by then is held here."""
    given_up_end: Position | None = None
    """Where a log ended that was given up in the term `no_vote_up_to`: who holds that much gets a
    vote all the same. None: not known, so nobody does."""
    begun_in: LeaderEpoch = LeaderEpoch(0)
    """Term of the leader that began this log out of nothing, behind a recovery by force: old as
    its entries are, it has not missed that."""


def without_log(old: RaftState, end: Position | None = None) -> RaftState:
    """The state of a replica that no longer holds what it has acknowledged.

    `end`: of the log that is lost, at or behind all that it has acknowledged; None: not known.
    """
    if end is not None and old.no_vote_up_to != MAY_VOTE:
        # Lost before it was filled: what its earlier log had acknowledged counts as well.
        end = None if old.given_up_end is None else max(end, old.given_up_end)
    return msgspec.structs.replace(
        old, life=old.life + 1, no_vote_up_to=max(old.term, old.no_vote_up_to), given_up_end=end
    )


def save_raft_state(
    directory: Directory, state: RaftState, *, seed: int = 0, sync_names: bool = True
) -> None:
    """Replace the file of the partition whose identity is `seed`, as `write_state` does.

    Raises LogDirFailed, DiskFull.
    """
    write_state(
        directory,
        RAFT_STATE_NAME,
        state,
        format=RAFT_STATE_FORMAT,
        seed=seed,
        sync_names=sync_names,
    )


def load_raft_state(directory: Directory, *, seed: int = 0, mend: bool = False) -> RaftState:
    """Read the file. `mend` as in `read_state`.

    Raises:
        DamagedState: both copies are damaged: the replica must not vote.
        FileMissing: there is none, although a partition is made with one: likewise.
    """
    return read_state(
        directory, RAFT_STATE_NAME, RaftState, format=RAFT_STATE_FORMAT, seed=seed, mend=mend
    )
