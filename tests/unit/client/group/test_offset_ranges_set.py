"""`RangeSet` compared with a plain set of integers."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.client.admin.redrive_member import ranges_of
from ringlog.client.group.offset_ranges import RangeSet

SIZE = 14


def of(ranges: RangeSet) -> set[int]:
    return {at for start, end in ranges for at in range(start, end)}


def assert_shape(ranges: RangeSet) -> None:
    flat = ranges.flat()
    assert flat == sorted(set(flat))
    assert len(flat) == 2 * len(ranges)


@pytest.mark.parametrize("seed", range(20))
def test_add_and_subtract_match_a_set(seed: int) -> None:
    rng = random.Random(seed)
    ranges, twin = RangeSet(), set[int]()
    for _ in range(60):
        start = rng.randrange(SIZE)
        end = rng.randint(start + 1, SIZE)
        growth = ranges.growth(start, end)
        before = len(ranges)
        if rng.random() < 0.5:
            ranges.add(start, end)
            twin |= set(range(start, end))
            assert len(ranges) - before == growth
        else:
            ranges.subtract(start, end)
            twin -= set(range(start, end))
        assert of(ranges) == twin
        assert ranges.record_count == len(twin)
        assert_shape(ranges)


@pytest.mark.parametrize("seed", range(20))
def test_queries_match_a_set(seed: int) -> None:
    rng = random.Random(seed)
    twin = {at for at in range(SIZE) if rng.random() < 0.5}
    ranges = RangeSet()
    for at in rng.sample(sorted(twin), len(twin)):
        ranges.add(at, at + 1)
    starts = [at for at in sorted(twin) if at - 1 not in twin]
    for start in range(SIZE):
        assert (start in ranges) == (start in twin)
        assert ranges.first_gap(start) == next(at for at in range(start, 99) if at not in twin)
        assert ranges.next_start(start) == next((at for at in starts if at > start), None)
        for end in range(start + 1, SIZE):
            inside = set(range(start, end))
            assert ranges.covers(start, end) == (inside <= twin)
            gaps = list(ranges.gaps(start, end))
            assert {at for low, high in gaps for at in range(low, high)} == inside - twin
            assert all(low < high for low, high in gaps)


def test_adjacent_ranges_are_merged() -> None:
    ranges = RangeSet([5, 7])
    ranges.add(7, 9)
    ranges.add(3, 5)
    assert ranges.flat() == [3, 9]


def test_drop_below_removes_all_lower_offsets() -> None:
    ranges = RangeSet([1, 3, 5, 9])
    ranges.drop_below(0)
    assert ranges.flat() == [1, 3, 5, 9]
    ranges.drop_below(6)
    assert ranges.flat() == [6, 9]
    ranges.clear()
    assert not ranges
    ranges.drop_below(9)
    assert not ranges


def test_equal_sets_are_equal() -> None:
    grown = RangeSet([1, 2])
    grown.add(2, 4)
    assert grown == RangeSet([1, 4])
    assert grown != RangeSet([1, 5])
    assert repr(grown) == "RangeSet([1, 4])"


OFFSETS = st.integers(0, 30)


@given(st.sets(OFFSETS), st.sets(OFFSETS, min_size=1), OFFSETS, OFFSETS)
def test_sorted_adds_and_counts_agree_with_a_set(first, added, start, end):
    ranges = RangeSet(ranges_of(sorted(first)))
    assert ranges.count_gaps(start, end) == len({*range(start, end)} - first)
    ranges.add_sorted(ranges_of(sorted(added)))
    assert ranges.flat() == ranges_of(sorted(first | added))
