"""How long a leader is waited for, by a clock that looks and pauses move."""

import time
from typing import cast

import pytest

from ringlog.client import Admin
from ringlog.client.errors import LeaderNotAvailable, PartitionDamaged, RinglogError
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.tools.cli.leaders import ELECTION_S, topic_with_leaders, why_no_end

SILENT = LeaderNotAvailable("its leader does not answer", hint="look at it")


def row(error: RinglogError | None) -> PartitionInfo:
    return PartitionInfo(3, 1, 1, (1,), 0, 0, 0, 0, error)


class Slow:
    """Each look takes longer than an election may."""

    def __init__(self, errors: list[RinglogError | None]) -> None:
        self.errors = errors
        self.now_s = 0.0

    def describe_topic(self, name: str) -> TopicInfo:
        self.now_s += ELECTION_S + 1
        return TopicInfo(name, b"", "online", 1, {}, (), (row(self.errors.pop(0)),))


@pytest.mark.parametrize(
    "errors", [[None], [SILENT, None], [SILENT, SILENT], [PartitionDamaged("for good")]]
)
def test_what_may_pass_is_looked_at_again_however_long_the_first_look_took(
    monkeypatch: pytest.MonkeyPatch, errors: list[RinglogError | None]
) -> None:
    admin = Slow(list(errors))
    monkeypatch.setattr(time, "monotonic", lambda: admin.now_s)
    monkeypatch.setattr(time, "sleep", lambda _seconds: None)
    assert topic_with_leaders(cast("Admin", admin), "t").partitions[0].error is errors[-1]
    assert admin.errors == []


def test_an_error_names_its_partition() -> None:
    assert why_no_end("t", row(None)) is None
    error = why_no_end("t", row(SILENT))
    assert isinstance(error, LeaderNotAvailable)
    assert str(error) == "the end of t-3 is not known: its leader does not answer (look at it)"
