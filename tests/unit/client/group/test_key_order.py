"""Who waits for whom among records of one key."""

import pytest

from ringlog.client.group.key_order import Due, KeyLines
from ringlog.client.record import Record


def record(offset: int, key: bytes | None = b"a") -> Record:
    return Record("t", 0, offset, -1, key, b"", ())


def lines_with(*keys: bytes | None) -> KeyLines:
    """Records from 0 on with these keys are out."""
    lines = KeyLines()
    lines.note(record(offset, key) for offset, key in enumerate(keys))
    return lines


def waits(lines: KeyLines, *offsets: int) -> list[int]:
    """Of new records of the key a those that wait."""
    rows = [record(offset) for offset in offsets]
    chosen = lines.in_turn(rows)
    return [one.offset for one in rows if one not in chosen]


def test_nobody_waits_before_a_record_of_the_key_has_failed() -> None:
    lines = lines_with(b"a", b"b", None)
    assert not lines
    assert waits(lines, 3) == []
    assert lines.fail(1, 3)
    assert waits(lines, 4) == []
    assert lines.fail(0, 1)
    assert not lines.fail(0, 1), "said before"
    assert waits(lines, 5, 6) == [5, 6]
    assert lines.waiting == 2


def test_each_has_its_turn_when_the_one_before_is_through() -> None:
    lines = lines_with(b"a")
    lines.fail(0, 1)
    waits(lines, 1, 2)
    assert list(lines.sort(Due(0, 1, 2, 50))) == [Due(0, 1, 2, 50)]
    assert lines.through([0, 1]) == [Due(1, 2, 1, 0)]
    assert lines.through([1, 2]) == [Due(2, 3, 1, 0)]
    assert lines.through([2, 3]) == []
    assert not lines
    assert lines.waiting == 0


def test_of_many_that_come_again_the_oldest_of_each_key_has_its_turn() -> None:
    lines = lines_with(b"a", None, b"b", b"a", None, None, b"b")
    again = list(lines.sort(Due(0, 7, 2, 50)))
    assert [one[:2] for one in again] == [(0, 1), (1, 2), (2, 3), (4, 6)]
    assert {one[2:] for one in again} == {(2, 50)}
    assert lines.through([2, 3]) == [Due(6, 7, 2, 50)]
    assert lines.through([0, 1]) == [Due(3, 4, 2, 50)]


def test_an_older_one_that_fails_later_goes_first() -> None:
    lines = lines_with(b"a", b"a")
    lines.fail(1, 2)
    assert list(lines.sort(Due(1, 2, 2, 0))) == [Due(1, 2, 2, 0)]
    lines.fail(0, 1)
    assert not lines.is_first(1)
    assert lines.is_first(0)
    assert lines.through([0, 1]) == [Due(1, 2, 2, 0)]


def test_a_new_one_that_is_older_than_all_in_line_goes_first() -> None:
    """An earlier owner had not come to it."""
    lines = KeyLines()
    lines.note([record(5)])
    list(lines.sort(Due(5, 6, 2, 0)))
    assert waits(lines, 3, 4) == [4]
    assert not lines.is_first(5)
    assert lines.through([3, 4]) == [Due(4, 5, 1, 0)]
    assert lines.through([4, 5]) == [Due(5, 6, 2, 0)]


@pytest.mark.parametrize("settled", [[1, 2], [1, 3]])
def test_who_is_settled_in_line_is_passed(settled: list[int]) -> None:
    lines = lines_with(b"a")
    lines.fail(0, 1)
    waits(lines, 1, 2, 3)
    assert lines.through(settled) == []
    assert [one.start for one in lines.through([0, 1])] == settled[1:]


def test_lines_close_up_where_only_some_offsets_are_kept() -> None:
    lines = lines_with(b"a", b"a")
    list(lines.sort(Due(0, 2, 3, 0)))
    waits(lines, 5, 6)
    assert lines.keep(range(1, 6)) == [Due(1, 2, 3, 0)]
    assert lines.waiting == 1
    assert lines.keep(range(0)) == []
    assert not lines
    assert waits(lines, 6) == []
