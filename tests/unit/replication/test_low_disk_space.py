"""Tests for a follower that is low on disk space."""

import pytest

from ringlog.replication.messages import Append, Heartbeat, Refused
from ringlog.replication.state import RECOVERY_TERM_JUMP
from ringlog.storage.errors import DamagedState
from tests.unit.replication.follower_bench import ONE, FollowerBench, Place, filled, term_start
from tests.unit.replication.raft_bench import at


def full_follower() -> FollowerBench:
    one = filled()
    one.replica.raft._replica.has_space = lambda: False
    return one


def ask(
    one: FollowerBench, place: Place, term_before: int, *, commit: Place, log_start: int
) -> None:
    one.deliver(Append(3, at(*place), term_before, at(*place), at(*commit), log_start=log_start))


def test_entries_before_the_first_new_batch_are_appended_and_acked() -> None:
    one = full_follower()
    one.append((1, 1), 1, (4, 2), term_start(2, 3), payload=(ONE, ONE, ONE), commit=(4, 2))
    assert one.log == "[1]11[3]"
    assert one.stored() == (2, 2)
    assert one.replica.raft.committed == at(2, 2)


def test_dropped_batches_are_requested_only_when_space_is_available() -> None:
    one = full_follower()
    one.append((9, 3), 2, (9, 3))
    assert isinstance(one.answer(), Refused), "the leader has yet to find the end of this log"
    one.append((3, 3), 2, (4, 3), payload=(ONE,))
    one.append((3, 3), 2, (3, 3))  # a late probe
    one.append((9, 3), 2, (9, 3))
    assert not one.bench.network
    one.replica.raft._replica.has_space = lambda: True
    one.append((9, 3), 2, (9, 3))
    assert isinstance(one.answer(), Refused)


@pytest.mark.parametrize(("commit", "leader_start", "log_start"), [((3, 3), 1, 1), ((2, 1), 9, 2)])
def test_log_start_follows_the_leader_up_to_the_commit_position(
    commit: Place, leader_start: int, log_start: int
) -> None:
    one = full_follower()
    ask(one, (3, 3), 2, commit=commit, log_start=leader_start)
    assert one.replica.log.log_start == log_start


def test_log_start_does_not_pass_the_verified_position() -> None:
    one = full_follower()
    one.append((3, 3), 2, (3, 3), term=2, commit=(3, 3))
    ask(one, (9, 4), 3, commit=(9, 4), log_start=9)
    assert one.replica.log.log_start == 0


def test_log_start_taken_from_a_probe_is_not_kept_after_an_unsafe_recovery() -> None:
    """The recovered leader may never have received that log start offset."""
    one = full_follower()
    ask(one, (3, 3), 2, commit=(3, 3), log_start=2)
    one.deliver(Heartbeat(RECOVERY_TERM_JUMP, at(0, 0)))
    one.replica.open()
    with pytest.raises(DamagedState, match="unsafe recovery"):
        one.append((3, 3), 2, (3, 3), term=RECOVERY_TERM_JUMP)
