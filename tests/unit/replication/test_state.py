"""Tests for terms, the election timer and the initial replica state."""

import random

import pytest

from ringlog.replication.effects import Commit, LeaderChanged, SaveState
from ringlog.replication.raft import ROLES
from ringlog.replication.state import RaftSettings, Replica, RoleName
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import LeaderEpoch
from tests.unit.replication.raft_bench import Bench, at

SETTINGS = RaftSettings(election_min_ms=1_000, election_max_ms=2_000)


def replica(term: int = 4) -> Replica:
    view = Bench()["a"].raft.view
    state = RaftState(term=LeaderEpoch(term), voted_for="c", life=2)
    one = Replica("a", view, state, random.Random(1), SETTINGS, ROLES)
    one.now_ms = 50_000
    return one


def test_every_role_has_an_implementation() -> None:
    assert set(ROLES) == set(RoleName)


def test_section_5_1_new_term_clears_vote_leader_and_verified_position() -> None:
    one = replica()
    one.follow("b")
    one.verified = at(9, 1)
    one.take_effects()
    one.adopt(7)
    assert one.state == RaftState(term=LeaderEpoch(7), voted_for=None, life=2)
    assert (one.verified, one.leader) == (at(0, 0), None)
    assert one.take_effects() == [SaveState(one.state), LeaderChanged(None, LeaderEpoch(7))]


def test_section_5_1_term_never_decreases() -> None:
    with pytest.raises(AssertionError, match="term must increase"):
        replica().adopt(4)


def test_contact_with_the_leader_postpones_the_election() -> None:
    one = replica()
    one.record_leader_contact("b")
    due_ms = one.deadline_ms
    assert due_ms is not None
    assert 51_000 <= due_ms <= 52_000
    one.now_ms = due_ms - 1
    one.record_leader_contact("b")
    one.now_ms = due_ms
    assert not one.election_is_due()
    assert one.deadline_ms is not None
    assert one.deadline_ms % one.settings.quiet_heartbeat_ms == 0, (
        "aligned with the other partitions"
    )
    one.now_ms = one.deadline_ms
    assert not one.election_is_due()
    assert one.deadline_ms == due_ms - 1 + (due_ms - 50_000), "exactly the random timeout"
    one.now_ms = one.deadline_ms
    assert one.election_is_due()


def test_leader_counts_as_live_for_an_election_timeout() -> None:
    one = replica()
    seen = [one.has_recent_leader]
    one.record_leader_contact("b")
    for ms in (999, 1):
        one.now_ms += ms
        seen.append(one.has_recent_leader)
    assert seen == [False, True, False]


def test_commit_position_never_decreases() -> None:
    one = replica()
    one.view.append_control(EntryKind.TERM_OPENING, LeaderEpoch(4), b"")
    one.commit_to(at(0, 1))
    one.commit_to(at(0, 0))
    assert one.commit == at(0, 1)
    assert one.take_effects() == [Commit(at(0, 1))]


def test_replica_that_lost_its_log_neither_votes_nor_campaigns() -> None:
    one = replica()
    assert one.may_vote
    assert one.may_campaign
    lost = RaftState(term=LeaderEpoch(4), no_vote_up_to=LeaderEpoch(4))
    one = Replica("a", one.view, lost, random.Random(1), SETTINGS, ROLES)
    assert (one.may_vote, one.may_campaign) == (False, False)
