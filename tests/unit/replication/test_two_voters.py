"""A leader of two voters that does not hear the other: it leads on, reads go on, writes do not.

Source: docs/decisions/0033-a-log-that-is-given-up.md.
"""

from collections.abc import Callable

import pytest

from ringlog.replication.configuration import ChangeRefused, Configuration, History
from tests.unit.replication.raft_bench import SETTINGS, Bench, Replica, change, led

LONG_MS = 5 * SETTINGS.election_max_ms


def alone(voters: str = "ab", blank: str = "") -> Bench:
    """`a` leads; for a long time it has heard nobody."""
    bench = led(voters, blank)
    bench.cut_off = set(voters + blank) - {"a"}
    bench.pass_time(LONG_MS)
    return bench


def ask(one: Replica, ticket: int) -> None:
    one.driver.perform(one.raft.confirm(ticket, one.bench.now_ms))


def test_it_leads_on_and_knows_what_is_committed() -> None:
    raft = alone()["a"].raft
    assert (raft.role.value, raft.term, raft.knows_commit) == ("leader", 1, True)
    assert not raft.leads, "it takes batches that nobody commits"
    assert not raft.is_handing_over


def test_it_is_sure_without_asking_because_nobody_else_can_be_elected() -> None:
    bench = alone()
    ask(bench["a"], 1)
    assert bench["a"].confirmed == [(1, True)]


def test_a_stall_of_its_own_proves_nothing_against_it() -> None:
    bench = alone()
    bench.now_ms += LONG_MS
    bench["a"].driver.perform(bench["a"].raft.on_deadline(bench.now_ms))
    assert bench["a"].raft.knows_commit


def test_it_takes_batches_again_with_the_first_word_of_the_other() -> None:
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


def test_the_other_that_starts_again_finds_the_leader_that_stayed() -> None:
    bench = alone()
    bench["b"].open()
    bench.cut_off = set()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    assert (bench["a"].raft.leads, bench["b"].raft.leader) == (True, "a")


def test_the_word_of_a_learner_is_not_enough() -> None:
    bench = led("ab", "d")
    change(bench, "add", "d")
    bench.settle()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off = {"b"}
    bench.pass_time(LONG_MS)
    assert (bench["a"].role, bench["a"].raft.leads) == ("leader", False)


def test_a_learner_that_is_added_meanwhile_changes_nothing() -> None:
    bench = led("ab", "d")
    bench.cut_off = {"b"}
    change(bench, "add", "d")
    bench.pass_time(LONG_MS)
    assert bench["a"].role == "leader"


def test_the_other_may_be_removed_behind_a_learner_that_it_never_heard_of() -> None:
    bench = alone("ab", "de")
    change(bench, "add", "d")
    with pytest.raises(ChangeRefused, match="not committed"):
        change(bench, "add", "e")
    change(bench, "remove", "b")
    bench.settle()
    assert bench["a"].raft.committed == bench["a"].log.end


def test_nobody_gets_alone_by_two_removals_at_once() -> None:
    bench = led("abc")
    bench.cut_off = {"b", "c"}
    change(bench, "remove", "c")
    with pytest.raises(ChangeRefused, match="not committed"):
        change(bench, "remove", "b")


def test_while_a_third_may_be_a_voter_it_needs_a_majority() -> None:
    bench = led("ab", "d")
    change(bench, "add", "d")
    bench.settle()
    bench.pass_time(2 * SETTINGS.heartbeat_ms)
    bench.cut_off = {"b", "d"}
    change(bench, "promote", "d")
    bench.pass_time(LONG_MS)
    assert bench["a"].role != "leader"


def test_before_its_opening_is_committed_it_needs_a_majority() -> None:
    bench = Bench("ab")
    bench["b"].hold_log = True
    bench.elect("a")
    bench.cut_off = {"b"}
    bench.pass_time(LONG_MS)
    assert bench["a"].role != "leader"


@pytest.mark.parametrize("voters", ["abc", "abcd"])
def test_of_more_than_two_it_needs_a_majority(voters: str) -> None:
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
def test_who_is_one_of_two(
    pending: Callable[[Configuration], Configuration], *, is_needed: bool
) -> None:
    history = History(Configuration(("a", "b")))
    history.append(3, pending(history.current))
    assert history.is_one_of_two("a") is is_needed
    assert not history.is_one_of_two("x")
    three = History(Configuration(("a", "b", "c")))
    three.append(4, three.current.without("c"))
    assert not three.is_one_of_two("a"), "the change is not committed yet"
    three.commit(5)
    assert three.is_one_of_two("a")
