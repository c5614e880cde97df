"""One replica of a lost majority goes on alone: by rules that hold again from then on."""

import pytest

from ringlog.replication.configuration import ChangeRefused
from ringlog.replication.messages import Heartbeat, Payload, Reset, encode_start
from ringlog.replication.state import TERMS_AHEAD
from ringlog.storage.errors import DamagedState
from ringlog.storage.state.raft_state import MAY_VOTE, RaftState, save_raft_state
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LeaderEpoch, Offset
from tests.unit.replication.follower_bench import Following, filled
from tests.unit.replication.raft_bench import IDENTITY, SETTINGS, Bench, at, change, led


def force(bench: Bench, name: str) -> None:
    """`name` is told to go on alone; the others are cut off."""
    bench.cut_off |= set(bench.all) - {name}
    bench.wires.clear()
    bench.pass_time(3 * SETTINGS.election_max_ms)
    assert bench[name].role != "leader"
    replica = bench[name]
    replica.driver.perform(replica.raft.force(bench.now_ms))
    bench.settle()


def force_alone(bench: Bench, name: str) -> None:
    """`name` comes back alone, and is told to go on."""
    bench.cut_off = set(bench.all) - {name}
    bench[name].open()
    force(bench, name)


def test_it_leads_alone_in_a_term_far_ahead_and_commits() -> None:
    bench = led()
    bench["a"].append()
    bench.settle()
    force(bench, "b")
    b = bench["b"]
    assert (b.role, b.raft.configuration.voters) == ("leader", ("b",))
    assert b.raft.term > TERMS_AHEAD
    b.append()
    bench.settle()
    assert b.raft.committed == b.log.end
    assert b.log.end.offset == 2


def test_it_is_so_after_a_restart_too() -> None:
    bench = led()
    force(bench, "b")
    bench["b"].open()
    assert bench["b"].raft.configuration.voters == ("b",)
    assert bench.elect("b").raft.knows_commit


def test_others_join_by_the_usual_way() -> None:
    bench = led()
    force(bench, "a")
    bench["a"].append()
    bench.cut_off.clear()
    for step in ("add", "promote"):
        bench.pass_time(SETTINGS.heartbeat_ms)
        change(bench, step, "c")
        bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["a"].raft.configuration.voters == ("a", "c")
    assert bench.ends()["c"] == bench.ends()["a"]
    assert bench["c"].raft.leader == "a"


def test_who_knows_a_leader_or_has_no_log_is_refused() -> None:
    bench = led("abc", "d")
    with pytest.raises(ChangeRefused, match="a leads"):
        bench["b"].raft.force(bench.now_ms)
    with pytest.raises(ChangeRefused, match="no log"):
        bench["d"].raft.force(bench.now_ms)


def test_one_that_may_not_vote_yet_goes_on_from_what_it_has() -> None:
    """It had lost its log, and was being filled again when the others were lost."""
    bench = led()
    bench["a"].append(3)
    bench.settle()
    b = bench["b"]
    term = b.raft.term
    barred = RaftState(term=term, life=1, no_vote_up_to=term)
    save_raft_state(b.directory, barred, seed=IDENTITY.checksum_seed)
    b.open()
    force(bench, "b")
    assert b.role == "leader"
    assert b.raft.committed.offset == 3


def gone_on_without_two(*, committed: int) -> Bench:
    """`a` was recovered by force, and has one more record; the others come back with their logs.

    They had committed so many records that `a` never saw.
    """
    bench = led()
    bench.elect("b")
    bench.cut_off = {"a"}
    if committed:
        bench["b"].append(committed)
    bench.settle()
    bench.cut_off.clear()
    force(bench, "a")
    bench["a"].append()
    bench.settle()
    for name in "bc":
        bench[name].open()
    bench.cut_off.clear()
    return bench


def test_lost_replicas_that_come_back_give_up_what_was_given_up() -> None:
    bench = gone_on_without_two(committed=3)
    # The recovered one is away once more: they know again what they had committed.
    bench.cut_off = {"a"}
    bench.elect("b")
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off.clear()
    for name in "bc":
        change(bench, "add", name)
        with pytest.raises(DamagedState, match="recovered by force"):
            bench.settle()
        bench.wires.clear()
        bench.settle()
    bench.cut_off = {"a"}
    bench.pass_time(5 * SETTINGS.election_max_ms)
    assert "leader" not in {bench["b"].role, bench["c"].role}


def test_lost_replicas_that_hold_nothing_more_follow_and_vote_again() -> None:
    bench = gone_on_without_two(committed=0)
    for step in ("add", "promote"):
        bench.pass_time(SETTINGS.heartbeat_ms)
        change(bench, step, "c")
        bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["a"].raft.configuration.voters == ("a", "c")
    assert bench["c"].raft.state.no_vote_up_to == MAY_VOTE
    assert bench.ends()["c"] == bench.ends()["a"]


def test_two_that_were_recovered_apart_do_not_lead_in_one_term() -> None:
    bench = led()
    force(bench, "a")
    force_alone(bench, "b")
    one, other = bench["a"], bench["b"]
    assert (one.role, other.role) == ("leader", "leader")
    assert one.raft.term - other.raft.term >= TERMS_AHEAD // 2, "by the seed of the two"
    other.append()
    bench.settle()
    bench.cut_off.clear()
    change(bench, "add", "b")
    with pytest.raises(DamagedState, match="recovered by force"):
        bench.settle()


def begins_at(offset: int, *, term_before: int, log_start: int) -> Payload:
    return encode_start(
        StartState(
            base_offset=Offset(offset),
            base_own=1,
            term_before=LeaderEpoch(term_before),
            configuration=("a",),
            log_start=Offset(log_start),
        )
    )


def test_a_reset_below_what_was_committed_before_a_recovery_is_not_taken_as_held() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3), commit=(3, 3))
    with pytest.raises(DamagedState, match="recovered by force"):
        one.hear(Reset(2 * TERMS_AHEAD), begins_at(2, term_before=TERMS_AHEAD, log_start=2))


def test_a_log_start_that_came_with_a_reset_before_a_recovery_is_not_kept() -> None:
    """It would hide the records that the recovered leader gives these offsets."""
    one = Following(blank=True)
    one.hear(Reset(3), begins_at(2, term_before=1, log_start=9))
    one.hear(Heartbeat(TERMS_AHEAD, at(2, 1)))
    one.one.open()
    with pytest.raises(DamagedState, match="recovered by force"):
        one.append((2, 1), 1, (2, 1), term=TERMS_AHEAD)
