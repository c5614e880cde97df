"""A follower without room: what it takes, what it answers, what it lets go of (FO7)."""

import pytest

from ringlog.replication.messages import Append, Heartbeat, Refused
from ringlog.replication.state import TERMS_AHEAD
from ringlog.storage.errors import DamagedState
from tests.unit.replication.follower_bench import ONE, Following, Place, filled, opening
from tests.unit.replication.raft_bench import at


def without_room() -> Following:
    one = filled()
    one.one.raft._replica.has_room = lambda: False
    return one


def ask(one: Following, place: Place, term_before: int, *, commit: Place, log_start: int) -> None:
    one.hear(Append(3, at(*place), term_before, at(*place), at(*commit), log_start=log_start))


def test_it_takes_and_acks_what_stands_before_the_first_batch_that_is_not_held() -> None:
    one = without_room()
    one.append((1, 1), 1, (4, 2), opening(2, 3), payload=(ONE, ONE, ONE), commit=(4, 2))
    assert one.log == "[1]11[3]"
    assert one.stored() == (2, 2)
    assert one.one.raft.committed == at(2, 2)


def test_it_asks_for_what_was_left_out_only_once_there_is_room() -> None:
    one = without_room()
    one.append((9, 3), 2, (9, 3))
    assert isinstance(one.answer(), Refused), "the leader has yet to find the end of this log"
    one.append((3, 3), 2, (4, 3), payload=(ONE,))
    one.append((3, 3), 2, (3, 3))  # a late question
    one.append((9, 3), 2, (9, 3))
    assert not one.bench.wires
    one.one.raft._replica.has_room = lambda: True
    one.append((9, 3), 2, (9, 3))
    assert isinstance(one.answer(), Refused)


@pytest.mark.parametrize(("commit", "told", "log_start"), [((3, 3), 1, 1), ((2, 1), 9, 2)])
def test_it_lets_go_of_what_is_deleted_and_committed(
    commit: Place, told: int, log_start: int
) -> None:
    one = without_room()
    ask(one, (3, 3), 2, commit=commit, log_start=told)
    assert one.one.log.log_start == log_start


def test_it_lets_go_of_nothing_that_this_leader_has_not_verified() -> None:
    one = without_room()
    one.append((3, 3), 2, (3, 3), term=2, commit=(3, 3))
    ask(one, (9, 4), 3, commit=(9, 4), log_start=9)
    assert one.one.log.log_start == 0


def test_a_log_start_that_was_only_told_is_not_kept_behind_a_recovery() -> None:
    """The recovered leader may never have heard of it."""
    one = without_room()
    ask(one, (3, 3), 2, commit=(3, 3), log_start=2)
    one.hear(Heartbeat(TERMS_AHEAD, at(0, 0)))
    one.one.open()
    with pytest.raises(DamagedState, match="recovered by force"):
        one.append((3, 3), 2, (3, 3), term=TERMS_AHEAD)
