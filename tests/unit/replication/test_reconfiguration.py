"""Tests for choosing the next membership change."""

import itertools

import pytest

from ringlog.replication.configuration import Configuration
from ringlog.replication.reconfiguration import Step, StepAction, next_step


class Leader:
    """A fake leader `me`. Members in `down` are unreachable, and those in `full` are caught up."""

    def __init__(self, me="a", down=(), full=(), behind=()):
        self.me = me
        self.is_isolated = False
        self._down, self._full = down, full
        self._behind = behind

    def is_in_sync(self, member):
        return self.is_up(member) and member not in self._behind

    def is_up(self, member: str) -> bool:
        return member not in self._down

    def may_promote(self, learner: str) -> bool:
        return learner in self._full


def of(voters: str, learners: str = "") -> Configuration:
    return Configuration(tuple(voters), tuple(learners))


@pytest.mark.parametrize(
    ("now", "wanted", "leader", "step"),
    [
        (of("abc"), "abc", Leader(), None),
        (of("abc", "x"), "abc", Leader(), (StepAction.REMOVE, "x")),
        (of("abc"), "abd", Leader(), (StepAction.ADD, "d")),
        (of("abc"), "abd", Leader(down="d"), None),
        (of("abc", "d"), "abd", Leader(), None),
        (of("abc", "d"), "abd", Leader(full="d"), (StepAction.PROMOTE, "d")),
        (of("abc", "d"), "abd", Leader(down="c"), None),
        (of("abc", "d"), "abd", Leader(down="c", full="d"), (StepAction.REMOVE, "c")),
        (of("abc"), "a", Leader(down="c"), (StepAction.REMOVE, "c")),
        (of("abc"), "ab", Leader(down="b"), None),
        (of("abc"), "ab", Leader(behind="b"), None),
        (of("abc"), "ab", Leader(down="b", behind="c"), None),
        (of("abc"), "ab", Leader(behind="c"), (StepAction.REMOVE, "c")),
        (of("abc"), "a", Leader(behind="c"), (StepAction.REMOVE, "c")),
        (of("abcd"), "abd", Leader(behind="b"), (StepAction.REMOVE, "c")),
        (of("abcd"), "abd", Leader(behind="bd"), None),
        (of("abcd"), "abd", Leader(), (StepAction.REMOVE, "c")),
        (of("abcd"), "bcd", Leader(), (StepAction.TRANSFER_LEADERSHIP, "a")),
        (of("abcd"), "bcd", Leader("b"), (StepAction.REMOVE, "a")),
    ],
)
def test_first_matching_rule_decides(
    now: Configuration, wanted: str, leader: Leader, step: tuple[StepAction, str] | None
) -> None:
    assert next_step(now, wanted, leader) == (step and Step(*step))


def test_isolated_leader_of_two_removes_the_unreachable_voter() -> None:
    leader = Leader(down="b")
    assert next_step(of("ab", "c"), "ac", leader) is None, "the learner has not caught up"
    leader.is_isolated = True
    assert next_step(of("ab", "c"), "ac", leader) == Step(StepAction.REMOVE, "b")
    assert next_step(of("ab"), "ab", leader) is None, "a wanted member is kept"


@pytest.mark.parametrize("count", [1, 2, 3])
def test_reconfiguration_terminates_and_never_reduces_complete_copies(count: int) -> None:
    names = "abcde"
    for before, wanted in itertools.product(itertools.combinations(names, count), repeat=2):
        now, me = Configuration(before), before[0]
        for _ in range(20):
            step = next_step(now, wanted, Leader(me, full=names))
            if step is None:
                break
            if step.action is StepAction.TRANSFER_LEADERSHIP:
                me = next(voter for voter in now.voters if voter in wanted)
            else:
                now = step.apply(now)
                assert len(now.voters) >= count
        assert now.voters == tuple(sorted(wanted))
        assert now.learners == ()
