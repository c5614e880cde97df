"""Validation of log settings."""

import dataclasses
from collections.abc import Callable
from typing import cast

import pytest

from ringlog.storage.log.config import LogConfig


def test_default_config_is_valid_and_frozen() -> None:
    config = LogConfig()
    assert config.segment_size_bytes == 32 << 20
    with pytest.raises(dataclasses.FrozenInstanceError):
        setattr(config, "retention_ms", 1)  # noqa: B010 - mypy rejects a direct assignment


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("segment_size_bytes", 0),
        ("segment_size_bytes", 2**31),
        ("segment_age_ms", 0),
        ("retention_ms", -2),
        ("retention_size_bytes", -2),
        ("max_batch_bytes", 60),
        ("index_interval_bytes", 0),
        ("flush_interval_ms", 0),
        ("flush_policy", "sometimes"),
    ],
)
def test_out_of_range_setting_is_rejected_by_name(name: str, value: int | str) -> None:
    make = cast("Callable[..., LogConfig]", LogConfig)
    with pytest.raises(ValueError, match=name):
        make(**{name: value})


@pytest.mark.parametrize(
    ("age_ms", "retention_ms", "expected"),
    [(100, -1, 100), (100, 40, 40), (40, 100, 40), (9, 0, 1)],
)
def test_roll_age_is_capped_by_retention(age_ms: int, retention_ms: int, expected: int) -> None:
    assert LogConfig(segment_age_ms=age_ms, retention_ms=retention_ms).roll_age_ms == expected
