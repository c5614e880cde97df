"""Tests for confirming leadership before a read (Raft paper section 8, thesis section 6.4)."""

from ringlog.replication.messages import Heartbeat, HeartbeatAnswer
from tests.unit.replication.raft_bench import SETTINGS, Bench, Replica, Sent, at


def ask(one: Replica, ticket: int) -> None:
    one.driver.perform(one.raft.confirm(ticket, one.bench.now_ms))


def test_leadership_is_confirmed_when_a_majority_answers_a_later_heartbeat() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    bench.settle()
    ask(one, 1)
    assert one.confirmed == [], "confirmed without a majority"
    beat = Heartbeat(one.raft.term, at(0, 1), 1)
    assert [(sent.to, sent.message) for sent in bench.sent(Heartbeat)] == [("b", beat), ("c", beat)]
    bench.settle()
    assert one.confirmed == [(1, True)]


def test_response_to_an_earlier_heartbeat_confirms_nothing() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    bench.settle()
    bench.network.clear()
    ask(one, 1)
    bench.network.clear()  # the heartbeats are lost
    one.receive(Sent("b", "a", HeartbeatAnswer(one.raft.term, at(0, 1), 0, 0), ()))
    assert one.confirmed == []
    bench.pass_time(400)  # the next heartbeat repeats the round
    assert one.confirmed == [(1, True)]


def test_requests_during_a_round_share_the_next_round() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    bench.settle()
    for ticket in (1, 2, 3):
        ask(one, ticket)
    assert len(bench.sent(Heartbeat)) == 2, "the requests did not share a round"
    for sent in bench.sent(Heartbeat):
        bench.deliver(sent)
    bench.deliver(bench.sent(HeartbeatAnswer)[0])
    assert one.confirmed == [(1, True)]
    bench.settle()
    assert one.confirmed == [(1, True), (2, True), (3, True)]


def test_confirmation_fails_before_the_term_start_entry_is_committed() -> None:
    bench = Bench("abc")
    for name in "bc":
        bench[name].hold_log = True
    one = bench.elect("a")
    assert not one.raft.knows_commit
    ask(one, 1)
    assert one.confirmed == [(1, False)]


def test_pending_confirmations_fail_when_the_leader_steps_down() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    bench.settle()
    ask(one, 1)
    bench.network.clear()
    one.receive(Sent("b", "a", Heartbeat(one.raft.term + 1, at(0, 0)), ()))
    assert one.confirmed == [(1, False)]
    ask(one, 2)
    assert one.confirmed == [(1, False), (2, False)]


def test_sole_voter_confirms_immediately() -> None:
    one = Bench("a")["a"]
    ask(one, 1)
    assert one.confirmed == [(1, True)]


# -- heartbeats of idle groups -----------------------------------------------------------


def beats(bench: Bench, ms: int) -> int:
    """Count the heartbeat rounds sent during the given time."""
    one, before = bench["a"], len(bench["a"].deadlines)
    bench.pass_time(ms)
    assert one.role == "leader"
    return len(one.deadlines) - before


def test_heartbeat_rate_halves_only_while_the_group_is_idle() -> None:
    bench = Bench("abc")
    one = bench.elect("a")
    bench.settle()
    bench.pass_time(2 * SETTINGS.quiet_heartbeat_ms)
    quiet_ms, active_ms = SETTINGS.quiet_heartbeat_ms, SETTINGS.heartbeat_ms
    assert beats(bench, 4 * quiet_ms) == 4
    bench["c"].hold_log = True
    one.append()
    bench.settle()
    bench.pass_time(quiet_ms)
    assert beats(bench, 4 * active_ms) == 4, "a follower lags"


def test_idle_leader_is_not_deposed() -> None:
    bench = Bench("abc")
    bench.elect("a")
    bench.settle()
    term = bench["a"].raft.term
    bench.pass_time(20 * SETTINGS.election_max_ms)
    assert (bench["a"].role, bench["a"].raft.term) == ("leader", term)
    assert 2 * SETTINGS.quiet_heartbeat_ms <= SETTINGS.election_min_ms
    assert SETTINGS.quiet_heartbeat_ms % SETTINGS.heartbeat_ms == 0
