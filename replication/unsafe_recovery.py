"""Unsafe recovery: continue from one replica after a majority is permanently lost.

This is the only operation that breaks Raft's rules, and it runs only on an operator's request.
Entries that only the other replicas had are lost.

The replica appends an ordinary configuration entry, in a new term, that makes it the only voter.
The normal rules then apply again, and other replicas join as learners.

The new term is far ahead of the old one, because the lost replicas might return with their logs and
elect a leader, or be recovered separately. When they see the higher term, they become restricted
followers and discard their logs if these conflict with the new leader's.

Compare etcd's `--force-new-cluster` and CockroachDB's loss-of-quorum recovery.
"""

import msgspec

from ringlog.replication.candidate import campaign
from ringlog.replication.configuration import ChangeRefused
from ringlog.replication.state import RECOVERY_TERM_JUMP, Replica, RoleName
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch

MAX_JUMP_FACTOR = 1_000
"""Largest random multiplier of `RECOVERY_TERM_JUMP`. Leader epochs must fit in 31 bits."""


def force(replica: Replica) -> None:
    """Make `replica` the only voter and start an election.

    Raises:
        ChangeRefused: A leader is known, or the replica has no log.
    """
    if replica.leader is not None:
        raise ChangeRefused(f"{replica.leader} is the leader in term {replica.term}")
    if replica.view.is_blank or replica.stored is None:
        raise ChangeRefused("this replica has no log", hint="choose a replica that has a log")
    view = replica.view
    # The jump is random so that two recoveries from the same term choose different terms.
    term = LeaderEpoch(replica.term + RECOVERY_TERM_JUMP * replica.rng.randint(1, MAX_JUMP_FACTOR))
    replica.save(
        msgspec.structs.replace(
            replica.state,
            term=term,
            voted_for=replica.me,
            no_vote_up_to=MAY_VOTE,
            given_up_end=None,
        )
    )
    replica.verified = LOG_BEGIN
    view.append_control(EntryKind.TERM_OPENING, term, b"")
    begin = view.end
    alone = msgspec.structs.replace(replica.history.current, voters=(replica.me,), learners=())
    view.append_control(EntryKind.CONFIGURATION, term, alone.encode())
    replica.history.append(begin.own, alone)
    replica.follow(None)
    campaign(replica, RoleName.PRE_CANDIDATE)
