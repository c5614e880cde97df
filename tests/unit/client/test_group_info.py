"""The result types for consumer groups and dead letters."""

import pytest

from ringlog.client.group_info import DeadLetter, GroupProgress
from ringlog.client.record import Record

ADDED = (
    ("ringlog.dlq.topic", b"orders"),
    ("ringlog.dlq.partition", b"3"),
    ("ringlog.dlq.offset", b"17"),
    ("ringlog.dlq.timestamp_ms", b"55"),
    ("ringlog.dlq.group", b"billing"),
    ("ringlog.dlq.member", b"m"),
    ("ringlog.dlq.attempts", b"4"),
    ("ringlog.dlq.reason", b"\xff no"),
    ("ringlog.dlq.parked_ms", b"99"),
)


def letter(*headers: tuple[str, bytes | None]) -> Record:
    return Record("orders.billing.dlq", 3, 1, 99, b"k", b"v", tuple(headers))


def test_dead_letter_is_parsed_from_the_headers_after_the_original_ones() -> None:
    own = (("h", b"x"), ("ringlog.dlq.topic", b"mine"))
    found = DeadLetter.of(letter(*own, *ADDED))
    assert found is not None
    assert (found.topic, found.partition, found.offset, found.attempts) == ("orders", 3, 17, 4)
    assert (found.group_id, found.timestamp_ms, found.parked_ms) == ("billing", 55, 99)
    assert found.reason.endswith(" no")
    assert found.headers == own


@pytest.mark.parametrize(
    "headers",
    [(), ADDED[:-1], ADDED[1:], (*ADDED[:2], ("ringlog.dlq.offset", b"x"), *ADDED[3:])],
)
def test_record_without_valid_broker_headers_is_not_a_dead_letter(
    headers: tuple[tuple[str, bytes], ...],
) -> None:
    assert DeadLetter.of(letter(*headers)) is None


def progress(committed: int, log_start: int, high_watermark: int) -> GroupProgress:
    return GroupProgress(
        "t", 0, "", committed, log_start, high_watermark, 0, 0, 0, 0, 0, "", "", ""
    )


@pytest.mark.parametrize(
    ("row", "lag"),
    [
        (progress(4, 0, 10), 6),
        (progress(-1, 3, 10), 7),
        (progress(2, 5, 10), 5),
        (progress(4, 0, -1), -1),
    ],
)
def test_partition_lag(row: GroupProgress, lag: int) -> None:
    assert row.lag == lag
