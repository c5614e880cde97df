"""A group whose majority is lost for good goes on from one replica: what makes that replica alone.

Owns the one way around the rules of Raft, and what keeps it from harming later. Must not know who
asks for it, nor whether it is right: whatever the others hold and this one does not is given up.

Invariants:
    FC1 Nothing in this package calls it.
    FC2 The configuration of one is an entry like any other, of a term of its own; from then on all
        rules hold again, and others join as learners.
    FC3 Its term is its own, and far ahead: should lost replicas come back with their logs, they may
        elect somebody among themselves, or have been recovered by force as well. As soon as they
        hear of the highest term they follow, vote no more until its leader knows of them (RP6), and
        give up what contradicts it.

Source: etcd's `--force-new-cluster`; the recovery of lost quorums in CockroachDB.
"""

import msgspec

from ringlog.replication.candidate import campaign
from ringlog.replication.configuration import ChangeRefused
from ringlog.replication.state import TERMS_AHEAD, Replica, RoleName
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.storage.types import LOG_BEGIN, LeaderEpoch

MOST_LEAPS = 1_000
"""A leap is drawn, up to so many times `TERMS_AHEAD`: epochs have 31 bits."""


def force(replica: Replica) -> None:
    """Make `replica` the only voter, and let it campaign.

    Raises:
        ChangeRefused: it knows of a leader, or holds nothing that could be gone on from.
    """
    if replica.leader is not None:
        raise ChangeRefused(f"{replica.leader} leads in term {replica.term}")
    if replica.view.is_blank or replica.stored is None:
        raise ChangeRefused("this replica has no log", hint="choose one that has")
    view = replica.view
    # Two replicas that are recovered from one term must not lead in the same one.
    term = LeaderEpoch(replica.term + TERMS_AHEAD * replica.rng.randint(1, MOST_LEAPS))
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
    view.append_own(EntryKind.TERM_OPENING, term, b"")
    begin = view.end
    alone = msgspec.structs.replace(replica.history.current, voters=(replica.me,), learners=())
    view.append_own(EntryKind.CONFIGURATION, term, alone.encode())
    replica.history.append(begin.own, alone)
    replica.follow(None)
    campaign(replica, RoleName.PRE_CANDIDATE)
