"""Tests for restarts and for the term rules that all roles share."""

from ringlog.replication.messages import (
    Accepted,
    Append,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Refused,
    Reset,
    TimeoutNow,
    VoteAnswer,
)
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import LeaderEpoch
from tests.unit.replication.raft_bench import SETTINGS, Bench, Sent, at

LATER: list[Message] = [
    Append(9, at(0, 0), 0, at(0, 0), at(0, 0)),
    Accepted(9, at(0, 0), 0),
    Refused(9, at(0, 0), at(0, 0), 0, 0, is_blank=False, may_vote=True),
    Heartbeat(9, at(0, 0)),
    HeartbeatAnswer(9, at(0, 0), 0),
    VoteAnswer(9, is_trial=False, granted=False),
    VoteAnswer(9, is_trial=True, granted=False),
]


def led() -> Bench:
    bench = Bench()
    bench.elect("a").append()
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)
    return bench


def test_section_5_1_leader_steps_down_on_any_higher_term() -> None:
    for message in LATER:
        bench = led()
        bench["a"].receive(Sent("b", "a", message, ()))
        assert (bench["a"].role, bench["a"].raft.term) == ("follower", 9), message


def test_granted_pre_vote_does_not_raise_the_term() -> None:
    bench = led()
    bench["a"].receive(Sent("b", "a", VoteAnswer(9, is_trial=True, granted=True), ()))
    assert (bench["a"].role, bench["a"].raft.term) == ("leader", 1)


def test_section_5_1_messages_of_earlier_terms_change_nothing() -> None:
    bench = led()
    bench["c"].receive(Sent("b", "c", LATER[0], ()))
    bench.work_disks()
    bench.network.clear()
    before = bench["c"].raft.state, bench["c"].raft.leader, bench["c"].log.end
    early: list[Message] = [
        Append(1, at(0, 0), 0, at(0, 0), at(0, 0)),
        Heartbeat(1, at(0, 0)),
        Reset(1),
        Accepted(1, at(0, 0), 0),
        VoteAnswer(1, is_trial=False, granted=True),
        TimeoutNow(1),
    ]
    for message in early:
        bench["c"].receive(Sent("a", "c", message, ()))
    assert (bench["c"].raft.state, bench["c"].raft.leader, bench["c"].log.end) == before
    assert [s.message.term for s in bench.network] == [9, 9, 9], (
        "stale leaders are sent the current term"
    )


def test_leader_change_is_reported_once() -> None:
    bench = led()
    bench.pass_time(2_000)
    notified = [news for news in bench.leader_changes if news[0] == "b"]
    assert notified == [("b", "a", 1)]


def test_restart_restores_the_configuration_and_recommits_from_the_base() -> None:
    bench = led()
    one = bench["a"]
    one.driver.perform(one.raft.change(lambda c: c.with_learner("x"), bench.now_ms))
    bench.settle()
    bench["c"].open()
    assert bench["c"].raft.configuration.learners == ("x",)
    assert bench["c"].raft.committed == bench["c"].log.base
    bench.pass_time(5 * SETTINGS.heartbeat_ms)
    assert bench["c"].raft.committed == bench["a"].raft.committed


def test_restart_adopts_an_unsaved_term_found_in_the_log() -> None:
    bench = Bench()
    one = bench["a"]
    one.log.append_own(EntryKind.TERM_OPENING, LeaderEpoch(7), b"")
    one.driver.pump()
    bench.settle()
    one.open()
    assert (one.raft.term, one.raft.state.voted_for) == (7, None)
    bench.work_disks()
    bench.elect("a")
    assert one.raft.term == 8
