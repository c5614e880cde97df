"""Tests that value types are immutable, since threads, logs and responses share them uncopied."""

import dataclasses
import importlib
import pkgutil
from collections.abc import Iterator

import msgspec

from ringlog.client.protocol.struct import Message

CHANGED_IN_PLACE = {
    "AsyncDelivery", "CoreMetrics", "Delivery", "Drops", "FoundSegments", "JournalScan", "Member",
    "PartitionReport", "RecoveryReport", "RunningRecord", "Session", "TimedCall",
    "AsyncScheduledDelivery", "ScheduledDelivery", "Call", "Hold", "Streak", "FailingRecord",
    "Batch", "NativeProduce", "ProduceCall", "RunState", "Task", "WaitingAcquire", "Writer",
    "Entry", "ValueHandler",
    "ModelBytesType", "ModelType",  # like msgspec's own, which a recursive type completes later
}  # fmt: skip
"""Public structs that hold mutable state. Protocol messages are also exempt."""


def public_classes() -> Iterator[type]:
    for layer in ("storage", "replication", "broker", "client"):
        package = importlib.import_module(f"ringlog.{layer}")
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            for name, value in vars(importlib.import_module(found.name)).items():
                if isinstance(value, type) and value.__module__ == found.name and name[0] != "_":
                    yield value


def test_public_structs_are_frozen_unless_listed_as_mutable() -> None:
    structs = [one for one in public_classes() if issubclass(one, msgspec.Struct)]
    thawed = [one for one in structs if not one.__struct_config__.frozen]
    assert {one.__name__ for one in thawed if not issubclass(one, Message)} == CHANGED_IN_PLACE


def test_public_dataclasses_are_frozen_and_slotted() -> None:
    found = [one for one in public_classes() if dataclasses.is_dataclass(one)]
    assert found
    for one in found:
        assert vars(one)["__dataclass_params__"].frozen, one
        assert "__slots__" in vars(one), one
