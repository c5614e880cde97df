"""Tests for the follower's handling of appends, heartbeats and resets."""

import pytest

from ringlog.replication.configuration import Configuration
from ringlog.replication.messages import (
    Accepted,
    BadMessage,
    ControlRow,
    Heartbeat,
    HeartbeatAnswer,
    LifeKnown,
    Refused,
    Reset,
    TimeoutNow,
    encode_start,
)
from ringlog.storage.integrity.quarantine import quarantine_partition
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LeaderEpoch, Offset
from tests.unit.replication.follower_bench import ONE, TWO, FollowerBench, Place, filled, term_start
from tests.unit.replication.raft_bench import IDENTITY, SETTINGS, Bench, Sent, at


def test_section_5_3_entries_are_appended_and_acked_once_durable() -> None:
    one = FollowerBench()
    one.replica.hold = True
    one.append((0, 0), 0, (1, 1), term_start(0, 3), payload=(ONE,))
    assert one.bench.network == []
    one.replica.flush()
    assert one.answer() == Accepted(3, at(1, 1), 0)


def test_no_response_is_sent_until_the_new_term_is_durable() -> None:
    one = FollowerBench()
    one.replica.hold = True
    one.append((0, 0), 0, (0, 0))
    assert one.bench.network == []
    one.replica.flush(1)
    assert one.answer() == Accepted(3, at(0, 0), 0)


def test_section_5_3_conflicting_term_truncates_the_log() -> None:
    one = filled()
    one.append((2, 1), 1, (3, 2), term_start(2, 3), payload=(ONE,))
    assert one.log == "[1]11[3]3"
    assert one.stored() == (3, 2)
    assert one.replica.truncations == [at(2, 1)]


def test_truncation_between_control_entries_at_the_same_offset() -> None:
    one = filled()
    one.append((2, 2), 2, (2, 3), term_start(2, 3))
    assert one.log == "[1]11[2][3]"


def test_late_shorter_append_truncates_nothing() -> None:
    one = filled()
    one.append((0, 0), 0, (2, 1), term_start(0, 1), payload=(ONE, ONE))
    assert one.log == "[1]11[2][2]2"


def test_ack_reports_the_verified_position_not_the_log_end() -> None:
    one = filled()
    one.append((0, 0), 0, (2, 1), term_start(0, 1), payload=(ONE, ONE))
    assert one.stored() == (2, 1)
    one.append((2, 1), 1, (2, 1))
    assert one.stored() == (2, 1)


def test_verified_position_is_reset_in_a_new_term() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3), term=3)
    assert one.stored() == (3, 3)
    one.append((2, 1), 1, (2, 1), term=4)
    assert one.stored() == (2, 1)


def test_commit_never_passes_the_verified_position() -> None:
    one = filled()
    one.append((2, 1), 1, (2, 1), commit=(9, 9))
    assert one.replica.raft.committed == at(2, 1)
    one.deliver(Heartbeat(3, at(9, 9)))
    assert one.replica.raft.committed == at(2, 1)
    one.deliver(Heartbeat(4, at(9, 9)))
    assert one.replica.raft.committed == at(2, 1)


def test_flush_of_truncated_entries_does_not_ack_their_replacements() -> None:
    one = FollowerBench()
    one.append((0, 0), 0, (0, 1), term_start(0, 1), term=1)
    one.replica.hold = True
    one.append((0, 1), 1, (3, 1), payload=(ONE, ONE, ONE), term=1)
    one.append((0, 1), 1, (3, 2), term_start(0, 2), payload=(ONE, ONE, ONE), term=2)
    one.bench.network.clear()
    one.replica.flush(1)
    one.replica.flush(1)
    acked = [s.message.stored for s in one.bench.network if isinstance(s.message, Accepted)]
    assert all(stored <= at(0, 1) for stored in acked)
    one.replica.flush()
    assert one.stored() == (3, 2)


@pytest.mark.parametrize(
    ("previous", "previous_term", "hint", "hint_term"),
    [
        ((9, 9), 2, (3, 3), 2),
        ((3, 3), 1, (2, 1), 1),
        ((2, 2), 9, (2, 1), 1),
        ((2, 1), 9, (0, 0), 0),
        ((3, 2), 1, (2, 1), 1),
        ((1, 9), 1, (0, 0), 0),
    ],
)
def test_rejection_includes_a_retry_hint(
    previous: Place, previous_term: int, hint: Place, hint_term: int
) -> None:
    one = filled()
    one.append(previous, previous_term, previous, term=9)
    assert one.answer() == Refused(
        9, at(*previous), at(*hint), hint_term, 0, is_blank=False, may_vote=True
    )
    assert one.log == "[1]11[2][2]2"


def test_retry_hint_is_never_below_the_commit_position() -> None:
    one = filled()
    one.append((2, 1), 1, (2, 1), commit=(2, 1))
    one.append((3, 3), 1, (3, 3))
    answer = one.answer()
    assert isinstance(answer, Refused)
    assert (answer.hint, answer.hint_term) == (at(2, 1), 1)


def test_previous_is_compared_as_a_position_not_an_offset() -> None:
    one = filled()
    one.append((2, 3), 1, (2, 3), term=9)
    assert isinstance(one.answer(), Refused)
    one.append((2, 3), 2, (2, 3), term=9)
    assert isinstance(one.answer(), Accepted)


def test_committed_entry_is_never_truncated() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3), commit=(3, 3))
    with pytest.raises(BadMessage, match="contradicts"):
        one.append((2, 1), 1, (2, 2), term_start(2, 4), term=4)
    assert one.log == "[1]11[2][2]2"


def test_only_the_leader_of_the_current_term_can_truncate() -> None:
    one = filled()
    # The stale leader's entry conflicts with a local entry of term 2.
    one.append((2, 1), 1, (2, 2), term_start(2, 1), term=1)
    assert (one.log, one.replica.raft.term) == ("[1]11[2][2]2", 2)
    one.replica.hold = True
    one.append((2, 1), 1, (2, 2), term_start(2, 3), term=3)
    assert one.log == "[1]11[3]"
    assert one.bench.network == [], "nothing is sent before the term is durable"
    one.replica.flush()
    assert {sent.message.term for sent in one.bench.network} == {3}


def test_section_5_5_duplicate_append_is_acked_again_and_changes_nothing() -> None:
    one = filled()
    for _ in range(2):
        one.append((3, 3), 2, (4, 3), payload=(ONE,), term=2)
        assert (one.log, one.stored()) == ("[1]11[2][2]22", (4, 3))


def test_second_leader_in_a_term_is_a_protocol_violation() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3))
    with pytest.raises(BadMessage, match="second leader"):
        one.deliver(Heartbeat(3, at(0, 0)), sender="c")


def test_section_5_1_stale_leader_is_sent_the_current_term() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3), term=1)
    answer = one.answer()
    assert isinstance(answer, Refused)
    assert answer.term == 2
    one.deliver(Heartbeat(1, at(0, 0)))
    assert one.answer().term == 2


def test_heartbeat_response_reports_the_stored_position() -> None:
    one = filled()
    one.deliver(Heartbeat(2, at(2, 1)))
    assert one.answer() == HeartbeatAnswer(2, at(3, 3), 0)
    assert one.replica.raft.committed == at(2, 1)


def test_heartbeat_response_tracks_the_stored_position_and_round() -> None:
    one = filled()
    said = []

    def beat(number: int = 0) -> None:
        one.deliver(Heartbeat(2, at(3, 3), number))
        answer = one.answer()
        assert isinstance(answer, HeartbeatAnswer)
        said.append((tuple(answer.stored), answer.round))

    beat()
    beat()
    beat(1)
    one.replica.hold = True
    one.append((3, 3), 2, (4, 3), payload=(ONE,), term=2)
    beat(1)
    one.replica.flush()
    beat(1)
    assert said == [((3, 3), 0), ((3, 3), 0), ((3, 3), 1), ((3, 3), 1), ((4, 3), 1)]


def test_batch_committed_before_it_is_written_is_evicted_later() -> None:
    one = filled()
    tail = one.replica.raft.view._cache
    one.replica.hold = True
    one.append((3, 3), 2, (4, 3), payload=(ONE,), term=2, commit=(3, 3))
    one.deliver(Heartbeat(2, at(4, 3)))
    assert (one.replica.raft.committed, tail.size_bytes) == (at(4, 3), len(ONE))
    one.replica.flush()
    assert tail.size_bytes == 0


def test_heartbeat_commits_entries_of_an_append_that_it_overtook() -> None:
    one = filled()
    one.deliver(Heartbeat(2, at(4, 3)))
    assert one.replica.raft.committed == at(3, 3)
    one.append((3, 3), 2, (4, 3), payload=(ONE,), term=2, commit=(2, 1))
    one.deliver(Heartbeat(2, at(4, 3)))
    assert one.replica.raft.committed == at(4, 3)


def test_configuration_applies_on_append_and_rolls_back_on_truncation() -> None:
    one = filled()
    added = Configuration(("a", "b", "c"), ("d",))
    sent = ControlRow(3, 2, EntryKind.CONFIGURATION, added.encode())
    one.append((3, 3), 2, (3, 4), sent, term=2)
    assert one.replica.raft.configuration == added
    one.append((3, 3), 2, (3, 4), term_start(3, 3), term=3)
    assert one.replica.raft.configuration == Configuration(("a", "b", "c"))


START = StartState(
    base_offset=Offset(5),
    base_own=2,
    term_before=LeaderEpoch(2),
    configuration=("a", "c"),
    learners=("b",),
    log_start=Offset(6),
)


def test_blank_replica_requests_a_reset_and_becomes_a_learner() -> None:
    one = FollowerBench(blank=True)
    one.append((0, 0), 0, (0, 1), term_start(0, 3))
    answer = one.answer()
    assert isinstance(answer, Refused)
    assert answer.is_blank
    one.deliver(Reset(3), encode_start(START))
    assert one.stored() == (5, 2)
    assert one.replica.raft.configuration == Configuration(("a", "c"), ("b",))
    assert one.replica.raft.committed == at(5, 2)
    one.append((5, 2), 2, (6, 3), term_start(5, 3), payload=(ONE,))
    assert one.stored() == (6, 3)


def test_reset_is_acked_only_after_it_is_durable() -> None:
    one = FollowerBench(blank=True)
    one.append((0, 0), 0, (0, 0))
    one.replica.hold = True
    one.deliver(Reset(3), encode_start(START))
    assert one.bench.network == []
    one.append((5, 2), 2, (6, 3), term_start(5, 3), payload=(ONE,))
    assert one.bench.network == []
    one.replica.flush()
    assert one.stored() == (6, 3)


def test_reset_drops_a_log_that_ends_below_the_new_base() -> None:
    one = filled()
    one.deliver(Reset(3), encode_start(START))
    assert one.replica.log.base == one.replica.log.end == at(5, 2)
    assert one.replica.log.log_start == 6
    assert one.stored() == (5, 2)


@pytest.mark.parametrize(
    ("base", "own", "term_before", "is_kept"),
    [(3, 3, 2, True), (2, 1, 1, True), (2, 1, 2, False), (3, 2, 2, False), (4, 3, 2, False)],
)
def test_reset_to_a_matching_position_keeps_the_log(
    base: int, own: int, term_before: int, is_kept: bool
) -> None:
    one = filled()
    start = StartState(
        base_offset=Offset(base),
        base_own=own,
        term_before=LeaderEpoch(term_before),
        configuration=("a", "b", "c"),
        log_start=Offset(base),
    )
    one.deliver(Reset(3), encode_start(start))
    assert (one.log == "[1]11[2][2]2") is is_kept
    assert one.stored() == (base, own)


def test_late_reset_below_the_commit_position_keeps_the_log() -> None:
    one = filled()
    one.append((3, 3), 2, (3, 3), commit=(3, 3))
    start = StartState(base_offset=Offset(1), base_own=9, configuration=("a",), log_start=Offset(1))
    one.deliver(Reset(3), encode_start(start))
    assert one.log == "[1]11[2][2]2"
    assert isinstance(one.answer(), Accepted)


def test_entries_below_the_base_are_skipped() -> None:
    one = FollowerBench(blank=True)
    one.deliver(Reset(3), encode_start(START))
    one.append((4, 2), 2, (6, 3), term_start(5, 3), payload=(ONE, ONE))
    assert one.stored() == (6, 3)
    one.append((3, 1), 1, (4, 1), payload=(ONE,))
    assert one.stored() == (6, 3)
    with pytest.raises(BadMessage, match="straddles the base"):
        one.append((4, 2), 2, (6, 2), payload=(TWO,))


def test_previous_with_fewer_control_entries_than_the_base_does_not_match() -> None:
    one = FollowerBench(blank=True)
    one.deliver(Reset(3), encode_start(START))
    one.append((5, 2), 2, (7, 3), term_start(5, 3), payload=(ONE, ONE))
    one.append((6, 1), 2, (6, 1))
    answer = one.answer()
    assert isinstance(answer, Refused)
    assert (answer.hint, answer.hint_term) == (at(5, 2), 2)


def quarantined() -> FollowerBench:
    """Return follower `b` after it has lost its log in term 2."""
    one = filled()
    marks = DurableMarks.open(one.replica.root)
    quarantine_partition(one.replica.directory, marks, IDENTITY)
    one.replica.open()
    one.bench.work_disks()
    return one


def test_restriction_lasts_until_the_current_incarnation_reaches_the_commit() -> None:
    one = quarantined()
    raft = one.replica.raft
    assert (raft.state.life, raft.state.no_vote_up_to) == (1, 2)
    start = StartState(configuration=("a", "b", "c"))
    one.deliver(Reset(3), encode_start(start))
    one.append((0, 0), 0, (2, 1), term_start(0, 1), payload=(ONE, ONE), term=3, commit=(2, 1))
    one.deliver(LifeKnown(3, at(2, 1), 1))
    assert raft.state.no_vote_up_to == 2, "the term-start entry is not committed"
    one.append((2, 1), 1, (2, 2), term_start(2, 3), term=3, commit=(2, 2))
    assert raft.state.no_vote_up_to == 2, "no LifeKnown has arrived"
    one.deliver(LifeKnown(3, at(2, 2), 0))
    assert raft.state.no_vote_up_to == 2, "LifeKnown named an earlier incarnation"
    one.deliver(LifeKnown(3, at(3, 2), 1))
    assert raft.state.no_vote_up_to == 2, "the follower has not reached the commit position"
    one.append((2, 2), 3, (3, 2), payload=(ONE,))
    assert raft.state.no_vote_up_to == -1
    assert one.stored() == (3, 2)
    acks = [s.message for s in one.bench.network if isinstance(s.message, Accepted)]
    assert {(ack.life, ack.may_vote) for ack in acks} == {(1, False)}


def test_unflushed_entries_do_not_end_the_restriction() -> None:
    one = quarantined()
    one.deliver(Reset(3), encode_start(StartState(configuration=("a", "b", "c"))))
    one.replica.hold = True
    one.append((0, 0), 0, (2, 1), term_start(0, 3), payload=(ONE, ONE), term=3, commit=(2, 1))
    one.deliver(LifeKnown(3, at(2, 1), 1))
    assert one.replica.raft.committed == at(2, 1)
    assert one.replica.raft.state.no_vote_up_to == 2
    one.replica.flush()
    assert one.replica.raft.state.no_vote_up_to == -1


def test_first_catch_up_target_is_kept_when_the_commit_moves_on() -> None:
    one = quarantined()
    one.deliver(Reset(3), encode_start(StartState(configuration=("a", "b", "c"))))
    one.append((0, 0), 0, (0, 1), term_start(0, 3))
    one.replica.hold = True
    one.append((0, 1), 3, (1, 1), payload=(ONE,), commit=(1, 1))
    one.deliver(LifeKnown(3, at(1, 1), 1))
    one.append((1, 1), 3, (2, 1), payload=(ONE,), commit=(2, 1))
    one.deliver(LifeKnown(3, at(2, 1), 1))
    one.replica.flush(1)
    assert one.replica.log.durable == at(1, 1)
    assert one.replica.raft.state.no_vote_up_to == -1


def test_leader_failure_starts_staggered_elections() -> None:
    waits = {}
    for name in "bc":
        bench = Bench("abc")
        bench.elect("a")
        bench.settle()
        bench[name].peer("a", is_up=False)
        deadline_ms = bench[name].raft.next_deadline_ms()
        assert deadline_ms is not None
        waits[name] = deadline_ms - bench.now_ms
    assert waits == {"b": 0, "c": SETTINGS.rank_step_ms}


def test_voter_that_notices_the_failure_late_still_elects_the_first_candidate() -> None:
    bench = Bench("abc")
    bench.elect("a")
    bench.cut_off.add("a")
    bench["b"].peer("a", is_up=False)
    bench.pass_time(1)
    assert bench["b"].role == "pre-candidate"
    bench["c"].peer("a", is_up=False)
    bench.settle()
    assert bench["b"].role == "leader"


def test_failure_of_another_follower_starts_no_election() -> None:
    bench = Bench("abc")
    bench.elect("a")
    before = bench["b"].raft.next_deadline_ms()
    bench["b"].peer("c", is_up=False)
    assert bench["b"].raft.next_deadline_ms() == before


def test_leader_that_returns_before_the_election_is_kept() -> None:
    bench = Bench("abc")
    bench.elect("a")
    bench["c"].peer("a", is_up=False)
    bench["c"].receive(Sent("a", "c", Heartbeat(1, at(0, 0)), ()))
    bench.pass_time(SETTINGS.rank_step_ms)
    assert (bench["c"].role, bench["a"].role) == ("follower", "leader")


def test_thesis_3_10_timeout_now_starts_an_election_immediately() -> None:
    one = filled()
    one.deliver(TimeoutNow(2))
    assert one.replica.role == "candidate by transfer"


def test_restricted_follower_does_not_campaign_on_timeout_now() -> None:
    one = quarantined()
    one.deliver(TimeoutNow(2))
    assert one.replica.role == "follower"
