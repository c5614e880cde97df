"""The leader sends a heartbeat with the commit position every 200 ms.

An unreachable follower does not delay the others, and catches up when it returns.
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


def test_heartbeat_carries_the_commit_position(group: Bench) -> None:
    group["a"].append(2)
    group.settle()
    assert RaftSettings().heartbeat_ms == 200
    group["a"].time_out()
    events = {one.to: one.message for one in group.sent(Heartbeat)}
    assert events == {name: Heartbeat(group["a"].raft.term, at(2, 1)) for name in "bc"}


def test_regular_heartbeats_prevent_elections(group: Bench) -> None:
    group.pass_time(60_000)
    assert [replica.role for replica in group.all.values()] == ["leader", "follower", "follower"]
    assert {replica.raft.term for replica in group.all.values()} == {1}


def test_unreachable_follower_delays_no_commit_and_catches_up(group: Bench) -> None:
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
