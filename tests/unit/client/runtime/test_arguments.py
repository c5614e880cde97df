"""Argument validation, and the hints for common mistakes."""

import math

import pytest

from ringlog.client.errors import InvalidArgument, UnknownTopic
from ringlog.client.runtime import arguments
from ringlog.storage.types import TopicPartition


@pytest.mark.parametrize(("given", "seconds"), [(0, 0), (1.5, 1.5), (math.inf, 2**31 / 1000)])
def test_valid_timeout_is_accepted_and_infinity_is_clamped(given: float, seconds: float) -> None:
    assert arguments.check_timeout(given) == seconds
    assert arguments.optional_timeout(given) == seconds


def test_optional_timeout_accepts_none() -> None:
    assert arguments.optional_timeout(None) is None


@pytest.mark.parametrize("given", ["1", -1, -0.5, math.nan, True, None, b"1"])
def test_invalid_timeout_is_rejected(given: object) -> None:
    with pytest.raises(InvalidArgument, match=r"timeout is .*seconds"):
        arguments.check_timeout(given)


def test_topic_names_are_deduplicated() -> None:
    assert arguments.topic_names("orders") == ("orders",)
    assert arguments.topic_names(["b", "a", "b"]) == ("b", "a")
    assert arguments.topic_names(()) == ()


@pytest.mark.parametrize("given", [5, None, b"orders", [5], [""], "", [None]])
def test_non_string_topic_is_rejected(given: object) -> None:
    with pytest.raises(InvalidArgument, match="topic"):
        arguments.topic_names(given)


def test_address_passed_as_topic_gets_a_hint() -> None:
    with pytest.raises(UnknownTopic, match=r"bootstrap_servers='127\.0\.0\.1:5555'"):
        arguments.topic_names("127.0.0.1:5555")


def test_pairs_are_converted_to_partitions() -> None:
    expected = [TopicPartition("t", 0), TopicPartition("t", 1)]
    assert arguments.several_partitions(one for one in [("t", 0), TopicPartition("t", 1)]) == (
        expected
    )


@pytest.mark.parametrize(
    "given", ["orders", ("orders",), ("orders", "0"), (0, "orders"), ("t", True), ("t", 0, 1), None]
)
def test_invalid_partition_is_rejected(given: object) -> None:
    with pytest.raises(InvalidArgument, match=r"is not a partition.*TopicPartition"):
        arguments.one_partition(given)


@pytest.mark.parametrize("given", ["orders", 5, None])
def test_invalid_partition_list_is_rejected(given: object) -> None:
    with pytest.raises(InvalidArgument, match=r"pass .*TopicPartition"):
        arguments.several_partitions(given)


def test_topic_passed_as_partitions_suggests_subscribe() -> None:
    with pytest.raises(InvalidArgument, match=r'TopicPartition\("orders", 0\).*subscribe'):
        arguments.several_partitions("orders")


@pytest.mark.parametrize("name", ["\udcff", "a\ud800b", b"t", "", None, 7])
def test_unencodable_topic_name_is_rejected_with_the_naming_rule(name: object) -> None:
    with pytest.raises(InvalidArgument, match="1 to 249 characters"):
        arguments.topic_name(name)
