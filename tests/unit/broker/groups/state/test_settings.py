"""Group settings: limits, aliases, and members that request different values."""

from typing import Any

import msgspec
import pytest

from ringlog.broker.groups.state.settings import (
    Settings,
    altered,
    check_same_settings,
    requested_settings,
)
from ringlog.client.errors import GroupSettingsDiffer, InvalidGroup
from ringlog.client.protocol.groups import GroupSettings


def test_wire_form_sets_every_field() -> None:
    wire = Settings(max_attempts=7).wire()
    assert None not in [getattr(wire, name) for name in wire.__struct_fields__]
    only_stored = ("share_from_start", "has_chosen_order", "overridden_rate")
    assert {*wire.__struct_fields__, *only_stored} == set(Settings.__struct_fields__)
    assert wire.max_attempts == 7


@pytest.mark.parametrize(
    ("named", "order"),
    [
        ({}, "key"),
        ({"group_mode": "exclusive"}, "key"),
        ({"group_mode": "shared"}, "continue"),
        ({"retry_order": "continue"}, "continue"),
        ({"retry_order": "block"}, "block"),
    ],
)
def test_the_order_in_effect(named: dict[str, Any], order: str) -> None:
    settings = altered(Settings(), GroupSettings(**named))
    assert altered(settings, GroupSettings(max_attempts=2)).wire().retry_order == order


def test_a_group_that_an_earlier_release_stored_gets_key_order() -> None:
    stored = [
        "ordered",
        "sticky",
        4,
        500,
        30_000,
        "continue",
        30_000,
        300_000,
        10_000,
        "auto",
        False,
    ]
    assert msgspec.convert(stored, Settings).wire().retry_order == "key"


@pytest.mark.parametrize(
    ("named", "said"),
    [
        ({"group_mode": "queue"}, "valid values: ordered, exclusive, shared"),
        ({"assignor": "range"}, "valid values: sticky, roundrobin"),
        ({"retry_order": "never"}, "valid values: continue, key, block"),
        ({"max_attempts": 0}, "use a value from 1 to 1000"),
        ({"session_timeout_ms": 999}, "use a value from 1000 to 3600000"),
        ({"retry_backoff_ms": 2_000, "retry_backoff_max_ms": 1_999}, "less than retry_backoff_ms"),
        ({"retry_backoff_ms": 60_000}, "set retry_backoff_max_ms to 60000 or more"),
        ({"dead_letter_topic": "bad name!"}, "dead_letter_topic"),
        ({"dead_letter_topic": "__groups"}, "dead_letter_topic: the name '__groups' is reserved"),
    ],
)
def test_invalid_settings_are_rejected(named: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidGroup, match=said):
        altered(Settings(), GroupSettings(**named))
    with pytest.raises(InvalidGroup, match=said):
        check_same_settings("g", Settings(), GroupSettings(**named))


def test_alias_is_resolved() -> None:
    assert requested_settings(GroupSettings(group_mode="failover")) == {"group_mode": "ordered"}
    check_same_settings("g", Settings(), GroupSettings(group_mode="failover"))


def test_only_requested_settings_are_compared() -> None:
    check_same_settings("g", Settings(max_attempts=9), GroupSettings(assignor="sticky"))
    check_same_settings("g", Settings(max_attempts=9), None)
    with pytest.raises(GroupSettingsDiffer) as raised:
        check_same_settings("g", Settings(), GroupSettings(dead_letter_topic=""))
    assert "'auto'" in raised.value.cause
    assert "ringlog group alter g --config dead_letter_topic=off" in raised.value.hint


def test_empty_topic_name_disables_dead_letters() -> None:
    assert Settings().dead_letters
    assert not Settings(dead_letter_topic="").dead_letters
