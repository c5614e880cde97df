"""The properties of replica slots."""

import pytest

from ringlog.broker.config.topic import parse_settings
from ringlog.broker.replicas.slots import HostedTopic, ReplicaSlot, identity_of
from ringlog.client.errors import Busy
from ringlog.registry.model import Assignment, Moving
from tests.unit.broker.core_bench import Bench

UUID = bytes(range(16))


def slot_of(assignment: Assignment) -> ReplicaSlot:
    return ReplicaSlot(identity_of("t", UUID, 3, 17), assignment=assignment, broker_id=1)


def test_new_slot_reports_that_it_is_being_opened() -> None:
    slot = slot_of(Assignment((1,), directories=("d",)))
    assert str(slot.identity.topic_partition) == "t-3"
    assert slot.identity.created_ms == 17
    assert slot.failure is slot.error
    assert slot.failure.code == "BUSY"


def test_directories_are_in_replica_order() -> None:
    slot = slot_of(Assignment((9, 1), directories=("d9", "d1")))
    assert slot.directories == ("d9", "d1")
    assert slot.replicas == (9, 1)


@pytest.mark.parametrize(
    ("replicas", "target", "is_joining", "is_replicated"),
    [
        ((1,), None, False, False),
        ((1, 2), None, False, True),
        ((1,), (2,), False, False),
        ((1,), (1, 2, 3), False, False),
        ((2,), (1,), True, False),
        ((2,), (1, 2, 3), True, True),
        ((2, 3), (1, 3), True, True),
    ],
)
def test_is_replicated_requires_other_replicas_before_and_after_a_move(
    replicas: tuple[int, ...], target: tuple[int, ...] | None, is_joining: bool, is_replicated: bool
) -> None:
    slot = slot_of(Assignment(replicas, moving=Moving(target, 1) if target else None))
    assert (slot.is_joining, slot.is_replicated) == (is_joining, is_replicated)


def test_open_slot_has_no_failure_until_its_partition_closes() -> None:
    bench = Bench()
    bench.create()
    slot = bench.core.partitions.topics["t"].slots[0]
    assert slot.failure is None
    assert slot.partition is not None
    error = Busy("closed")
    slot.partition.close(error)
    assert slot.failure is error


def test_new_hosted_topic_has_no_slots() -> None:
    hosted = HostedTopic("t", UUID, parse_settings({}, replication_factor=1))
    assert hosted.slots == {}
