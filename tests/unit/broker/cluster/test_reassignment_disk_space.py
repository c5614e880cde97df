"""Disk space checks for moves, and which moves may start."""

from collections.abc import Mapping

from ringlog.broker.cluster.reassignment_status import MoveChecker, Shortage
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStateTable, ReplicaStatus
from ringlog.broker.replicas.disk_space import NEW_PARTITION_BYTES
from ringlog.client.errors import ErrorCode, ErrorInfo
from ringlog.registry.model import RegistryState, TopicInfo, TopicState
from ringlog.registry.plan import Move, MoveState

TOPIC = b"t" * 16
SIZE_BYTES = 1 << 20
NEEDED_BYTES = SIZE_BYTES + NEW_PARTITION_BYTES
VIEW = RegistryState(topics={"t": TopicInfo("t", TOPIC, TopicState.ONLINE, {}, (), 0)})


class Space:
    def __init__(self, available: Mapping[int, int]) -> None:
        self._available = available

    def available_bytes(self, broker_id: int) -> int | None:
        return self._available.get(broker_id)

    def is_full(self, broker_id):
        return self._available.get(broker_id) == 0


def checker_of(available: Mapping[int, int], partitions: int = 9) -> MoveChecker:
    """Return a space checker for partitions of 1 MiB each, led by broker 1."""
    rows = ReplicaStateTable()
    for number in range(partitions):
        rows.put(1, ReplicaState(TOPIC, number, ReplicaStatus.LEADING, 5, size_bytes=SIZE_BYTES))
        rows.put(2, ReplicaState(TOPIC, number, ReplicaStatus.FOLLOWING))
    return MoveChecker(rows, Space(available), lambda _broker: True)


def move(number: int, after: tuple[int, ...]) -> Move:
    return Move("t", TOPIC, number, (1, 2), after, 0)


def moves(moving: list[Move], waiting: list[Move]) -> dict[MoveState, list[Move]]:
    return {MoveState.MOVING: moving, MoveState.WAITING: waiting}


def test_incoming_replicas_are_summed_and_existing_ones_are_not() -> None:
    plan = [move(0, (1, 3)), move(1, (3, 2)), move(2, (2, 1)), move(3, (1, 4))]
    assert checker_of({1: 0, 2: 0, 3: 2 * NEEDED_BYTES, 4: NEEDED_BYTES}).shortage(plan) is None
    found = checker_of({3: 2 * NEEDED_BYTES - 1, 4: NEEDED_BYTES}).shortage(plan)
    assert found == Shortage(3, 2 * NEEDED_BYTES, 2 * NEEDED_BYTES - 1)


def test_empty_partition_needs_space_and_a_broker_without_a_report_has_enough() -> None:
    plan = [move(77, (1, 3))]
    assert checker_of({3: 0}).shortage(plan) == Shortage(3, NEW_PARTITION_BYTES, 0)
    assert checker_of({}).shortage(plan) is None


def test_a_move_that_lacks_space_next_to_active_ones_is_passed_over() -> None:
    waiting = [move(1, (1, 3)), move(2, (1, 3)), move(3, (1, 4))]
    checker = checker_of({3: 2 * NEEDED_BYTES})
    assert checker.next_moves(moves([], waiting), VIEW, 2) == (waiting[:2], "")
    begun, why_not = checker.next_moves(moves([move(0, (1, 3))], waiting), VIEW, 5)
    assert begun == waiting[::2]
    assert why_not.startswith(str(Shortage(3, 3 * NEEDED_BYTES, 2 * NEEDED_BYTES)))


def test_concurrency_limit_is_not_a_shortage() -> None:
    checker = checker_of({3: 0})
    assert checker.next_moves(moves([move(0, (1, 3))], [move(1, (1, 3))]), VIEW, 1) == ([], "")


def test_a_partition_shrinks_to_a_full_disk_only_if_the_others_are_full_too():
    assert "broker 1, which has no disk space" in checker_of({1: 0}).obstacle(move(0, (1,)), VIEW)
    assert checker_of({1: 0}).obstacle(move(0, (2,)), VIEW) == ""
    assert checker_of({1: 0, 2: 0}).obstacle(move(0, (1,)), VIEW) == ""


def test_a_partition_does_not_shrink_to_a_damaged_replica():
    rows = ReplicaStateTable()
    damage = ErrorInfo(ErrorCode.PARTITION_DAMAGED, "a bad checksum", "")
    rows.put(1, ReplicaState(TOPIC, 0, ReplicaStatus.LEADING, 5, damage))
    rows.put(2, ReplicaState(TOPIC, 0, ReplicaStatus.FOLLOWING))
    checker = MoveChecker(rows, Space({}), lambda _broker: True)
    assert "a bad checksum" in checker.obstacle(move(0, (1,)), VIEW)
    assert checker.obstacle(move(0, (2,)), VIEW) == ""
