"""How members are added, promoted and removed, one at a time."""

import pytest

from ringlog.replication.configuration import ChangeRefused, Configuration
from ringlog.replication.leader import Leader
from tests.unit.replication.raft_bench import SETTINGS, at, change, led


def test_pitfall_23_a_new_replica_is_a_learner_and_starts_with_a_reset() -> None:
    bench = led("abc", "d")
    bench["a"].append()
    change(bench, "add", "d")
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["d"].raft.configuration == Configuration(("a", "b", "c"), ("d",))
    assert bench.ends()["d"] == bench.ends()["a"]
    assert bench["d"].raft.committed == bench["a"].raft.committed


def test_pitfall_19_a_learner_is_not_counted() -> None:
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


def test_pitfall_21_no_change_before_the_opening_is_committed() -> None:
    bench = led("abc", "d")
    bench.cut_off = {"b", "c"}
    role = bench["a"].raft._replica.role
    assert isinstance(role, Leader)
    role.opening_end = at(9, 9)
    with pytest.raises(ChangeRefused, match="opening"):
        change(bench, "add", "d")


def test_pitfall_21_no_change_while_another_is_pending() -> None:
    bench = led("abcd", "e")
    bench.cut_off = {"b", "c", "d"}
    change(bench, "add", "e")
    with pytest.raises(ChangeRefused, match="not committed"):
        change(bench, "remove", "d")


def test_pitfall_19_a_learner_is_promoted_only_when_it_has_caught_up() -> None:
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
def test_a_learner_of_an_idle_log_gets_its_vote_whenever_the_link_broke(
    broken: int, lost: int
) -> None:
    """The two directions of a link come back one by one: a round of messages is lost after it."""
    bench = led("abc", "d")
    change(bench, "add", "d")
    for _ in range(broken):
        bench.round()
    bench.wires.clear()
    bench["a"].peer("d", is_up=False)
    bench["a"].peer("d", is_up=True)
    for _ in range(lost):
        bench.round()
    bench.wires.clear()
    bench.pass_time(3 * SETTINGS.election_max_ms)
    assert bench["a"].raft.may_promote("d", bench.now_ms)


def test_who_does_not_lead_changes_and_hands_over_nothing() -> None:
    bench = led()
    with pytest.raises(ChangeRefused, match="does not lead"):
        bench["b"].raft.change(lambda c: c.without("c"), bench.now_ms)
    with pytest.raises(ChangeRefused, match="does not lead"):
        bench["b"].raft.transfer("a", bench.now_ms)


def test_pitfall_22_a_leader_that_removes_itself_leads_until_that_is_committed() -> None:
    bench = led()
    bench.cut_off = {"b", "c"}
    change(bench, "remove", "a")
    bench.settle()
    assert bench["a"].role == "leader"
    bench.cut_off = {"c"}
    bench.pass_time(3 * SETTINGS.heartbeat_ms)
    assert bench["a"].role == "leader", "it does not count itself"
    bench.cut_off = set()
    bench.pass_time(3 * SETTINGS.heartbeat_ms)
    assert bench["a"].role == "follower"
    leaders = [name for name in "bc" if bench[name].role == "leader"]
    assert len(leaders) == 1, "it handed over"
