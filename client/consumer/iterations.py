"""Iterations over a member whose `ack_policy` is after, and the records that they were left at.

Owns which loops count as left. Must not know what becomes of their records. Guarded by the lock of
the consumer.

Invariants:
    LP1 A thread or task has one loop at a time: that is left when it begins another, or has ended.
        The iterator is not asked: it hears the same of `break` and of an exception, and only when
        nothing refers to it any more.
"""

import weakref
from collections.abc import Callable
from typing import Generic, TypeVar

from ringlog.client.record import Record

LEFT = "the loop was left at this record"

Runner = TypeVar("Runner")


class Loop(Generic[Runner]):
    """One iteration."""

    def __init__(self, runner: Runner, lives: Callable[[Runner], bool]) -> None:
        """`runner`: the thread or task that begins it, of which `lives` says whether it does."""
        self.runner = weakref.ref(runner)  # it may hold the consumer
        self._lives = lives
        self.at: Record | None = None
        """What it gave last."""

    def is_left_for(self, new: "Loop[Runner]") -> bool:
        """LP1."""
        runner = self.runner()
        return runner is None or runner is new.runner() or not self._lives(runner)


def follow(loops: list[Loop[Runner]], new: Loop[Runner]) -> list[Record]:
    """Put `new` among `loops` in the place of those that are left; returns where they were."""
    left = [one for one in loops if one.is_left_for(new)]
    loops[:] = [*(one for one in loops if one not in left), new]
    return [one.at for one in left if one.at is not None]
