"""Tests for the leader's replication, commit rule and quorum check."""

import pytest

from ringlog.replication.leader import Leader
from ringlog.replication.messages import (
    Accepted,
    Append,
    BadMessage,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Refused,
    Reset,
    TimeoutNow,
)
from ringlog.replication.progress import Progress
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.types import Offset
from tests.unit.replication.raft_bench import SETTINGS, Bench, Sent, at, change, led


def progress(bench: Bench, name: str, leader: str = "a") -> Progress:
    role = bench[leader].raft._replica.role
    assert isinstance(role, Leader)
    return role.progress[name]


def sending(bench: Bench, name: str) -> str:
    return progress(bench, name).sending.value


def test_section_5_3_an_entry_commits_when_a_majority_has_flushed_it() -> None:
    bench = led()
    for name in "abc":
        bench[name].hold = True
    bench["a"].append()
    bench.settle()
    bench["a"].flush()
    bench.settle()
    assert bench["a"].raft.committed == at(0, 1)
    bench["b"].flush()
    bench.settle()
    assert bench["a"].raft.committed == at(1, 1)


def test_leader_counts_itself_only_after_flushing() -> None:
    bench = led()
    bench.cut_off = {"c"}
    bench["a"].hold = True
    bench["a"].append()
    bench.settle()
    assert progress(bench, "b").match == at(1, 1)
    assert bench["a"].raft.committed == at(0, 1)
    bench["a"].flush()
    assert bench["a"].raft.committed == at(1, 1)


def test_two_followers_commit_while_the_leaders_disk_is_slow() -> None:
    bench = led()
    bench["a"].hold = True
    bench["a"].append()
    bench.settle()
    assert bench["a"].raft.committed == at(1, 1)


def test_section_5_4_2_earlier_terms_commit_only_with_the_term_start_entry() -> None:
    bench = led()
    bench.cut_off = {"b", "c"}
    bench["a"].append(3)
    bench.settle()
    bench.cut_off = {"c"}
    bench["a"].open()
    bench["b"].hold = bench["a"].hold = False
    bench.elect("a")
    leader = bench["a"]
    assert leader.raft.term == 2
    assert leader.raft.committed == at(3, 2)
    bench = led()
    bench.cut_off = {"b", "c"}
    bench["a"].append(3)
    bench.settle()
    bench["a"].open()
    bench.cut_off = {"c"}
    bench.now_ms += SETTINGS.election_max_ms
    bench["a"].driver.perform(bench["a"].raft.on_deadline(bench.now_ms))
    while bench["a"].role != "leader":
        if bench.disk_work:
            bench.work_disks()
        else:
            bench.deliver(bench.network[0])
    bench.network.clear()
    bench["a"].receive(Sent("b", "a", Accepted(2, at(3, 1), 0), ()))
    bench.work_disks()
    assert bench["a"].raft.committed == at(0, 0), "a majority holds (3, 1), of term 1"


def test_new_leader_knows_the_commit_only_after_its_term_start_entry_commits() -> None:
    bench = led()
    bench.cut_off = {"b"}
    bench["a"].append()
    bench.settle()
    assert bench["a"].raft.committed == at(1, 1)
    bench.cut_off = {"a"}
    bench["b"].hold_log = True
    bench.elect("c")
    one = bench["c"]
    assert one.raft.committed < at(1, 1), "the commit is not known there yet"
    assert not one.raft.knows_commit
    bench["b"].hold_log = False
    bench["b"].flush()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    assert (one.raft.committed, one.raft.knows_commit) == (at(1, 2), True)


def test_section_8_leader_appends_a_term_start_entry() -> None:
    bench = led()
    entries = bench["b"].raft.view.control_entries()
    assert [(e.kind, e.term, e.offset) for e in entries] == [(EntryKind.TERM_OPENING, 1, 0)]


def test_section_5_3_new_leader_sets_next_to_its_own_log_end() -> None:
    bench = led()
    bench["a"].append(3)
    bench.settle()
    bench["b"].driver.perform(bench["b"].raft.on_message("a", TimeoutNow(1), (), bench.now_ms))
    while bench["b"].role != "leader":
        bench.round()
    firsts = [sent.message for sent in bench.sent(Append) if sent.sender == "b"]
    assert {(m.previous, m.end) for m in firsts if isinstance(m, Append)} == {(at(3, 1), at(3, 2))}
    assert progress(bench, "c", "b").match == at(0, 0), "no match is assumed"


def test_control_entries_commit_without_a_following_batch() -> None:
    bench = led()
    for _ in range(3):
        bench["a"].driver.propose_log_start(Offset(0))
    bench["a"].driver.pump()
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench.commits() == dict.fromkeys("abc", (0, 4))


def test_appends_are_pipelined() -> None:
    bench = led()
    for name in "abc":
        bench[name].hold = True
    for _ in range(3):
        bench["a"].append()
    appends = bench.sent(Append, "b")
    assert [tuple(s.message.end) for s in appends if isinstance(s.message, Append)] == [
        (1, 1), (2, 1), (3, 1),
    ]  # fmt: skip
    bench.settle()
    assert bench["b"].log.end == at(3, 1)


def test_batches_stay_cached_until_the_last_follower_has_them() -> None:
    bench = led()
    bench["c"].hold = True
    for _ in range(5):
        bench["a"].append()
    bench.settle()
    tail = bench["a"].raft.view._cache
    assert (bench["a"].raft.committed, tail.size_bytes > 0) == (at(5, 1), True)
    bench["a"].peer("c", is_up=False)
    bench["a"].peer("c", is_up=True)
    bench["c"].hold = False
    bench["c"].flush()
    bench.settle()
    assert bench["c"].log.durable == at(5, 1)
    assert (tail.size_bytes, bench.reads) == (0, 0)


def test_bytes_in_flight_are_bounded() -> None:
    bench = led()
    bench.cut_off = {"b"}
    big = 1 << 17
    for _ in range(200):
        bench["a"].append(big // 100)
    assert progress(bench, "b").in_flight_bytes < SETTINGS.in_flight_bytes + (1 << 21)
    bench.settle()
    bench.cut_off = set()
    bench.pass_time(4 * SETTINGS.heartbeat_ms)
    assert bench["b"].log.end == bench["a"].log.end


def test_lost_append_is_detected_at_the_next_heartbeat() -> None:
    bench = led()
    bench["a"].append()
    bench.work_disks()
    for sent in bench.sent(Append, "b"):
        bench.network.remove(sent)
    bench.settle()
    assert bench["b"].log.end == at(0, 1)
    bench.pass_time(3 * SETTINGS.heartbeat_ms)
    assert bench["b"].log.end == at(1, 1)


def test_follower_is_probed_with_one_append_at_a_time_after_a_rejection() -> None:
    bench = led()
    for _ in range(5):
        bench["a"].append()
    bench.network.clear()
    refusal = Refused(1, at(3, 1), at(1, 1), 1, 0, is_blank=False, may_vote=True)
    for _ in range(3):
        bench["a"].receive(Sent("b", "a", refusal, ()))
    (probe,) = bench.sent(Append, "b")
    assert isinstance(probe.message, Append)
    assert (probe.message.previous, probe.message.end) == (at(1, 1), at(1, 1))
    bench["a"].append()
    assert len(bench.sent(Append, "b")) == 1
    bench["a"].receive(Sent("b", "a", Accepted(1, at(1, 1), 0), ()))
    assert sending(bench, "b") == "pipeline"


def test_rejection_below_match_is_ignored_as_stale() -> None:
    bench = led()
    bench["a"].append()
    bench.settle()
    bench["a"].receive(
        Sent("b", "a", Refused(1, at(1, 1), at(0, 0), 0, 0, is_blank=False, may_vote=True), ())
    )
    assert sending(bench, "b") == "pipeline"


def test_ack_from_a_non_member_is_ignored() -> None:
    bench = led()
    bench.cut_off = {"b", "c"}
    bench["a"].append()
    bench.settle()
    bench["a"].receive(Sent("x", "a", Accepted(1, at(1, 1), 0), ()))
    assert bench["a"].raft.committed == at(0, 1)


def test_ack_beyond_the_log_end_is_a_protocol_violation() -> None:
    bench = led()
    with pytest.raises(BadMessage, match="beyond the log end"):
        bench["a"].receive(Sent("b", "a", Accepted(1, at(9, 9), 0), ()))


def test_second_leader_in_a_term_is_a_protocol_violation() -> None:
    bench = led()
    with pytest.raises(BadMessage, match="second leader"):
        bench["a"].receive(Sent("b", "a", Heartbeat(1, at(0, 0)), ()))


def test_lagging_follower_is_served_from_disk() -> None:
    bench = led()
    bench.cut_off = {"c"}
    for _ in range(20):
        bench["a"].append()
        bench.settle()
    bench["a"].raft.view._cache.truncate(Offset(0))
    bench.cut_off = set()
    bench["a"].peer("c", is_up=True)
    bench.settle()
    assert bench.reads >= 1
    assert bench["c"].log.end == at(20, 1)


def test_reads_for_a_learner_have_low_priority() -> None:
    bench = led("ab", "c")
    for _ in range(3):
        bench["a"].append()
        bench.settle()
    bench["a"].raft.view._cache.truncate(Offset(0))
    change(bench, "add", "c")
    bench.settle()
    assert bench["c"].log.end == bench["a"].log.end
    assert bench.fills == bench.reads == 1
    bench.cut_off = {"b"}
    bench["a"].append()
    change(bench, "promote", "c")
    bench.settle()
    bench["a"].raft.view._cache.truncate(Offset(0))
    bench.cut_off = set()
    bench["a"].peer("b", is_up=True)
    bench.settle()
    assert bench["b"].log.end == bench["a"].log.end
    assert (bench.fills, bench.reads) == (1, 2)


def test_empty_read_is_retried() -> None:
    bench = led()
    bench.cut_off = {"c"}
    for _ in range(3):
        bench["a"].append()
        bench.settle()
    bench["a"].raft.view._cache.truncate(Offset(0))
    bench.cut_off = set()
    bench["a"].hold = True
    bench["a"].peer("c", is_up=True)
    bench.settle()
    assert bench.reads == 1
    bench["a"].log.changes += 1
    bench["a"].hold = False
    bench["a"].flush()
    bench.settle()
    assert bench.reads == 2
    assert bench["c"].log.end == at(3, 1)


def move_log_start(bench: Bench, offset: int) -> None:
    bench["a"].driver.propose_log_start(Offset(offset))
    bench["a"].driver.pump()
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)


def far_behind() -> Bench:
    """Return a group in which `c` lacks entries that are now below the leader's base."""
    bench = led(segment_bytes=300)
    bench.cut_off = {"c"}
    for _ in range(20):
        bench["a"].append()
        bench.settle()
    move_log_start(bench, 15)
    assert bench["a"].log.base.offset > 10
    bench.cut_off = set()
    return bench


def test_each_replica_moves_its_log_start_when_it_learns_of_the_commit() -> None:
    bench = far_behind()
    assert bench["b"].log.log_start == 15
    assert bench["c"].log.log_start == 0


def test_follower_below_the_log_start_is_reset() -> None:
    bench = far_behind()
    bench["a"].append()
    bench.settle()
    bench.pass_time(5 * SETTINGS.heartbeat_ms)
    assert bench["c"].log.end == bench["a"].log.end
    assert bench["c"].log.log_start == 15
    assert bench["c"].log.base == bench["a"].log.base


def test_follower_is_reset_if_segments_are_deleted_during_its_read() -> None:
    bench = led(segment_bytes=300)
    one = bench["a"]
    bench.cut_off = {"c"}
    for _ in range(20):
        one.append()
        bench.settle()
    one.raft.view._cache.truncate(Offset(0))
    bench.cut_off = set()
    one.hold = True
    one.peer("c", is_up=True)
    bench.settle()
    (read,) = one.held
    one.held.clear()
    one.hold = False
    move_log_start(bench, 15)
    assert one.log.base.offset > progress(bench, "c").next.offset
    read()
    bench.pass_time(5 * SETTINGS.heartbeat_ms)
    assert (bench["c"].log.base, bench["c"].log.end) == (one.log.base, one.log.end)
    assert bench["c"].raft.committed == one.raft.committed


def test_lost_reset_is_resent() -> None:
    bench = far_behind()
    bench["a"].peer("c", is_up=True)
    while not bench.sent(Reset):
        if bench.disk_work:
            bench.work_disks()
        else:
            bench.deliver(bench.network[0])
    bench.network.clear()
    bench.settle()
    assert bench["c"].log.base == at(0, 0)
    bench.pass_time(2 * SETTINGS.election_min_ms)
    assert bench["c"].log.end == bench["a"].log.end


def test_thesis_6_2_leader_without_a_quorum_steps_down() -> None:
    bench = led()
    bench.cut_off = {"b", "c"}
    bench.pass_time(SETTINGS.election_max_ms + 3 * SETTINGS.heartbeat_ms)
    bench.cut_off = set("bc")
    assert bench["a"].role in {"follower", "pre-candidate"}


def test_leader_rechecks_its_quorum_after_a_stall() -> None:
    bench = led()
    leader = bench["a"]
    known = [leader.raft.knows_commit]
    bench.cut_off = {"b", "c"}
    bench.now_ms += 5 * SETTINGS.election_max_ms
    leader.driver.perform(leader.raft.on_deadline(bench.now_ms))
    known.append(leader.raft.knows_commit)
    assert leader.role == "leader", "the quorum timeout restarts after a stall"
    bench.cut_off = {"c"}
    bench.network.clear()
    bench.pass_time(SETTINGS.heartbeat_ms)
    known.append(leader.raft.knows_commit)
    assert known == [True, False, True]


def test_responses_queued_during_a_stall_do_not_prove_a_quorum() -> None:
    bench = led()
    leader = bench["a"]
    old = [Sent(name, "a", HeartbeatAnswer(1, at(0, 1), 0, 0), ()) for name in "bc"]
    bench.now_ms += SETTINGS.election_max_ms
    leader.driver.perform(leader.raft.on_deadline(bench.now_ms))
    for answer in old:
        leader.receive(answer)
    assert not leader.raft.knows_commit, "these respond to heartbeats from before the stall"
    bench.settle()
    assert leader.raft.knows_commit


def test_heartbeat_is_reused_until_the_group_changes() -> None:
    bench = led("abc", "d")
    one = bench["a"]

    def beats() -> list[tuple[str, Message]]:
        bench.settle()
        one.time_out()
        sent = [(s.to, s.message) for s in bench.sent(Heartbeat)]
        bench.settle()
        return sent

    assert beats() == [(peer, Heartbeat(1, at(0, 1))) for peer in "bc"]
    one.append()
    assert beats() == [(peer, Heartbeat(1, at(1, 1))) for peer in "bc"]
    change(bench, "add", "d")
    assert len(bench.sent(Heartbeat, "d")) == 1, "a heartbeat is sent immediately"
    assert beats() == [(peer, Heartbeat(1, at(1, 2))) for peer in "bcd"]
