"""Tests for pre-votes, votes and the candidate role."""

from unittest import mock

import pytest

from ringlog.replication.effects import SaveState, Send
from ringlog.replication.messages import Append, Heartbeat, Vote, VoteAnswer
from ringlog.storage.errors import DiskFull
from ringlog.storage.state.raft_state import RaftState, load_raft_state
from ringlog.storage.types import LeaderEpoch
from tests.unit.replication.raft_bench import IDENTITY, SETTINGS, Bench, Replica, Sent, at


def ask(
    bench: Bench,
    voter: str,
    *,
    term: int,
    last_term: int = 0,
    end: tuple[int, int] = (0, 0),
    trial: bool = False,
    transfer: bool = False,
    candidate: str = "c",
) -> VoteAnswer | None:
    """Send a vote request to one replica and return its response, or None if it sends none."""
    bench.network.clear()
    vote = Vote(term, last_term, at(*end), is_trial=trial, by_transfer=transfer)
    bench[voter].receive(Sent(candidate, voter, vote, ()))
    bench.work_disks()
    answers = bench.sent(VoteAnswer)
    if not answers:
        return None
    (sent,) = answers
    assert isinstance(sent.message, VoteAnswer)
    return sent.message


def granted(
    bench: Bench,
    voter: str,
    *,
    term: int,
    last_term: int = 0,
    end: tuple[int, int] = (0, 0),
    trial: bool = False,
    transfer: bool = False,
    candidate: str = "c",
) -> bool | None:
    """Send a vote request and return whether it was granted."""
    answer = ask(
        bench, voter, term=term, last_term=last_term, end=end, trial=trial, transfer=transfer,
        candidate=candidate,
    )  # fmt: skip
    return None if answer is None else answer.granted


def quiet(voters: str = "abc", blank: str = "") -> Bench:
    """Advance the clock so that no replica has heard from a leader recently."""
    return Bench(voters, blank)


def led() -> Bench:
    """Return a group in which `a` leads term 1 and all replicas have committed (2, 1)."""
    bench = quiet()
    bench.elect("a").append(2)
    bench.settle()
    bench.pass_time(SETTINGS.heartbeat_ms)
    return bench


def forget_leader(bench: Bench) -> None:
    bench.cut_off = {"a"}
    bench.now_ms += SETTINGS.election_max_ms


def test_section_5_2_majority_of_votes_elects_a_leader() -> None:
    bench = quiet()
    bench.elect("b")
    assert {name: one.role for name, one in bench.all.items()} == {
        "a": "follower",
        "b": "leader",
        "c": "follower",
    }
    assert {one.raft.leader for one in bench.all.values()} == {"b"}
    assert {one.raft.term for one in bench.all.values()} == {1}


def test_section_5_2_election_starts_after_a_random_timeout() -> None:
    bench = led()
    one, waits = bench["b"], set()
    for _ in range(40):
        one.receive(Sent("a", "b", Heartbeat(1, at(2, 1)), ()))
        heard_ms = bench.now_ms
        bench.network.clear()
        while one.role == "follower":
            assert bench.sent(Vote) == []
            one.time_out()
        waits.add(bench.now_ms - heard_ms)
        assert [sent.to for sent in bench.sent(Vote)] == ["a", "c"]
    assert len(waits) > 20
    assert SETTINGS.election_min_ms <= min(waits) <= max(waits) <= SETTINGS.election_max_ms


def test_section_5_2_one_vote_per_term() -> None:
    bench = quiet()
    assert granted(bench, "a", term=5, candidate="b")
    assert granted(bench, "a", term=5, candidate="b"), "the same candidate asked again"
    assert not granted(bench, "a", term=5, candidate="c")
    assert granted(bench, "a", term=6, candidate="c")


def test_vote_survives_a_restart() -> None:
    bench = quiet()
    assert granted(bench, "a", term=5, candidate="b")
    bench["a"].open()
    assert not granted(bench, "a", term=5, candidate="c")


def test_vote_is_sent_only_after_it_is_durable() -> None:
    bench = quiet()
    one = bench["a"]
    one.hold = True
    one.receive(Sent("b", "a", Vote(5, 0, at(0, 0), is_trial=False, by_transfer=False), ()))
    assert bench.network == []
    one.flush()
    (sent,) = bench.sent(VoteAnswer, "b")
    state = load_raft_state(one.directory, seed=IDENTITY.checksum_seed)
    assert (state.term, state.voted_for) == (5, "b")
    assert sent.message == VoteAnswer(5, is_trial=False, granted=True)


def test_candidate_counts_its_own_vote_only_after_it_is_durable() -> None:
    bench = quiet()
    one = bench["a"]
    one.hold = True
    bench.now_ms += SETTINGS.election_max_ms
    one.driver.perform(one.raft.on_deadline(bench.now_ms))
    bench.settle()
    assert one.role == "candidate"
    assert bench.network == [], "votes were requested before the term was saved"
    one.receive(Sent("b", "a", VoteAnswer(1, is_trial=False, granted=True), ()))
    assert one.role == "candidate"
    one.hold = False
    one.flush()
    bench.settle()
    assert one.role == "leader"


@pytest.mark.parametrize(
    ("last_term", "end", "is_granted"),
    [
        (1, (2, 1), True),
        (2, (0, 0), True),
        (0, (9, 9), False),
        (1, (1, 1), False),
        (1, (2, 0), False),
        (1, (2, 2), True),
        (1, (3, 0), True),
    ],
)
@pytest.mark.parametrize("trial", [True, False])
def test_section_5_4_1_candidate_with_outdated_log_gets_no_vote(
    last_term: int, end: tuple[int, int], is_granted: bool, trial: bool
) -> None:
    bench = led()
    forget_leader(bench)
    found = granted(bench, "b", term=9, last_term=last_term, end=end, trial=trial)
    assert found is is_granted


def test_voter_with_empty_log_compares_candidates_with_its_base() -> None:
    bench = quiet("abc", "d")
    leader = bench.elect("a")
    for _ in range(3):
        leader.append()
    bench.settle()
    bench.pass_time(1_000)
    leader.driver.perform(leader.raft.change(lambda c: c.with_learner("d"), bench.now_ms))
    bench.settle()
    bench.pass_time(1_000)
    learner = bench["d"]
    learner.log.truncate(learner.log.base)
    assert learner.log.base == at(0, 0)
    assert granted(bench, "d", term=9, last_term=0, end=(0, 0), transfer=True)


@pytest.mark.parametrize("trial", [True, False])
def test_no_vote_is_granted_while_there_is_a_live_leader(trial: bool) -> None:
    bench = led()
    terms = {name: one.raft.term for name, one in bench.all.items()}
    for voter in "ab":
        assert not granted(
            bench, voter, term=2 if trial else 9, last_term=1, end=(2, 1), trial=trial
        )
    assert {name: one.raft.term for name, one in bench.all.items()} == terms


def test_voter_that_is_stranded_in_a_higher_term_gets_an_election():
    """It lost the election of term 2, and cannot tell the leader of term 1."""
    bench = led()
    ask(bench, "b", term=3, last_term=1, end=(2, 1), trial=True)
    assert (bench["b"].raft.term, bench["b"].raft.leader) == (2, None)
    bench.pass_time(SETTINGS.quiet_heartbeat_ms)
    assert bench["a"].raft.term >= 2


def test_removed_replica_in_a_higher_term_gets_no_election():
    bench = led()
    for voter in "ab":
        raft = bench[voter].raft
        assert not ask(bench, voter, term=9, trial=True, candidate="removed").granted
        assert (raft.term, raft.leader) == (1, "a")


def test_thesis_4_2_3_transfer_gets_votes_despite_a_live_leader() -> None:
    bench = led()
    assert granted(bench, "b", term=2, last_term=1, end=(2, 1), transfer=True)


def test_thesis_9_6_pre_vote_changes_no_state() -> None:
    bench = quiet()
    before = bench["b"].raft.state
    deadline_ms = bench["b"].raft.next_deadline_ms()
    answer = ask(bench, "b", term=5, trial=True)
    assert answer == VoteAnswer(5, is_trial=True, granted=True)
    assert bench["b"].raft.state == before
    assert bench["b"].raft.next_deadline_ms() == deadline_ms
    assert granted(bench, "b", term=5, trial=True, candidate="a"), (
        "a pre-vote must not count as a vote"
    )


def test_thesis_9_6_disconnected_replica_does_not_raise_its_term() -> None:
    bench = led()
    bench.cut_off = {"c"}
    for _ in range(5):
        bench.pass_time(SETTINGS.election_max_ms)
        bench["c"].time_out()
    assert bench["c"].raft.term == 1
    assert bench["c"].role == "pre-candidate"
    bench.pass_time(SETTINGS.election_max_ms)
    bench.cut_off = set()
    bench["c"].time_out()
    bench.settle()
    assert bench["a"].role == "leader"
    assert bench["a"].raft.term == 1
    bench.pass_time(SETTINGS.heartbeat_ms)
    assert bench["c"].raft.leader == "a"


def test_stale_pre_vote_is_rejected_with_the_current_term() -> None:
    bench = led()
    answer = ask(bench, "b", term=1, trial=True)
    assert answer == VoteAnswer(1, is_trial=True, granted=False)
    bench["c"].receive(Sent("b", "c", VoteAnswer(7, is_trial=True, granted=False), ()))
    assert bench["c"].raft.term == 7


def test_vote_from_another_term_or_election_phase_is_ignored() -> None:
    bench = quiet()
    one = bench["a"]
    bench.now_ms += SETTINGS.election_max_ms
    bench.cut_off = {"b", "c"}
    one.driver.perform(one.raft.on_deadline(bench.now_ms))
    assert one.role == "pre-candidate"
    for answer in (
        VoteAnswer(1, is_trial=False, granted=True),
        VoteAnswer(0, is_trial=True, granted=True),
        VoteAnswer(1, is_trial=True, granted=False),
    ):
        if answer.term <= one.raft.term or answer.is_trial:
            one.receive(Sent("b", "a", answer, ()))
    assert one.role != "candidate"
    assert one.role != "leader"


def test_vote_request_from_a_non_member_is_answered() -> None:
    assert granted(quiet(), "a", term=3, candidate="x", trial=True)
    assert granted(quiet(), "a", term=3, candidate="x")


def test_learner_answers_vote_requests_but_never_campaigns() -> None:
    bench = quiet("abc", "d")
    learner = bench["d"]
    assert granted(bench, "d", term=3)
    for _ in range(3):
        learner.time_out()
        bench.settle()
    assert learner.role == "follower"


def test_rejected_candidate_picks_a_new_random_timeout() -> None:
    bench = quiet()
    bench.cut_off = {"b", "c"}
    waits = set()
    for _ in range(5):
        bench["a"].time_out()
        deadline_ms = bench["a"].raft.next_deadline_ms()
        assert deadline_ms is not None
        waits.add(deadline_ms - bench.now_ms)
    assert len(waits) > 1
    assert all(1_000 <= wait <= 2_000 for wait in waits)


def test_vote_request_is_resent_after_reconnection() -> None:
    bench = quiet()
    bench.cut_off = {"b", "c"}
    bench["a"].time_out()
    bench.settle()
    bench.cut_off = {"c"}
    bench["a"].peer("b", is_up=True)
    bench.settle()
    assert bench["a"].role == "leader"


def test_candidate_follows_the_winner_of_the_election() -> None:
    bench = quiet()
    bench.cut_off = {"b", "c"}
    one: Replica = bench["a"]
    one.time_out()
    bench.settle()
    message = Append(1, at(0, 0), 0, at(0, 0), at(0, 0))
    one.receive(Sent("b", "a", message, ()))
    assert (one.role, one.raft.leader) == ("follower", "b")


def test_sole_voter_becomes_leader_immediately() -> None:
    bench = Bench("a")
    assert bench["a"].raft.knows_commit


def test_preferred_leader_campaigns_immediately_but_deposes_no_leader() -> None:
    bench = quiet()
    one, other = bench["a"], bench["b"]
    begin(one)
    bench.settle()
    assert one.role == "leader"
    term = one.raft.term
    begin(other)
    bench.settle()
    assert (one.role, other.role) == ("leader", "follower")
    assert one.raft.term == term


def begin(replica: Replica, *, is_first: bool = True) -> None:
    replica.driver.perform(replica.raft.begin_elections(replica.bench.now_ms, is_first=is_first))


def test_first_election_needs_no_state_writes() -> None:
    bench = Bench(first="a")
    bench["b"].hold = bench["c"].hold = True
    begin(bench["a"])
    bench.settle()
    assert (bench["a"].role, bench["a"].raft.term) == ("leader", 1)
    assert granted(Bench(first="a"), "b", term=1, candidate="c") is False


def test_initial_votes_are_requested_once_and_never_after_a_restart() -> None:
    """Entries sent in term 1 may have been lost locally but kept by other replicas."""
    bench = Bench(first="a")
    one = bench["a"]
    one.open()
    begin(one)
    bench.settle()
    assert (one.role, one.raft.term) == ("leader", 2)


def test_another_replica_is_elected_if_the_preferred_leader_is_down() -> None:
    bench = Bench(first="a")
    bench.cut_off = {"a"}
    begin(bench["b"])
    bench.settle()
    assert (bench["b"].role, bench["b"].raft.term) == ("leader", 2)


def test_no_election_starts_while_replicas_are_being_created() -> None:
    bench = quiet()
    one = bench["a"]
    one.raft.suspend_elections()
    assert one.raft.next_deadline_ms() is None
    begin(one, is_first=False)
    due_ms = one.raft.next_deadline_ms()
    assert due_ms is not None
    assert due_ms >= bench.now_ms + SETTINGS.election_min_ms


def candidate_behind_its_disk(voters: str) -> tuple[Bench, Replica]:
    """Return a group in which `a` is a candidate whose own vote is not yet durable."""
    bench = Bench(voters)
    one = bench["a"]
    one.hold = True
    one.open()
    while one.role != "candidate":
        one.time_out()
        bench.settle()
    return bench, one


@pytest.mark.parametrize("voters", ["a", "abc"])
def test_candidate_does_not_raise_its_term_while_its_disk_is_busy(voters: str) -> None:
    bench, one = candidate_behind_its_disk(voters)
    term = one.raft.term
    for _ in range(3):
        one.time_out()
    assert (one.role, one.raft.term, len(one.held)) == ("candidate", term, 1)
    one.flush(1)
    bench.settle()
    assert (one.role, one.raft.term) == ("leader", term)


def test_slow_disk_extends_the_election_timeout() -> None:
    bench, one = candidate_behind_its_disk("abc")
    for _ in range(3):
        one.time_out()
    one.flush(1)
    deadline_ms = one.raft.next_deadline_ms()
    assert deadline_ms is not None
    assert deadline_ms - bench.now_ms >= 6 * SETTINGS.election_min_ms
    bench.settle()
    assert one.role == "leader"


def test_vote_that_hit_a_full_disk_is_not_sent_after_a_later_save() -> None:
    bench = Bench()
    one = bench["a"]
    vote = VoteAnswer(1, is_trial=False, granted=True)
    with mock.patch.object(one, "save_state") as save, mock.patch.object(one, "on_disk_full"):
        one.driver.perform([SaveState(RaftState(term=LeaderEpoch(1))), Send("b", vote)])
        _state, on_done = save.call_args.args
        on_done(DiskFull("no room"))
    one.hold = True
    one.driver.retry()
    one.driver.perform([Send("c", vote)])
    one.flush()
    assert [sent.to for sent in bench.network] == ["c"]
