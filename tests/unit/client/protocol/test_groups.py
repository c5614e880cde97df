"""Coordinator lookup and the encoding of group messages."""

import msgspec

from ringlog.client.protocol.groups import (
    GROUP_PARTITIONS,
    Failure,
    GroupSettings,
    coordinator_partition,
)


def test_coordinator_partition_is_stable() -> None:
    assert [coordinator_partition(name) for name in ("billing", "a", "ä")] == [10, 3, 3]
    assert {coordinator_partition(f"g{number}") for number in range(500)} == set(
        range(GROUP_PARTITIONS)
    )


def test_unspecified_setting_is_encoded_as_none() -> None:
    wire = msgspec.msgpack.encode(GroupSettings(max_attempts=3))
    assert msgspec.msgpack.decode(wire)[:4] == [None, None, 3, None]
    assert msgspec.msgpack.decode(wire, type=GroupSettings) == GroupSettings(max_attempts=3)


def test_failure_carries_its_attempt_number() -> None:
    assert Failure.__struct_fields__[5:] == ("attempt", "traceback")
