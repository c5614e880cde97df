"""Tests for unsafe recovery from one replica after a majority is lost."""

import pytest

from ringlog.replication.configuration import ChangeRefused
from ringlog.replication.messages import Heartbeat, Payload, Reset, encode_start
from ringlog.replication.state import RECOVERY_TERM_JUMP
from ringlog.storage.errors import DamagedState
from ringlog.storage.state.raft_state import MAY_VOTE, RaftState, save_raft_state
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LeaderEpoch, Offset
from tests.unit.replication.follower_bench import FollowerBench, filled
from tests.unit.replication.raft_bench import IDENTITY, SETTINGS, Bench, at, change, led


def force(bench: Bench, name: str) -> None:
    """Disconnect the other replicas and run an unsafe recovery on `name`."""
    bench.cut_off |= set(bench.all) - {name}
    bench.network.clear()
    bench.pass_time(3 * SETTINGS.election_max_ms)
    assert bench[name].role != "leader"
    replica = bench[name]
    replica.driver.perform(replica.raft.force(bench.now_ms))
    bench.settle()


def force_alone(bench: Bench, name: str) -> None:
    """Restart `name` on its own and run an unsafe recovery on it."""
    bench.cut_off = set(bench.all) - {name}
    bench[name].open()
    force(bench, name)


def test_recovered_replica_leads_alone_in_a_much_higher_term_and_commits() -> None:
    bench = led()
    bench["a"].append()
    bench.settle()
    force(bench, "b")
    b = bench["b"]
    assert (b.role, b.raft.configuration.voters) == ("leader", ("b",))
    assert b.raft.term > RECOVERY_TERM_JUMP
    b.append()
    bench.settle()
    assert b.raft.committed == b.log.end
    assert b.log.end.offset == 2


def test_recovery_survives_a_restart() -> None:
    bench = led()
    force(bench, "b")
    bench["b"].open()
    assert bench["b"].raft.configuration.voters == ("b",)
    assert bench.elect("b").raft.knows_commit


def test_new_replicas_join_as_learners_after_recovery() -> None:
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


def test_recovery_is_rejected_with_a_known_leader_or_without_a_log() -> None:
    bench = led("abc", "d")
    with pytest.raises(ChangeRefused, match="a is the leader"):
        bench["b"].raft.force(bench.now_ms)
    with pytest.raises(ChangeRefused, match="no log"):
        bench["d"].raft.force(bench.now_ms)


def test_restricted_replica_can_be_recovered_from_its_partial_log() -> None:
    """The replica was re-replicating its discarded log when the others were lost."""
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
    """Recover `a`, append one record, and bring the other replicas back with their logs.

    The others have committed the given number of records that `a` never received.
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


def test_returning_replicas_discard_logs_that_conflict_with_the_recovery() -> None:
    bench = gone_on_without_two(committed=3)
    # The recovered replica is down again, and the others still have their old commits.
    bench.cut_off = {"a"}
    bench.elect("b")
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off.clear()
    for name in "bc":
        change(bench, "add", name)
        with pytest.raises(DamagedState, match="unsafe recovery"):
            bench.settle()
        bench.network.clear()
        bench.settle()
    bench.cut_off = {"a"}
    bench.pass_time(5 * SETTINGS.election_max_ms)
    assert "leader" not in {bench["b"].role, bench["c"].role}


def test_returning_replicas_without_conflicts_follow_and_vote_again() -> None:
    bench = gone_on_without_two(committed=0)
    for step in ("add", "promote"):
        bench.pass_time(SETTINGS.heartbeat_ms)
        change(bench, step, "c")
        bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["a"].raft.configuration.voters == ("a", "c")
    assert bench["c"].raft.state.no_vote_up_to == MAY_VOTE
    assert bench.ends()["c"] == bench.ends()["a"]


def test_separate_recoveries_choose_different_terms() -> None:
    bench = led()
    force(bench, "a")
    force_alone(bench, "b")
    one, other = bench["a"], bench["b"]
    assert (one.role, other.role) == ("leader", "leader")
    assert one.raft.term - other.raft.term >= RECOVERY_TERM_JUMP // 2, (
        "determined by the replicas' random seeds"
    )
    other.append()
    bench.settle()
    bench.cut_off.clear()
    change(bench, "add", "b")
    with pytest.raises(DamagedState, match="unsafe recovery"):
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


def test_reset_below_a_pre_recovery_commit_is_not_assumed_to_match() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3), commit=(3, 3))
    with pytest.raises(DamagedState, match="unsafe recovery"):
        one.deliver(
            Reset(2 * RECOVERY_TERM_JUMP), begins_at(2, term_before=RECOVERY_TERM_JUMP, log_start=2)
        )


def test_log_start_from_a_pre_recovery_reset_is_not_kept() -> None:
    """Keeping it would hide the records that the recovered leader writes at those offsets."""
    one = FollowerBench(blank=True)
    one.deliver(Reset(3), begins_at(2, term_before=1, log_start=9))
    one.deliver(Heartbeat(RECOVERY_TERM_JUMP, at(2, 1)))
    one.replica.open()
    with pytest.raises(DamagedState, match="unsafe recovery"):
        one.append((2, 1), 1, (2, 1), term=RECOVERY_TERM_JUMP)
