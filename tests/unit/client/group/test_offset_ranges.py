"""The functions on flat offset ranges."""

from ringlog.client.group.offset_ranges import holds, merged, pairs, without_retries
from ringlog.client.protocol.groups import NACK, Failure, Retry


def test_ranges_are_merged_in_any_order() -> None:
    assert merged([5, 7, 0, 2, 2, 3, 6, 9]) == [0, 3, 5, 9]
    assert merged([]) == []
    assert list(pairs([1, 2, 5, 9])) == [(1, 2), (5, 9)]


def test_range_includes_its_start_and_excludes_its_end() -> None:
    assert [at for at in range(8) if holds([1, 3, 5, 6], at)] == [1, 2, 5]


def test_failed_ranges_without_a_retry_are_finished() -> None:
    assert without_retries(
        [Failure(0, 5, NACK, -1, "", 1)], [Retry(0, 1, 2, 0), Retry(2, 3, 2, 0)]
    ) == [
        1,
        2,
        3,
        5,
    ]
