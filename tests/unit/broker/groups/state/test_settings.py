"""Settings of a group: limits, aliases, and members that name others."""

from typing import Any

import pytest

from ringlog.broker.groups.state.settings import Settings, altered, refuse_other, wished
from ringlog.client.errors import GroupSettingsDiffer, InvalidGroup
from ringlog.client.protocol.groups import GroupSettings


def test_every_field_is_named_on_the_wire() -> None:
    wire = Settings(max_attempts=7).wire()
    assert None not in [getattr(wire, name) for name in wire.__struct_fields__]
    assert wire.__struct_fields__ == Settings.__struct_fields__
    assert wire.max_attempts == 7


@pytest.mark.parametrize(
    ("named", "said"),
    [
        ({"group_mode": "queue"}, "one of ordered, exclusive, shared"),
        ({"assignor": "range"}, "one of sticky, roundrobin"),
        ({"retry_order": "never"}, "one of continue, key, block"),
        ({"max_attempts": 0}, "it may be 1 to 1000"),
        ({"session_timeout_ms": 999}, "it may be 1000 to 3600000"),
        ({"retry_backoff_ms": 2_000, "retry_backoff_max_ms": 1_999}, "below retry_backoff_ms"),
        ({"retry_backoff_ms": 60_000}, "set retry_backoff_max_ms to 60000 or more"),
        ({"dead_letter_topic": "bad name!"}, "dead_letter_topic"),
        ({"dead_letter_topic": "__x"}, "dead_letter_topic: names that begin with '__'"),
    ],
)
def test_what_no_group_can_have_is_refused(named: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidGroup, match=said):
        altered(Settings(), GroupSettings(**named))
    with pytest.raises(InvalidGroup, match=said):
        refuse_other("g", Settings(), GroupSettings(**named))


def test_an_alias_is_what_it_stands_for() -> None:
    assert wished(GroupSettings(group_mode="failover")) == {"group_mode": "ordered"}
    refuse_other("g", Settings(), GroupSettings(group_mode="failover"))


def test_only_what_is_named_differs() -> None:
    refuse_other("g", Settings(max_attempts=9), GroupSettings(assignor="sticky"))
    refuse_other("g", Settings(max_attempts=9), None)
    with pytest.raises(GroupSettingsDiffer) as raised:
        refuse_other("g", Settings(), GroupSettings(dead_letter_topic=""))
    assert "'auto'" in raised.value.cause
    assert "ringlog group alter g --config dead_letter_topic=off" in raised.value.hint


def test_dead_letters_are_off_with_an_empty_name() -> None:
    assert Settings().dead_letters
    assert not Settings(dead_letter_topic="").dead_letters
