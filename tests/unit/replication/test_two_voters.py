"""Tests for a leader of two voters that has lost contact with the other.

The leader stays in place and serves reads, but rejects writes.
"""

from collections.abc import Callable

import pytest

from ringlog.replication.configuration import ChangeRefused, Configuration, ConfigurationHistory
from tests.unit.replication.raft_bench import SETTINGS, Bench, Replica, change, led

LONG_MS = 5 * SETTINGS.election_max_ms


def alone(voters: str = "ab", blank: str = "") -> Bench:
    """Return a group in which leader `a` has been disconnected for a long time."""
    bench = led(voters, blank)
    bench.cut_off = set(voters + blank) - {"a"}
    bench.pass_time(LONG_MS)
    return bench


def ask(one: Replica, ticket: int) -> None:
    one.driver.perform(one.raft.confirm(ticket, one.bench.now_ms))


def test_isolated_leader_stays_leader_and_knows_the_commit() -> None:
    raft = alone()["a"].raft
    assert (raft.role.value, raft.term, raft.knows_commit) == ("leader", 1, True)
    assert not raft.leads, "an isolated leader must not accept batches"
    assert not raft.is_transferring


def test_isolated_leader_confirms_leadership_without_a_response() -> None:
    bench = alone()
    ask(bench["a"], 1)
    assert bench["a"].confirmed == [(1, True)]


def test_stall_does_not_require_a_quorum_recheck() -> None:
    bench = alone()
    bench.now_ms += LONG_MS
    bench["a"].driver.perform(bench["a"].raft.on_deadline(bench.now_ms))
    assert bench["a"].raft.knows_commit


def test_appends_resume_on_the_other_voters_first_response() -> None:
    bench = alone()
    bench.cut_off = set()
    bench["a"].time_out()
    bench.settle()
    assert bench["a"].raft.leads
    bench["a"].append()
    bench.settle()
    assert bench["a"].raft.committed == bench["a"].log.end == bench["b"].log.end
    bench.pass_time(LONG_MS)
    assert bench["a"].raft.leads


def test_restarted_follower_finds_the_same_leader() -> None:
    bench = alone()
    bench["b"].open()
    bench.cut_off = set()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    assert (bench["a"].raft.leads, bench["b"].raft.leader) == (True, "a")


def test_response_from_a_learner_does_not_end_isolation() -> None:
    bench = led("ab", "d")
    change(bench, "add", "d")
    bench.settle()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off = {"b"}
    bench.pass_time(LONG_MS)
    assert (bench["a"].role, bench["a"].raft.leads) == ("leader", False)


def test_adding_a_learner_does_not_affect_an_isolated_leader() -> None:
    bench = led("ab", "d")
    bench.cut_off = {"b"}
    change(bench, "add", "d")
    bench.pass_time(LONG_MS)
    assert bench["a"].role == "leader"


def test_other_voter_can_be_removed_while_a_learner_change_is_pending() -> None:
    bench = alone("ab", "de")
    change(bench, "add", "d")
    with pytest.raises(ChangeRefused, match="not committed"):
        change(bench, "add", "e")
    change(bench, "remove", "b")
    bench.settle()
    assert bench["a"].raft.committed == bench["a"].log.end


def test_two_overlapping_removals_cannot_leave_a_sole_voter() -> None:
    bench = led("abc")
    bench.cut_off = {"b", "c"}
    change(bench, "remove", "c")
    with pytest.raises(ChangeRefused, match="not committed"):
        change(bench, "remove", "b")


def test_leader_needs_a_majority_while_a_third_voter_is_possible() -> None:
    bench = led("ab", "d")
    change(bench, "add", "d")
    bench.settle()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off = {"b", "d"}
    change(bench, "promote", "d")
    bench.pass_time(LONG_MS)
    assert bench["a"].role != "leader"


def test_leader_needs_a_majority_until_its_term_start_entry_commits() -> None:
    bench = Bench("ab")
    bench["b"].hold_log = True
    bench.elect("a")
    bench.cut_off = {"b"}
    bench.pass_time(LONG_MS)
    assert bench["a"].role != "leader"


@pytest.mark.parametrize("voters", ["abc", "abcd"])
def test_leader_of_more_than_two_voters_needs_a_majority(voters: str) -> None:
    assert alone(voters)["a"].role != "leader"


@pytest.mark.parametrize(
    ("pending", "is_needed"),
    [
        (lambda c: c, True),
        (lambda c: c.with_learner("d"), True),
        (lambda c: c.with_learner("d").promoted("d"), False),
        (lambda c: c.without("b"), False),
    ],
)
def test_is_one_of_two_voters(
    pending: Callable[[Configuration], Configuration], *, is_needed: bool
) -> None:
    history = ConfigurationHistory(Configuration(("a", "b")))
    history.append(3, pending(history.current))
    assert history.is_one_of_two_voters("a") is is_needed
    assert not history.is_one_of_two_voters("x")
    three = ConfigurationHistory(Configuration(("a", "b", "c")))
    three.append(4, three.current.without("c"))
    assert not three.is_one_of_two_voters("a"), "the change is not committed yet"
    three.commit(5)
    assert three.is_one_of_two_voters("a")
