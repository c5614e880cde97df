"""The per-key queues of `retry_order="key"`."""

import pytest

from ringlog.client.group.key_order import Due, KeyLines
from ringlog.client.record import Record


def record(offset: int, key: bytes | None = b"a") -> Record:
    return Record("t", 0, offset, -1, key, b"", ())


def lines_with(*keys: bytes | None) -> KeyLines:
    """Create queues with records of these keys in flight, starting at offset 0."""
    lines = KeyLines()
    lines.note(record(offset, key) for offset, key in enumerate(keys))
    return lines


def waits(lines: KeyLines, *offsets: int) -> list[int]:
    """Offer new records with key `a`, and return those that have to wait."""
    rows = [record(offset) for offset in offsets]
    chosen = lines.in_turn(rows)
    return [one.offset for one in rows if one not in chosen]


def test_nothing_waits_until_a_record_of_the_key_fails() -> None:
    lines = lines_with(b"a", b"b", None)
    assert not lines
    assert waits(lines, 3) == []
    assert lines.fail(1, 3)
    assert waits(lines, 4) == []
    assert lines.fail(0, 1)
    assert not lines.fail(0, 1), "already queued"
    assert waits(lines, 5, 6) == [5, 6]
    assert lines.waiting == 2


def test_each_record_is_released_when_the_previous_one_finishes() -> None:
    lines = lines_with(b"a")
    lines.fail(0, 1)
    waits(lines, 1, 2)
    assert list(lines.sort(Due(0, 1, 2, 50))) == [Due(0, 1, 2, 50)]
    assert lines.through([0, 1]) == [Due(1, 2, 1, 0)]
    assert lines.through([1, 2]) == [Due(2, 3, 1, 0)]
    assert lines.through([2, 3]) == []
    assert not lines
    assert lines.waiting == 0


def test_only_the_oldest_retry_of_each_key_is_released() -> None:
    lines = lines_with(b"a", None, b"b", b"a", None, None, b"b")
    again = list(lines.sort(Due(0, 7, 2, 50)))
    assert [one[:2] for one in again] == [(0, 1), (1, 2), (2, 3), (4, 6)]
    assert {one[2:] for one in again} == {(2, 50)}
    assert lines.through([2, 3]) == [Due(6, 7, 2, 50)]
    assert lines.through([0, 1]) == [Due(3, 4, 2, 50)]


def test_older_record_that_fails_later_goes_first() -> None:
    lines = lines_with(b"a", b"a")
    lines.fail(1, 2)
    assert list(lines.sort(Due(1, 2, 2, 0))) == [Due(1, 2, 2, 0)]
    lines.fail(0, 1)
    assert not lines.is_first(1)
    assert lines.is_first(0)
    assert lines.through([0, 1]) == [Due(1, 2, 2, 0)]


def test_new_record_older_than_the_whole_queue_goes_first() -> None:
    """An earlier owner of the partition had not reached that record."""
    lines = KeyLines()
    lines.note([record(5)])
    list(lines.sort(Due(5, 6, 2, 0)))
    assert waits(lines, 3, 4) == [4]
    assert not lines.is_first(5)
    assert lines.through([3, 4]) == [Due(4, 5, 1, 0)]
    assert lines.through([4, 5]) == [Due(5, 6, 2, 0)]


@pytest.mark.parametrize("settled", [[1, 2], [1, 3]])
def test_record_finished_while_queued_is_skipped(settled: list[int]) -> None:
    lines = lines_with(b"a")
    lines.fail(0, 1)
    waits(lines, 1, 2, 3)
    assert lines.through(settled) == []
    assert [one.start for one in lines.through([0, 1])] == settled[1:]


def test_queues_shrink_to_the_offsets_that_are_kept() -> None:
    lines = lines_with(b"a", b"a")
    list(lines.sort(Due(0, 2, 3, 0)))
    waits(lines, 5, 6)
    assert lines.keep(range(1, 6)) == [Due(1, 2, 3, 0)]
    assert lines.waiting == 1
    assert lines.keep(range(0)) == []
    assert not lines
    assert waits(lines, 6) == []
