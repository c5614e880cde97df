"""Replicas that gave their log up: when they vote again, and what a leader asks of them until then.

Rules: docs/replication.md, "A log that is given up".
"""

import pytest

from ringlog.replication.configuration import ChangeRefused, MayNotVote
from ringlog.replication.leader import Leader
from ringlog.replication.messages import (
    Accepted,
    Append,
    Heartbeat,
    HeartbeatAnswer,
    LifeKnown,
    Message,
    Refused,
    TimeoutNow,
)
from ringlog.storage.integrity.quarantine import quarantine_partition
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_state import MAY_VOTE
from ringlog.storage.types import Offset
from tests.unit.replication.raft_bench import IDENTITY, SETTINGS, Bench, Sent, at, change, led


def leads(bench: Bench, name: str) -> bool:
    """Whether a node takes records now."""
    return bench[name].raft.leads


def leader_of(bench: Bench, name: str) -> str | None:
    """Whom a node follows now."""
    return bench[name].raft.leader


def lose(bench: Bench, name: str, *, was_open: bool = False) -> None:
    """A replica gives its damaged log up: when its broker starts again, or while it runs."""
    replica = bench[name]
    end = replica.log.end if was_open else None
    bench.wires = [sent for sent in bench.wires if sent.to != name]
    quarantine_partition(replica.directory, DurableMarks.open(replica.root), IDENTITY, end)
    replica.open()


def restart(bench: Bench, name: str) -> None:
    bench.wires.clear()
    bench[name].open()


def may_vote(bench: Bench, name: str) -> bool:
    return bench[name].raft.state.no_vote_up_to == MAY_VOTE


def beat(bench: Bench) -> None:
    bench.pass_time(2 * SETTINGS.heartbeat_ms)


def filled(voters: str = "abc", blank: str = "") -> Bench:
    """`a` leads term 1; everybody holds three batches."""
    bench = led(voters, blank)
    for _ in range(3):
        bench["a"].append()
    bench.settle()
    beat(bench)
    return bench


def lost(voters: str = "abc", blank: str = "") -> Bench:
    """As `filled`; `b` has just given its log up, and nobody has heard of it."""
    bench = filled(voters, blank)
    lose(bench, "b")
    bench.wires.clear()
    return bench


def tell(bench: Bench, message: Message) -> None:
    """`b` hears something of the leader; what it says goes nowhere."""
    bench["b"].receive(Sent("a", "b", message, ()))
    bench.work_disks()
    bench.wires.clear()


def fetched(bench: Bench, *, hold: bool = False) -> None:
    """`b` gets its log again, but not what gives it its vote back."""
    bench["b"].hold_log = hold
    for _ in range(400):
        bench.wires = [s for s in bench.wires if not isinstance(s.message, LifeKnown)]
        if bench.disk_work:
            bench.work_disks()
        elif bench.wires:
            bench.deliver(bench.wires[0])
        elif bench["b"].log.end == bench["a"].log.end:
            break
        else:
            bench["a"].time_out()
    bench.wires.clear()
    assert bench["b"].log.end == bench["a"].log.end
    assert not may_vote(bench, "b")


# -- when it votes again -------------------------------------------------------------------------


def test_it_votes_again_in_the_term_in_which_it_lost_its_log() -> None:
    bench = lost()
    assert not may_vote(bench, "b")
    beat(bench)
    assert (bench["b"].log.end, bench["b"].raft.term) == (bench["a"].log.end, 1)
    assert may_vote(bench, "b")
    restart(bench, "b")
    assert may_vote(bench, "b"), "it is stored"


def test_both_followers_in_turn_and_then_the_leader_starts_again() -> None:
    bench = filled()
    for name in "bc":
        lose(bench, name)
        beat(bench)
        assert may_vote(bench, name)
    restart(bench, "a")
    bench.pass_time(2 * SETTINGS.election_max_ms)
    (leader,) = [name for name in "abc" if bench[name].role == "leader"]
    assert bench[leader].raft.committed >= at(3, 2)


def test_it_helps_to_elect_another_leader_and_leads_itself() -> None:
    bench = lost()
    beat(bench)
    bench.cut_off = {"a"}
    bench.elect("c")
    assert bench["c"].raft.knows_commit
    bench = lost()
    beat(bench)
    bench.cut_off = {"a"}
    bench.elect("b")
    assert bench["b"].raft.committed >= at(3, 2)


def test_two_voters_go_on_after_one_has_lost_its_log() -> None:
    bench = lost("ab")
    beat(bench)
    assert may_vote(bench, "b")
    restart(bench, "a")
    bench.pass_time(2 * SETTINGS.election_max_ms)
    assert "leader" in {bench["a"].role, bench["b"].role}


@pytest.mark.parametrize("was_open", [True, False])
def test_the_whole_one_of_two_starts_again_before_the_other_is_filled(*, was_open: bool) -> None:
    bench = filled("ab")
    lose(bench, "b", was_open=was_open)
    restart(bench, "a")
    bench.pass_time(2 * SETTINGS.election_max_ms)
    assert leads(bench, "a") is was_open, "what an unknown log had acknowledged nobody can tell"
    assert may_vote(bench, "b") is was_open


def test_until_it_is_filled_it_votes_only_for_who_holds_what_it_had() -> None:
    bench = filled()
    bench.cut_off = {"c"}
    bench["a"].append()
    bench.settle()
    assert bench["a"].raft.committed == at(4, 1), "with b alone"
    for _ in range(2):
        lose(bench, "b", was_open=True)  # the second time it holds nothing yet
    bench.cut_off = {"a"}
    bench.pass_time(5 * SETTINGS.election_max_ms)
    assert {bench["b"].role, bench["c"].role}.isdisjoint({"candidate", "leader"})
    bench.cut_off = {"c"}
    restart(bench, "a")
    bench.pass_time(2 * SETTINGS.election_max_ms)
    assert leads(bench, "a")


def emptied() -> Bench:
    """As `lost`; what `b` lacks has to be read from the disk, and it has not asked yet."""
    bench = lost()
    bench["a"].raft.view._tail.cut(Offset(0))
    return bench


def test_it_is_filled_without_a_hurry_while_the_others_commit() -> None:
    bench = emptied()
    beat(bench)
    assert bench["b"].log.end == bench["a"].log.end
    assert bench.fills == bench.reads >= 1


def test_it_is_filled_at_once_while_commits_need_it() -> None:
    bench = emptied()
    bench.cut_off = {"b", "c"}
    bench.pass_time(SETTINGS.election_min_ms)
    bench.cut_off = {"c"}
    beat(bench)
    assert bench["b"].log.end == bench["a"].log.end
    assert (bench.fills, bench.reads >= 1) == (0, True)


def test_what_waits_for_it_is_read_again_when_commits_begin_to_need_it() -> None:
    bench = emptied()
    bench["a"].hold = True
    beat(bench)
    assert (bench.fills, bench.reads) == (1, 1)
    bench.cut_off = {"c"}
    bench.pass_time(SETTINGS.election_min_ms + 2 * SETTINGS.heartbeat_ms)
    assert (bench.fills, bench.reads) == (1, 2)
    del bench["a"].held[0]  # it still waits
    bench["a"].hold = False
    bench["a"].flush()
    beat(bench)
    assert bench["b"].log.end == bench["a"].log.end


def test_what_was_said_to_an_earlier_life_gives_no_vote_back() -> None:
    bench = lost()
    fetched(bench)
    commit = bench["a"].raft.committed
    tell(bench, LifeKnown(1, commit, 0))
    assert not may_vote(bench, "b")
    tell(bench, LifeKnown(1, commit, 1))
    assert may_vote(bench, "b")


def test_no_vote_before_the_leader_has_committed_its_opening() -> None:
    bench = lost()
    fetched(bench)
    tell(bench, LifeKnown(1, at(0, 0), 1))
    assert not may_vote(bench, "b")
    tell(bench, LifeKnown(1, at(0, 1), 1))
    assert may_vote(bench, "b"), "the opening is the first entry"


def test_no_vote_before_it_holds_flushed_what_was_committed() -> None:
    bench = lost()
    fetched(bench, hold=True)
    tell(bench, LifeKnown(1, at(3, 1), 1))
    assert not may_vote(bench, "b")
    bench["b"].hold_log = False
    bench["b"].flush()
    bench.work_disks()
    assert may_vote(bench, "b")


def test_what_is_below_its_base_is_held() -> None:
    bench = led(segment_bytes=300)
    for _ in range(20):
        bench["a"].append()
        bench.settle()
    beat(bench)
    lose(bench, "b")
    bench.wires.clear()
    for offset in (1, 15):
        bench["a"].driver.propose_log_start(Offset(offset))
        bench["a"].driver.pump()
        bench["a"].append()
    fetched(bench)
    assert bench["b"].log.base > at(10, 1)
    tell(bench, LifeKnown(1, at(0, 0), 1))
    assert may_vote(bench, "b")


def test_a_leader_of_an_earlier_term_gives_no_vote_back() -> None:
    bench = lost()
    fetched(bench)
    bench["b"].raft._replica.adopt(2)
    bench.work_disks()
    tell(bench, LifeKnown(1, at(3, 1), 1))
    assert not may_vote(bench, "b")


def test_it_says_so_to_a_leader_of_an_earlier_term_too() -> None:
    # Who led that term may lead the next one when the answer arrives.
    bench = lost()
    bench["b"].raft._replica.adopt(2)
    bench["b"].receive(Sent("a", "b", Heartbeat(1, at(3, 1)), ()))
    bench.work_disks()
    (sent,) = bench.sent(Refused)
    assert isinstance(sent.message, Refused)
    assert not sent.message.may_vote


# -- what the leader does ------------------------------------------------------------------------


def test_only_who_says_that_it_may_not_vote_is_told_its_life() -> None:
    bench = lost()
    bench["a"].time_out()
    told = []
    for _ in range(100):
        told += [sent for sent in bench.sent(LifeKnown) if sent not in told]
        if bench.disk_work:
            bench.work_disks()
        elif bench.wires:
            bench.deliver(bench.wires[0])
    assert [(sent.to, sent.message) for sent in told] == [("b", LifeKnown(1, at(3, 1), 1))]
    beat(bench)
    bench["a"].time_out()
    bench.round()
    bench.round()
    assert bench.sent(LifeKnown) == []


def test_whoever_asks_is_told_whatever_was_believed() -> None:
    bench = filled()
    bench["a"].receive(Sent("b", "a", HeartbeatAnswer(1, at(3, 1), 0, 0, may_vote=False), ()))
    assert [sent.message for sent in bench.sent(LifeKnown, "b")] == [LifeKnown(1, at(3, 1), 0)]


def test_an_ack_of_an_earlier_life_that_comes_after_a_removal_counts_for_nothing() -> None:
    bench = lost("abc")
    beat(bench)
    change(bench, "remove", "b")
    bench.settle()
    change(bench, "add", "b")
    bench.wires.clear()
    role = bench["a"].raft._replica.role
    assert isinstance(role, Leader)
    bench["a"].receive(Sent("b", "a", Accepted(1, at(3, 1), 0), ()))
    assert role.progress["b"].match == at(0, 0)
    bench["a"].receive(Sent("b", "a", Accepted(1, at(3, 1), 1), ()))
    assert role.progress["b"].match == at(3, 1)


def may_not_vote(bench: Bench, name: str = "b") -> None:
    """The leader hears that a replica, which holds everything, may not vote."""
    end = bench["a"].log.end
    bench["a"].receive(Sent(name, "a", HeartbeatAnswer(1, end, 1, 0, may_vote=False), ()))
    bench.wires.clear()


def test_leadership_is_not_handed_to_it() -> None:
    bench = filled()
    raft = bench["a"].raft
    assert raft.heir_match("b") == at(3, 1)
    may_not_vote(bench)
    assert raft.heir_match("b") is None
    assert raft.heir_match("c") == at(3, 1)
    with pytest.raises(MayNotVote, match="has lost its log"):
        raft.transfer("b", bench.now_ms)
    assert raft.leads
    bench["a"].receive(Sent("b", "a", HeartbeatAnswer(1, at(3, 1), 1, 0), ()))
    assert raft.heir_match("b") == at(3, 1)


def test_who_is_no_other_voter_is_no_heir() -> None:
    bench = filled("abc", "d")
    change(bench, "add", "d")
    bench.settle()
    beat(bench)
    raft = bench["a"].raft
    assert [raft.heir_match(name) for name in "adx"] == [None] * 3
    assert bench["b"].raft.heir_match("c") is None, "it does not lead"


def test_a_hand_over_ends_when_its_target_says_that_it_may_not_vote() -> None:
    bench = filled()
    bench["a"].driver.perform(bench["a"].raft.transfer("b", bench.now_ms))
    assert not leads(bench, "a")
    may_not_vote(bench, "c")
    assert not leads(bench, "a")
    may_not_vote(bench)
    assert leads(bench, "a")
    assert bench["a"].role == "leader"


def test_who_is_asked_to_take_over_and_may_not_says_so_at_once() -> None:
    bench = lost()
    bench["b"].receive(Sent("a", "b", TimeoutNow(1), ()))
    assert bench["b"].role == "follower"
    (sent,) = bench.wires
    assert (sent.to, sent.message) == ("a", HeartbeatAnswer(1, at(0, 0), 1, 0, may_vote=False))


def test_a_learner_that_may_not_vote_is_not_promoted() -> None:
    bench = filled("abc", "d")
    change(bench, "add", "d")
    bench.settle()
    beat(bench)
    may_not_vote(bench, "d")
    with pytest.raises(ChangeRefused, match="has not caught up"):
        change(bench, "promote", "d")


def test_a_leader_that_was_removed_leaves_to_one_that_may_vote() -> None:
    bench = filled()
    change(bench, "remove", "a")
    end = bench["a"].log.end
    bench.work_disks()
    bench.wires.clear()
    bench["a"].receive(Sent("c", "a", Accepted(1, end, 0), ()))
    bench["a"].receive(Sent("b", "a", Accepted(1, end, 1, may_vote=False), ()))
    assert [sent.to for sent in bench.sent(TimeoutNow)] == ["c"]


def test_a_late_word_of_the_same_life_does_not_take_the_vote_away() -> None:
    bench = lost()
    beat(bench)
    beat(bench)
    bench["a"].receive(Sent("b", "a", Accepted(1, at(1, 1), 1, may_vote=False), ()))
    assert bench["a"].raft.heir_match("b") == at(3, 1)


# -- who knows of no leader ----------------------------------------------------------------------


def test_it_forgets_a_leader_that_it_does_not_hear_of() -> None:
    bench = lost()
    bench["a"].time_out()
    bench.round()
    assert leader_of(bench, "b") == "a"
    bench.cut_off = {"a", "c"}
    bench.pass_time(SETTINGS.election_max_ms)
    assert leader_of(bench, "b") is None
    assert bench["b"].role == "follower"
    assert bench.news[-1] == ("b", None, 1)
    bench.cut_off = set()
    beat(bench)
    assert leader_of(bench, "b") == "a"


def test_a_learner_forgets_a_leader_that_it_does_not_hear_of() -> None:
    bench = filled("ab", "d")
    change(bench, "add", "d")
    bench.settle()
    beat(bench)
    assert leader_of(bench, "d") == "a"
    bench.cut_off = {"a", "b"}
    bench.pass_time(SETTINGS.election_max_ms)
    assert leader_of(bench, "d") is None
    assert not [sent for sent in bench.wires if not isinstance(sent.message, Append)]


def test_the_death_of_the_leader_s_broker_is_enough() -> None:
    bench = lost()
    bench["a"].time_out()
    bench.round()
    bench["b"].peer("a", is_up=False)
    bench.cut_off = {"a", "c"}
    bench.pass_time(SETTINGS.rank_step_ms)
    assert leader_of(bench, "b") is None


def test_a_leader_may_leave_while_the_others_can_elect_one_of_themselves() -> None:
    bench = filled()
    raft = bench["a"].raft
    assert raft.can_leave(bench.now_ms)
    assert not raft.can_leave(bench.now_ms + SETTINGS.election_max_ms), "nobody was heard of"
    assert not bench["b"].raft.can_leave(bench.now_ms), "it does not lead"
    may_not_vote(bench)
    assert not raft.can_leave(bench.now_ms)
    assert not filled("ab")["a"].raft.can_leave(bench.now_ms)
