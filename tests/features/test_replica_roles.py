"""B23: `PartitionReplica(partition_id, role='follower')`, `commit_index`, `last_applied`.

Ours: each replica of a partition is one `Raft` with its log, a follower until it is elected; the
commit index is the commit position. What is committed is applied as it stands in the log: nothing
is copied elsewhere, and the high watermark says how far it may be read.
"""

import pytest

from tests.unit.replication.raft_bench import Bench, at


@pytest.fixture
def group() -> Bench:
    made = Bench("abc")
    assert {replica.role for replica in made.all.values()} == {"follower"}
    made.elect("a")
    return made


def test_b23_one_leads_and_the_others_follow(group: Bench) -> None:
    assert [replica.role for replica in group.all.values()] == ["leader", "follower", "follower"]
    assert {replica.raft.leader for replica in group.all.values()} == {"a"}


def test_b23_what_a_majority_holds_is_committed_and_followers_hear_of_it(group: Bench) -> None:
    group["b"].hold = group["c"].hold = True
    group["a"].append(3)
    group.settle()
    assert group["a"].log.end.offset == 3
    assert group["a"].raft.committed == at(0, 1)  # nobody else has it
    group["b"].hold = False
    group["b"].flush()
    group.settle()
    assert group["a"].raft.committed == at(3, 1)
    group["c"].hold = False
    group["c"].flush()
    group.pass_time(200)
    assert {replica.raft.committed for replica in group.all.values()} == {at(3, 1)}
