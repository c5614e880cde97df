"""Tests for deriving a move's progress from the registry's assignments."""

import msgspec
import pytest

from ringlog.registry.model import Assignment, Moving, RegistryState, TopicInfo, TopicState
from ringlog.registry.plan import Move, MoveState, state_of

UUID = bytes(16)
MOVE = Move("t", UUID, 0, (1, 2), (1, 3), 5)
AWAY = Assignment((1, 2), 6, moving=Moving((1, 3), 1))


@pytest.mark.parametrize(
    ("row", "state"),
    [
        (Assignment((1, 2), 5), MoveState.WAITING),
        (AWAY, MoveState.MOVING),
        (Assignment((1, 3), 7), MoveState.DONE),
        (Assignment((1, 4), 7), MoveState.DROPPED),
    ],
)
def test_move_state_follows_the_partitions_assignment(row: Assignment, state: MoveState) -> None:
    topic = TopicInfo("t", UUID, TopicState.ONLINE, {}, (row,), 1)
    assert state_of(MOVE, RegistryState(topics={"t": topic})) is state
    for change in ({"topic_uuid": bytes([1]) * 16}, {"state": TopicState.DELETING}):
        other = msgspec.structs.replace(topic, **change)
        assert state_of(MOVE, RegistryState(topics={"t": other})) is MoveState.DROPPED
    assert state_of(MOVE, RegistryState()) is MoveState.DROPPED
