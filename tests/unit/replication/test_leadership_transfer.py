"""Tests for leadership transfers: message rounds, retries and timeouts."""

import pytest

from ringlog.replication.configuration import ChangeRefused
from ringlog.replication.messages import Heartbeat, TimeoutNow
from tests.unit.replication.raft_bench import SETTINGS, Bench, Replica, at, change, led


def warm(voters: str) -> Bench:
    """Return a group led by `a`, with one batch committed everywhere and a recent heartbeat."""
    bench = Bench(voters)
    bench.elect("a")
    bench["a"].append()
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert all(bench[name].raft._replica.has_recent_leader for name in voters if name != "a")
    return bench


def hand_over(bench: Bench) -> tuple[int, int, int]:
    """Transfer leadership from `a` to `b` with no network or disk delay.

    Return the number of message rounds until `b` leads, until `b` knows the commit position, and
    until `a` knows the new leader.
    """
    one, two = bench["a"], bench["b"]
    one.driver.perform(one.raft.transfer("b", bench.now_ms))
    leads = knows = notified = 0
    for number in range(1, 20):
        bench.round()
        leads = leads or (number if two.raft.leads else 0)
        knows = knows or (number if two.raft.knows_commit else 0)
        notified = notified or (number if one.raft.leader == "b" else 0)
        if leads and knows and notified:
            return leads, knows, notified
    raise AssertionError("leadership is not handed over without a pause")


@pytest.mark.parametrize("voters", ["ab", "abc", "abcde"])
def test_idle_group_has_a_new_leader_after_three_rounds(voters: str) -> None:
    # TimeoutNow, vote request and vote elect `b`. The term-start entry and its ack then commit.
    assert hand_over(warm(voters)) == (3, 5, 4)


def test_entries_in_flight_add_an_append_and_an_ack_to_the_transfer() -> None:
    bench = warm("abc")
    for _ in range(20):
        bench["a"].append()
    assert hand_over(bench) == (5, 7, 6)
    bench.settle()
    assert bench["b"].raft.committed == bench["b"].log.end == bench["a"].log.end


def test_timeout_now_is_sent_on_the_last_ack_without_waiting_for_a_heartbeat() -> None:
    bench = warm("abc")
    bench["b"].hold_log = True
    bench["a"].append()
    bench.settle()
    one = bench["a"]
    one.driver.perform(one.raft.transfer("b", bench.now_ms))
    bench.settle()
    assert bench.sent(TimeoutNow) == []
    bench["b"].hold_log = False
    bench["b"].flush()
    bench.round()
    assert [sent.to for sent in bench.sent(TimeoutNow)] == ["b"]
    assert bench.sent(Heartbeat) == []


def test_lost_timeout_now_is_resent_at_the_next_heartbeat() -> None:
    bench = warm("abc")
    one = bench["a"]
    one.driver.perform(one.raft.transfer("b", bench.now_ms))
    bench.network.clear()
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["b"].raft.leads


def test_transfer_succeeds_with_only_the_old_leaders_vote() -> None:
    # One of three replicas is down, so the old leader and its successor form the majority.
    bench = warm("abc")
    bench.cut_off = {"c"}
    assert hand_over(bench) == (3, 5, 4)


def transfer(bench: Bench, target: str) -> None:
    leader: Replica = bench["a"]
    leader.driver.perform(leader.raft.transfer(target, bench.now_ms))


def test_transfer_blocks_appends_and_waits_for_the_target() -> None:
    bench = led()
    bench["b"].hold = True
    bench["a"].append()
    bench.settle()
    transfer(bench, "b")
    bench.settle()
    assert not bench["a"].raft.leads
    assert bench["b"].role == "follower", "the target has not flushed everything"
    bench["b"].hold = False
    bench["b"].flush()
    bench.settle()
    assert bench["b"].role == "leader"
    assert bench["a"].role == "follower"
    bench["b"].append()
    bench.settle()
    assert bench["b"].raft.committed == at(2, 2)


def test_transfer_is_aborted_after_an_election_timeout() -> None:
    bench = led()
    bench["b"].hold = True
    bench["a"].append()
    bench.settle()
    transfer(bench, "b")
    bench.settle()
    bench.pass_time(SETTINGS.election_min_ms + SETTINGS.heartbeat_ms)
    assert bench["a"].raft.leads
    bench["a"].append()


@pytest.mark.parametrize("target", ["a", "d", "x"])
def test_transfer_target_must_be_another_voter(target: str) -> None:
    bench = led("abc", "d")
    change(bench, "add", "d")
    bench.settle()
    with pytest.raises(ChangeRefused, match="not one of the other voters"):
        transfer(bench, target)
    assert bench.sent(TimeoutNow) == []
    assert bench["a"].raft.leads


def test_heartbeats_of_all_partitions_are_aligned() -> None:
    for start_ms in (10_000, 10_057, 10_199):
        bench = Bench("abc")
        bench.now_ms = start_ms
        bench.elect("a")
        deadline_ms = bench["a"].raft.next_deadline_ms()
        assert deadline_ms is not None
        assert deadline_ms % SETTINGS.heartbeat_ms == 0
        assert 0 < deadline_ms - bench.now_ms <= SETTINGS.heartbeat_ms


def test_sole_voter_sends_no_heartbeats() -> None:
    assert Bench("a")["a"].raft.next_deadline_ms() is None
