"""B24: the leader sends a heartbeat with `commit_index` each 0.5 s, also past one unreachable.

Ours: each 200 ms, with the commit position; a follower that cannot be reached costs nobody else
anything, and is sent what it missed when it is back.
"""

import pytest

from ringlog.replication.messages import Heartbeat
from ringlog.replication.state import RaftSettings
from tests.unit.replication.raft_bench import Bench, at


@pytest.fixture
def group() -> Bench:
    made = Bench("abc")
    made.elect("a")
    return made


def test_b24_a_heartbeat_names_the_commit_position(group: Bench) -> None:
    group["a"].append(2)
    group.settle()
    assert RaftSettings().heartbeat_ms == 200
    group["a"].time_out()
    told = {one.to: one.message for one in group.sent(Heartbeat)}
    assert told == {name: Heartbeat(group["a"].raft.term, at(2, 1)) for name in "bc"}


def test_b24_it_comes_again_and_again_and_keeps_followers_quiet(group: Bench) -> None:
    group.pass_time(60_000)
    assert [replica.role for replica in group.all.values()] == ["leader", "follower", "follower"]
    assert {replica.raft.term for replica in group.all.values()} == {1}


def test_b24_an_unreachable_follower_holds_up_nobody_and_catches_up(group: Bench) -> None:
    group.cut_off = {"c"}
    for _ in range(10):
        group["a"].append()
        group.pass_time(200)
    group.pass_time(400)
    assert group["b"].raft.committed == at(10, 1)
    assert group["c"].log.end.offset == 0
    group.cut_off = set()
    group.pass_time(5_000)
    assert group["c"].log.end.offset == 10
    assert {replica.raft.committed.offset for replica in group.all.values()} == {10}
