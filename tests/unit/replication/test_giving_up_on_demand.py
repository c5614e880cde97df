"""A leader that has the log of another replica dropped: only while nobody needs it.

Rules: docs/replication.md, "A log that is given up", 5.
"""

import pytest

from ringlog.replication.configuration import ChangeRefused
from ringlog.replication.messages import Accepted, GiveUp
from ringlog.storage.errors import DamagedState
from tests.unit.replication.raft_bench import Bench, Sent, at, change
from tests.unit.replication.test_lost_logs import beat, filled, lose, may_vote


def give_up(bench: Bench, name: str) -> None:
    """Ask the leader, and let the broker of the replica do as it is told. Raises ChangeRefused."""
    asked_ms = bench.now_ms
    beat(bench)
    effects = bench["a"].raft.give_up(name, bench.now_ms, asked_ms=asked_ms)
    bench["a"].driver.perform(effects)
    with pytest.raises(DamagedState, match="on demand"):
        bench.settle()
    lose(bench, name)


def test_a_log_is_given_up_on_demand_and_comes_back() -> None:
    bench = filled()
    give_up(bench, "b")
    assert bench["b"].log.is_blank
    assert bench["a"].raft.is_given_up("b")
    beat(bench)
    assert not bench["a"].raft.is_given_up("b")
    assert may_vote(bench, "b")
    assert bench["b"].log.end == bench["a"].log.end


def test_nothing_that_it_had_acknowledged_counts_from_then_on() -> None:
    bench = filled()
    bench.cut_off = {"c"}
    bench["a"].append()
    bench.settle()
    assert bench["a"].raft.committed == at(4, 1), "with b alone"
    with pytest.raises(ChangeRefused, match="no majority"):
        give_up(bench, "b")
    bench.cut_off = set()
    give_up(bench, "b")
    bench.cut_off = {"c"}
    bench["a"].append()
    bench["a"].receive(Sent("b", "a", Accepted(1, at(5, 1), 0), ()))
    assert bench["a"].raft.committed == at(4, 1)


def test_a_second_one_is_refused_until_the_first_has_everything() -> None:
    bench = filled()
    bench["b"].hold_log = True
    give_up(bench, "b")
    bench["b"].hold_log = True
    for _ in range(3):
        with pytest.raises(ChangeRefused, match="no majority"):
            give_up(bench, "c")
    bench["b"].hold_log = False
    bench["b"].flush()
    beat(bench)
    give_up(bench, "c")


def test_who_has_not_been_heard_of_since_is_not_counted_on() -> None:
    bench = filled()
    with pytest.raises(ChangeRefused, match="no majority"):
        bench["a"].raft.give_up("b", bench.now_ms, asked_ms=bench.now_ms)


def test_the_word_is_said_again_until_it_is_heard_and_only_to_the_log_that_is_meant() -> None:
    bench = filled()
    asked_ms = bench.now_ms
    beat(bench)
    raft = bench["a"].raft
    bench["a"].driver.perform(raft.give_up("b", bench.now_ms, asked_ms=asked_ms))
    assert [sent.message for sent in bench.sent(GiveUp, "b")] == [GiveUp(1, 0)]
    bench.wires.clear()
    assert raft.give_up("b", bench.now_ms, asked_ms=asked_ms) == [], "it is under way"
    with pytest.raises(DamagedState, match="on demand"):
        beat(bench)
    lose(bench, "b")
    bench["b"].receive(Sent("a", "b", GiveUp(1, 0), ()))
    beat(bench)
    assert may_vote(bench, "b")


def test_a_word_of_a_leader_of_an_earlier_term_is_none() -> None:
    bench = filled()
    bench.cut_off = {"a"}
    bench.elect("c")
    bench["b"].receive(Sent("a", "b", GiveUp(1, 0), ()))
    assert not bench["b"].log.is_blank


def test_only_a_leader_that_stays_gives_up_only_other_voters() -> None:
    bench = filled("abc", "d")
    change(bench, "add", "d")
    bench.settle()
    for name in "adx":
        with pytest.raises(ChangeRefused, match="no other voter"):
            bench["a"].raft.give_up(name, bench.now_ms, asked_ms=0)
    with pytest.raises(ChangeRefused, match="does not lead"):
        bench["b"].raft.give_up("c", bench.now_ms, asked_ms=0)
    bench["a"].driver.perform(bench["a"].raft.transfer("b", bench.now_ms))
    with pytest.raises(ChangeRefused, match="handed over"):
        bench["a"].raft.give_up("c", bench.now_ms, asked_ms=0)
