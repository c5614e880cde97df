"""Validation of group settings, with and without a group."""

from typing import Any

import pytest

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.errors import InvalidArgument, InvalidGroup
from ringlog.client.group.config import GroupConfig, group_settings, reject_group_settings
from ringlog.client.protocol.groups import GroupSettings


@pytest.mark.parametrize("group_id", ["", 5, b"g", "g\udcff"])
def test_group_id_must_be_a_non_empty_string(group_id: object) -> None:
    with pytest.raises(InvalidArgument, match="group_id"):
        GroupConfig(group_id, GroupSettings())  # type: ignore[arg-type]  # wrong on purpose


def test_unknown_ack_policy_lists_the_valid_values() -> None:
    with pytest.raises(InvalidArgument, match="manual, after"):
        GroupConfig("g", GroupSettings(), "auto")  # type: ignore[arg-type]  # wrong on purpose
    assert GroupConfig("g", GroupSettings(), "after").ack_policy == "after"


def test_group_settings_require_a_group() -> None:
    reject_group_settings(GroupSettings(), {"ack_policy": "manual"})
    for settings, policy in ((GroupSettings(max_attempts=3), "manual"), (GroupSettings(), "after")):
        with pytest.raises(InvalidArgument, match="requires a consumer group"):
            reject_group_settings(settings, {"ack_policy": policy})


@pytest.mark.parametrize(
    "named", [{"max_attempt": 1}, {"max_attempts": "4"}, {"assignor": 4}, {"max_attempts": True}]
)
def test_unknown_or_mistyped_setting_is_rejected(named: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument):
        group_settings(named)
    assert group_settings({"retry_order": "key"}) == GroupSettings(retry_order="key")


@pytest.mark.parametrize("consumer", [Consumer, AsyncConsumer])
@pytest.mark.parametrize(
    "named",
    [{"max_attempts": "4"}, {"retry_order": 4}, {"dead_letter_topic": 4}, {"assignor": "\udcff"}],
)
def test_consumer_rejects_a_mistyped_setting_before_any_request(
    consumer: type[Consumer] | type[AsyncConsumer], named: dict[str, Any]
) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(named))):
        consumer(group_id="g", **named)


@pytest.mark.parametrize("word", ["None", "none", "OFF", "null"])
def test_words_like_off_are_rejected_as_dead_letter_topic(word: str) -> None:
    with pytest.raises(InvalidArgument, match="without quotes"):
        group_settings({"dead_letter_topic": word})


@pytest.mark.parametrize("value", [-1, 0, 1_001, 2**70])
def test_out_of_range_error_states_the_allowed_range(value: int) -> None:
    with pytest.raises(InvalidGroup, match="1 to 1000"):
        group_settings({"max_attempts": value})
