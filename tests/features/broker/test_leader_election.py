"""Leader election after heartbeats stop.

Each follower has an election deadline, drawn at random between 1 and 2 s after the last heartbeat.
When the deadline passes, the follower starts with a pre-vote.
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


def test_follower_campaigns_only_when_heartbeats_stop(group: Bench) -> None:
    due_ms = group["b"].raft.next_deadline_ms()
    assert due_ms is not None
    assert SETTINGS.election_min_ms <= due_ms - group.now_ms <= SETTINGS.election_max_ms
    group.pass_time(10 * SETTINGS.election_max_ms)
    assert group["b"].role == "follower"
    group.cut_off = {"a"}
    heard_ms = group.now_ms
    for _ in range(3):  # a postponed deadline, the last tick before the timeout, the timeout
        if group["b"].role == "follower":
            group["b"].time_out()
    assert group.now_ms - heard_ms <= SETTINGS.election_max_ms
    asked = [one.message for one in group.sent(Vote, "c")]
    assert [isinstance(vote, Vote) and vote.is_trial for vote in asked] == [True]


def test_dead_leader_is_replaced_within_seconds_by_an_up_to_date_replica(group: Bench) -> None:
    group.cut_off = {"a"}
    group.pass_time(3_000)
    leader = next(one for one in group.all.values() if one.role == "leader" and one.name != "a")
    assert leader.raft.term > 1
    assert leader.log.end.offset == 1
    leader.append()
    group.settle()
    assert leader.raft.committed.offset == 2


def test_replica_that_cannot_win_does_not_depose_the_leader(group: Bench) -> None:
    term = group["a"].raft.term
    group.cut_off = {"c"}
    group["a"].append()
    group.pass_time(10 * SETTINGS.election_max_ms)
    group["c"].time_out()
    group.settle()
    group.cut_off = set()
    group.pass_time(5 * SETTINGS.heartbeat_ms)
    assert (group["a"].role, group["a"].raft.term) == ("leader", term)
