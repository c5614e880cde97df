"""Defaults and validation of the consumer settings."""

import pytest

from ringlog.client.consumer.config import ConsumerConfig
from ringlog.client.errors import InvalidArgument
from ringlog.client.fetch.requests import FetchLimits
from ringlog.client.group.config import GroupConfig
from ringlog.client.protocol.groups import GroupSettings

MIB = 1024 * 1024


def test_the_defaults_become_the_limits_of_the_fetcher() -> None:
    config = ConsumerConfig()
    assert config.auto_offset_reset == "latest"
    assert config.limits == FetchLimits(1, 500, 50 * MIB, MIB, 64 * MIB, grows_with_distance=True)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("auto_offset_reset", ("Earliest", "", "smallest")),
        ("fetch_min_bytes", (-1, 2**31, True)),
        ("fetch_max_wait_ms", (-1, 300_001)),
        ("fetch_max_bytes", (0, 2**31)),
        ("max_partition_fetch_bytes", (0, 2**31)),
        ("buffer_memory", (0, 2**40 + 1, 1.5)),
    ],
)
def test_invalid_setting_is_rejected_by_name(name: str, values: tuple[object, ...]) -> None:
    for value in values:
        with pytest.raises(InvalidArgument, match=name):
            ConsumerConfig(**{name: value})  # type: ignore[arg-type]  # wrong on purpose


def test_boundary_values_are_allowed() -> None:
    ConsumerConfig(None, "none", 1, 10, 1, 1, 1)
    ConsumerConfig(None, "earliest", 2**31 - 1, 300_000, 2**31 - 1, 2**31 - 1, 2**40)


def test_unknown_auto_offset_reset_lists_the_valid_values() -> None:
    with pytest.raises(InvalidArgument) as caught:
        ConsumerConfig(auto_offset_reset="middle")  # type: ignore[arg-type]  # wrong on purpose
    assert caught.value.hint == "valid values: earliest, latest, none"


def test_dead_lettering_undeserializable_records_requires_a_group() -> None:
    with pytest.raises(InvalidArgument, match="requires a consumer group"):
        ConsumerConfig(deserialization_errors="dead-letter")
    ConsumerConfig(GroupConfig("g", GroupSettings()), deserialization_errors="dead-letter")
    with pytest.raises(InvalidArgument, match="deserialization_errors"):
        ConsumerConfig(deserialization_errors="ignore")  # type: ignore[arg-type]  # wrong on purpose
