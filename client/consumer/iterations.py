"""Detect abandoned `for` loops over a consumer that has `ack_policy="after"`.

A thread or task has one loop at a time. The loop counts as abandoned when its thread or task starts
another loop or ends. The iterator itself cannot be relied on: it sees `break` and an exception
alike, and only when it is garbage-collected. Guarded by the consumer's lock.
"""

import weakref
from collections.abc import Callable
from typing import Generic, TypeVar

from ringlog.client.record import Record

LOOP_EXITED = "the loop exited without acknowledging this record"

Runner = TypeVar("Runner")


class Iteration(Generic[Runner]):
    """One `for` loop over a consumer."""

    def __init__(self, runner: Runner, lives: Callable[[Runner], bool]) -> None:
        """`runner` is the loop's thread or task. `lives(runner)` says whether it is running."""
        self.runner = weakref.ref(runner)  # weak, because the runner may reference the consumer
        self._is_alive = lives
        self.last_record: Record | None = None
        """The last record that the loop yielded."""

    def is_abandoned_for(self, new: "Iteration[Runner]") -> bool:
        """Return True if this loop's thread or task has ended or has started the loop `new`."""
        runner = self.runner()
        return runner is None or runner is new.runner() or not self._is_alive(runner)


def has_ended(runner: object) -> bool:
    """Return True for a finished task, or a thread or task that no longer exists."""
    return runner is None or (hasattr(runner, "done") and bool(runner.done()))


def replace_abandoned(loops: list[Iteration[Runner]], new: Iteration[Runner]) -> list[Record]:
    """Replace the abandoned `loops` with `new`, and return the records at which they stopped."""
    left = [one for one in loops if one.is_abandoned_for(new)]
    loops[:] = [*(one for one in loops if one not in left), new]
    return [one.last_record for one in left if one.last_record is not None]
