"""Tests for validating a value against its field's declaration."""

import dataclasses

import pytest

from ringlog.broker.config.broker import ConfigError, check_field, setting


@dataclasses.dataclass
class Example:
    size: int = setting(3, "A size.", limits=(2, 4))


@pytest.mark.parametrize(("good", "bad"), [(2, 1), (4, 5), (3, "3")])
def test_limits_are_inclusive_and_the_error_names_the_setting(good: int, bad: object) -> None:
    (field,) = dataclasses.fields(Example)
    check_field(field, good)
    with pytest.raises(ConfigError, match="size"):
        check_field(field, bad)
