"""Tests for adding, promoting and removing members one at a time."""

import pytest

from ringlog.replication.configuration import ChangeRefused, Configuration
from ringlog.replication.leader import Leader
from tests.unit.replication.raft_bench import SETTINGS, at, change, led


def test_new_replica_joins_as_a_learner_and_is_reset() -> None:
    bench = led("abc", "d")
    bench["a"].append()
    change(bench, "add", "d")
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["d"].raft.configuration == Configuration(("a", "b", "c"), ("d",))
    assert bench.ends()["d"] == bench.ends()["a"]
    assert bench["d"].raft.committed == bench["a"].raft.committed


def test_learner_does_not_count_towards_a_commit() -> None:
    bench = led("ab", "cd")
    for learner in "cd":
        change(bench, "add", learner)
        bench.settle()
        bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off = {"b"}
    end = bench["a"].log.end
    bench["a"].append()
    bench.settle()
    assert min(bench["c"].log.end, bench["d"].log.end) > end
    assert bench["a"].raft.committed == end


def test_no_change_before_the_term_start_entry_is_committed() -> None:
    bench = led("abc", "d")
    bench.cut_off = {"b", "c"}
    role = bench["a"].raft._replica.role
    assert isinstance(role, Leader)
    role.term_start_end = at(9, 9)
    with pytest.raises(ChangeRefused, match="not yet committed an entry in its term"):
        change(bench, "add", "d")


def test_no_change_while_another_is_pending() -> None:
    bench = led("abcd", "e")
    bench.cut_off = {"b", "c", "d"}
    change(bench, "add", "e")
    with pytest.raises(ChangeRefused, match="not committed"):
        change(bench, "remove", "d")


def test_learner_is_promoted_only_after_catching_up() -> None:
    bench = led("abc", "d")
    bench.cut_off = {"d"}
    change(bench, "add", "d")
    bench.settle()
    with pytest.raises(ChangeRefused, match="caught up"):
        change(bench, "promote", "d")
    bench.cut_off = set()
    bench.pass_time(4 * SETTINGS.heartbeat_ms)
    change(bench, "promote", "d")
    bench.settle()
    assert bench["a"].raft.configuration == Configuration(("a", "b", "c", "d"))


@pytest.mark.parametrize("lost", range(4))
@pytest.mark.parametrize("broken", range(12))
def test_learner_of_an_idle_log_can_be_promoted_after_a_reconnection(
    broken: int, lost: int
) -> None:
    """Each direction reconnects separately, so one round of messages is lost afterwards."""
    bench = led("abc", "d")
    change(bench, "add", "d")
    for _ in range(broken):
        bench.round()
    bench.network.clear()
    bench["a"].peer("d", is_up=False)
    bench["a"].peer("d", is_up=True)
    for _ in range(lost):
        bench.round()
    bench.network.clear()
    bench.pass_time(3 * SETTINGS.election_max_ms)
    assert bench["a"].raft.may_promote("d", bench.now_ms)


def test_follower_rejects_membership_changes_and_transfers() -> None:
    bench = led()
    with pytest.raises(ChangeRefused, match="is not the leader"):
        bench["b"].raft.change(lambda c: c.without("c"), bench.now_ms)
    with pytest.raises(ChangeRefused, match="is not the leader"):
        bench["b"].raft.transfer("a", bench.now_ms)


def test_leader_that_removes_itself_leads_until_the_change_commits() -> None:
    bench = led()
    bench.cut_off = {"b", "c"}
    change(bench, "remove", "a")
    bench.settle()
    assert bench["a"].role == "leader"
    bench.cut_off = {"c"}
    bench.pass_time(3 * SETTINGS.heartbeat_ms)
    assert bench["a"].role == "leader", "the leader does not count itself"
    bench.cut_off = set()
    bench.pass_time(3 * SETTINGS.heartbeat_ms)
    assert bench["a"].role == "follower"
    leaders = [name for name in "bc" if bench[name].role == "leader"]
    assert len(leaders) == 1, "leadership was transferred"
