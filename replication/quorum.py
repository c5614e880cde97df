"""Majority calculations for elections and commits.

Only voters are counted. Any two majorities overlap if they come from the same configuration, or
from two configurations that differ by one voter.

See the Raft paper, sections 5.2 and 5.3, and the Raft thesis, section 4.1.
"""

from collections.abc import Collection, Iterable

from ringlog.storage.types import Position


def majority(voters: int) -> int:
    """Return the size of the smallest majority among `voters` voters."""
    return voters // 2 + 1


def is_majority(granted: Collection[str], voters: Collection[str]) -> bool:
    """Return True if `granted` includes a majority of `voters`."""
    return sum(voter in granted for voter in voters) >= majority(len(voters))


def reached_by_majority[Value: (int, Position)](values: Iterable[Value]) -> Value:
    """Return the highest value that a majority has reached, given one value per voter."""
    ordered = sorted(values, reverse=True)
    return ordered[majority(len(ordered)) - 1]
