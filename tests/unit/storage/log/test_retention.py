"""The size at which the active segment rolls. test_partition_log.py covers deletion."""

import pytest

from ringlog.storage.log.config import LogConfig
from ringlog.storage.log.retention import SMALLEST_ROLL_BYTES, is_due, must_roll
from ringlog.storage.segments.segment import Segment
from ringlog.storage.types import Offset

SEGMENT_BYTES = 8 * SMALLEST_ROLL_BYTES


def active(size_bytes: int) -> Segment:
    return Segment(Offset(0), created_ms=0, index=None, size_bytes=size_bytes)


@pytest.mark.parametrize(
    ("keep_bytes", "limit_bytes"),
    [
        (-1, SEGMENT_BYTES),
        (0, SMALLEST_ROLL_BYTES),
        (SMALLEST_ROLL_BYTES + 5, SMALLEST_ROLL_BYTES + 5),
        (2 * SEGMENT_BYTES, SEGMENT_BYTES),
    ],
)
def test_append_rolls_at_the_lower_of_segment_and_retention_size(
    keep_bytes: int, limit_bytes: int
) -> None:
    config = LogConfig(segment_size_bytes=SEGMENT_BYTES, retention_size_bytes=keep_bytes)
    assert not must_roll(active(limit_bytes - 100), config, 100, 0)
    assert must_roll(active(limit_bytes - 100), config, 101, 0)


def test_periodic_check_rolls_a_segment_that_reaches_retention_size() -> None:
    config = LogConfig(retention_size_bytes=100)
    assert [is_due(active(size), config, 0) for size in (99, 100)] == [False, True]
    assert not is_due(active(100), LogConfig(retention_size_bytes=-1), 0)
