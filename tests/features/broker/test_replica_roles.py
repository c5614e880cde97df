"""Leader and follower roles of a partition's replicas, and the commit position.

Each replica is a `Raft` instance with its own log, and is a follower until elected. Committed
records need no apply step: they are read directly from the log, up to the high watermark.
"""

import pytest

from tests.unit.replication.raft_bench import Bench, at


@pytest.fixture
def group() -> Bench:
    made = Bench("abc")
    assert {replica.role for replica in made.all.values()} == {"follower"}
    made.elect("a")
    return made


def test_one_replica_leads_and_the_others_follow(group: Bench) -> None:
    assert [replica.role for replica in group.all.values()] == ["leader", "follower", "follower"]
    assert {replica.raft.leader for replica in group.all.values()} == {"a"}


def test_records_commit_on_a_majority_and_followers_learn_the_commit(group: Bench) -> None:
    group["b"].hold = group["c"].hold = True
    group["a"].append(3)
    group.settle()
    assert group["a"].log.end.offset == 3
    assert group["a"].raft.committed == at(0, 1)  # only the leader has flushed them
    group["b"].hold = False
    group["b"].flush()
    group.settle()
    assert group["a"].raft.committed == at(3, 1)
    group["c"].hold = False
    group["c"].flush()
    group.pass_time(200)
    assert {replica.raft.committed for replica in group.all.values()} == {at(3, 1)}
