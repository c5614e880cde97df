"""`raft-state`: durability of the term, vote, incarnation and voting restriction."""

import random

import pytest

from ringlog.storage.errors import DamagedState, FileMissing
from ringlog.storage.state.raft_state import (
    MAY_VOTE,
    RAFT_STATE_NAME,
    RaftState,
    load_raft_state,
    save_raft_state,
    state_after_discard,
)
from ringlog.storage.types import LeaderEpoch, Offset, Position
from ringlog.tools.simulator.disk.crash_images import CrashMode
from ringlog.tools.simulator.disk.files import SimulatedDisk

STATE = RaftState(term=LeaderEpoch(9), voted_for="3f0c", life=2, no_vote_up_to=LeaderEpoch(8))


@pytest.fixture
def disk() -> SimulatedDisk:
    disk = SimulatedDisk()
    disk.directory().create()
    return disk


def test_a_new_replica_may_vote_in_every_term() -> None:
    assert RaftState().no_vote_up_to == MAY_VOTE < RaftState().term


def test_saved_state_survives_a_power_cut(disk: SimulatedDisk) -> None:
    save_raft_state(disk.directory(), RaftState())
    save_raft_state(disk.directory(), STATE)
    after = disk.crash(random.Random(1), CrashMode.LOSE_ALL)
    assert load_raft_state(after.directory()) == STATE


def test_repeated_discards_keep_the_highest_or_unknown_end() -> None:
    end, later = Position(Offset(7), 1), Position(Offset(9), 1)
    once = state_after_discard(RaftState(term=LeaderEpoch(3)), later)
    assert (once.life, once.no_vote_up_to, once.given_up_end) == (1, 3, later)
    assert state_after_discard(once, end).given_up_end == later, (
        "the earlier log's acks still count"
    )
    unknown = state_after_discard(once)
    assert unknown.given_up_end is None
    assert state_after_discard(unknown, end).given_up_end is None, "an unknown end stays unknown"


def test_end_of_a_discarded_log_is_saved(disk: SimulatedDisk) -> None:
    state = state_after_discard(RaftState(term=STATE.term), Position(Offset(7), 1))
    save_raft_state(disk.directory(), state)
    assert load_raft_state(disk.directory()) == state


def test_missing_or_damaged_file_is_not_treated_as_a_new_replica(disk: SimulatedDisk) -> None:
    with pytest.raises(FileMissing):
        load_raft_state(disk.directory())
    save_raft_state(disk.directory(), STATE)
    data = disk.durable_bytes(RAFT_STATE_NAME)
    assert data is not None
    for place in range(len(data) // 2):
        disk.damage(RAFT_STATE_NAME, place, bytes([data[place] ^ 1]))
        assert load_raft_state(disk.directory()) == STATE
        disk.damage(RAFT_STATE_NAME, len(data) - 3, bytes([data[-3] ^ 1]))
        with pytest.raises(DamagedState):
            load_raft_state(disk.directory())
        disk.damage(RAFT_STATE_NAME, 0, data)
