"""B25: a follower looks each 0.1 s, and after a heartbeat timeout it calls `start_election()`.

Ours: nobody looks in vain; each replica has one deadline, 1 to 2 s behind the last heartbeat and
drawn anew each time. When it comes the replica asks first whether it would be elected.
"""

import pytest

from ringlog.replication.messages import Vote
from ringlog.replication.state import RaftSettings
from tests.unit.replication.raft_bench import Bench

SETTINGS = RaftSettings()


@pytest.fixture
def group() -> Bench:
    made = Bench("abc")
    made.elect("a")
    made["a"].append()
    made.pass_time(SETTINGS.heartbeat_ms)
    return made


def test_b25_a_follower_campaigns_only_when_no_heartbeat_comes(group: Bench) -> None:
    due_ms = group["b"].raft.next_deadline_ms()
    assert due_ms is not None
    assert SETTINGS.election_min_ms <= due_ms - group.now_ms <= SETTINGS.election_max_ms
    group.pass_time(10 * SETTINGS.election_max_ms)
    assert group["b"].role == "follower"
    group.cut_off = {"a"}
    heard_ms = group.now_ms
    for _ in range(3):  # one that a heartbeat has moved, the last beat before it is due, and that
        if group["b"].role == "follower":
            group["b"].time_out()
    assert group.now_ms - heard_ms <= SETTINGS.election_max_ms
    asked = [one.message for one in group.sent(Vote, "c")]
    assert [isinstance(vote, Vote) and vote.is_trial for vote in asked] == [True]


def test_b25_a_dead_leader_is_replaced_within_seconds_by_one_that_has_all(group: Bench) -> None:
    group.cut_off = {"a"}
    group.pass_time(3_000)
    leader = next(one for one in group.all.values() if one.role == "leader" and one.name != "a")
    assert leader.raft.term > 1
    assert leader.log.end.offset == 1
    leader.append()
    group.settle()
    assert leader.raft.committed.offset == 2


def test_b25_who_cannot_win_deposes_nobody(group: Bench) -> None:
    term = group["a"].raft.term
    group.cut_off = {"c"}
    group["a"].append()
    group.pass_time(10 * SETTINGS.election_max_ms)
    group["c"].time_out()
    group.settle()
    group.cut_off = set()
    group.pass_time(5 * SETTINGS.heartbeat_ms)
    assert (group["a"].role, group["a"].raft.term) == ("leader", term)
