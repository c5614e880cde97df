"""Who coordinates a group, and bodies that travel."""

import msgspec

from ringlog.client.protocol.groups import (
    GROUP_PARTITIONS,
    Failure,
    GroupSettings,
    coordinator_partition,
)


def test_a_groups_coordinator_is_the_same_for_everybody_and_for_ever() -> None:
    assert [coordinator_partition(name) for name in ("billing", "a", "ä")] == [10, 3, 3]
    assert {coordinator_partition(f"g{number}") for number in range(500)} == set(
        range(GROUP_PARTITIONS)
    )


def test_a_setting_that_is_not_named_travels_as_none() -> None:
    wire = msgspec.msgpack.encode(GroupSettings(max_attempts=3))
    assert msgspec.msgpack.decode(wire)[:4] == [None, None, 3, None]
    assert msgspec.msgpack.decode(wire, type=GroupSettings) == GroupSettings(max_attempts=3)


def test_a_failure_names_the_delivery_that_failed() -> None:
    assert Failure.__struct_fields__[-1] == "attempt"
