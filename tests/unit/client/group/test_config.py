"""What a member may set, and what means nothing without a group."""

from typing import Any

import pytest

from ringlog.client import AsyncConsumer, Consumer
from ringlog.client.errors import InvalidArgument, InvalidGroup
from ringlog.client.group.config import GroupConfig, group_settings, refuse_without_group
from ringlog.client.protocol.groups import GroupSettings


@pytest.mark.parametrize("group_id", ["", 5, b"g", "g\udcff"])
def test_a_group_has_a_name(group_id: object) -> None:
    with pytest.raises(InvalidArgument, match="group_id"):
        GroupConfig(group_id, GroupSettings())  # type: ignore[arg-type]  # wrong on purpose


def test_an_unknown_policy_names_those_there_are() -> None:
    with pytest.raises(InvalidArgument, match="manual, after"):
        GroupConfig("g", GroupSettings(), "auto")  # type: ignore[arg-type]  # wrong on purpose
    assert GroupConfig("g", GroupSettings(), "after").ack_policy == "after"


def test_settings_of_a_group_need_one() -> None:
    refuse_without_group(GroupSettings(), "manual")
    for settings, policy in ((GroupSettings(max_attempts=3), "manual"), (GroupSettings(), "after")):
        with pytest.raises(InvalidArgument, match="there is no group"):
            refuse_without_group(settings, policy)


@pytest.mark.parametrize(
    "named", [{"max_attempt": 1}, {"max_attempts": "4"}, {"assignor": 4}, {"max_attempts": True}]
)
def test_a_setting_of_another_name_or_kind_is_refused(named: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument):
        group_settings(named)
    assert group_settings({"retry_order": "key"}) == GroupSettings(retry_order="key")


@pytest.mark.parametrize("consumer", [Consumer, AsyncConsumer])
@pytest.mark.parametrize(
    "named",
    [{"max_attempts": "4"}, {"retry_order": 4}, {"dead_letter_topic": 4}, {"assignor": "\udcff"}],
)
def test_a_consumer_refuses_a_setting_of_another_kind_before_anything_is_asked(
    consumer: type[Consumer] | type[AsyncConsumer], named: dict[str, Any]
) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(named))):
        consumer(group_id="g", **named)


@pytest.mark.parametrize("word", ["None", "none", "OFF", "null"])
def test_a_word_for_off_names_no_topic_for_dead_letters(word: str) -> None:
    with pytest.raises(InvalidArgument, match="without quotes"):
        group_settings({"dead_letter_topic": word})


@pytest.mark.parametrize("value", [-1, 0, 1_001, 2**70])
def test_a_number_out_of_range_is_told_the_range_of_its_setting(value: int) -> None:
    with pytest.raises(InvalidGroup, match="1 to 1000"):
        group_settings({"max_attempts": value})
