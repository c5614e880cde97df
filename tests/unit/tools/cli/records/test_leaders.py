"""Tests for waiting for leader elections, on a fake clock."""

import time
from typing import cast

import pytest

from ringlog.client import Admin
from ringlog.client.errors import LeaderNotAvailable, PartitionDamaged, RinglogError
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli.records.leaders import ELECTION_WAIT_S, end_offset_error, topic_with_leaders

SILENT = LeaderNotAvailable("its leader does not respond", hint="look at it")


def row(error: RinglogError | None) -> PartitionInfo:
    return PartitionInfo(3, 1, 1, (1,), 0, 0, 0, 0, error)


class Slow:
    """A fake `Admin` whose requests each take longer than the election timeout."""

    def __init__(self, errors: list[RinglogError | None]) -> None:
        self.errors = errors
        self.now_s = 0.0

    def describe_topic(self, name: str) -> TopicInfo:
        self.now_s += ELECTION_WAIT_S + 1
        return TopicInfo(name, b"", "online", 1, {}, (), (row(self.errors.pop(0)),))


@pytest.mark.parametrize(
    "errors", [[None], [SILENT, None], [SILENT, SILENT], [PartitionDamaged("for good")]]
)
def test_retriable_error_is_retried_even_after_a_slow_first_request(
    monkeypatch: pytest.MonkeyPatch, errors: list[RinglogError | None]
) -> None:
    admin = Slow(list(errors))
    monkeypatch.setattr(time, "monotonic", lambda: admin.now_s)
    monkeypatch.setattr(time, "sleep", lambda _seconds: None)
    assert topic_with_leaders(cast("Admin", admin), "t").partitions[0].error is errors[-1]
    assert admin.errors == []


def test_error_names_its_partition() -> None:
    assert end_offset_error("t", row(None)) is None
    error = end_offset_error("t", row(SILENT))
    assert isinstance(error, LeaderNotAvailable)
    assert (
        str(error) == "cannot get the end offset of t-3: its leader does not respond (look at it)"
    )
