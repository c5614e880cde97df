"""Tests for majority calculations."""

from itertools import combinations

import pytest

from ringlog.replication.quorum import is_majority, majority, reached_by_majority
from ringlog.storage.types import LOG_BEGIN, Offset, Position


def at(offset: int, own: int = 0) -> Position:
    return Position(Offset(offset), own)


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_a_majority_is_more_than_half(voters: int, needed: int) -> None:
    assert majority(voters) == needed


def test_majorities_of_consecutive_configurations_overlap() -> None:
    for count in range(1, 6):
        small, large = range(count), range(count + 1)
        for first in combinations(small, majority(count)):
            for second in combinations(large, majority(count + 1)):
                assert set(first) & set(second)


def test_non_voters_are_not_counted() -> None:
    assert not is_majority({"a", "x", "y"}, ("a", "b", "c"))
    assert is_majority({"a", "c", "y"}, ("a", "b", "c"))
    assert not is_majority({"a"}, ())


@pytest.mark.parametrize(
    ("held", "committed"),
    [
        ([at(5)], at(5)),
        ([at(5), at(7)], at(5)),
        ([at(5), at(7), at(6)], at(6)),
        ([at(5), at(7), at(6), at(9)], at(6)),
        ([at(5, 3), at(5, 1), at(5, 2)], at(5, 2)),
        ([LOG_BEGIN, at(7), LOG_BEGIN], LOG_BEGIN),
    ],
)
def test_majority_position_is_the_median(held: list[Position], committed: Position) -> None:
    assert reached_by_majority(held) == committed
