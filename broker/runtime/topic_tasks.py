"""Work for thousands of partitions, done so that nobody waits behind all of it.

Owns how much of it the workers have at a time: their pool is first in, first out. Must not know
what a job does.

Invariants:
    BLK1 `TopicTurns` has `JOBS_PER_THREAD` jobs for each thread at the workers, at most.
    BLK2 Jobs of one topic begin in their order. Between two of them every other topic that waits
         gets a turn.
    BLK3 `run_in_slices` has one job at the workers, of `SLICE` items; the first error ends it.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from ringlog.broker.runtime.fair_queue import JOBS_PER_THREAD
from ringlog.broker.runtime.interface import Shell

T = TypeVar("T")

SLICE = 16
"""Partitions that go in one job. Each takes a few flushes."""

_OnDone = Callable[[Any, Exception | None], None]


class TopicTurns:
    """For jobs that may run side by side. One per broker, on the reactor thread."""

    def __init__(self, shell: Shell, *, threads: int) -> None:
        self._shell = shell
        self._free = JOBS_PER_THREAD * threads
        self._line: OrderedDict[str, deque[tuple[Callable[[], Any], _OnDone]]] = OrderedDict()

    def run(
        self, topic: str, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """As `Shell.run`, once it is the turn of `topic`."""
        self._line.setdefault(topic, deque()).append((fn, on_done))
        self._begin()

    def _begin(self) -> None:
        while self._free and self._line:
            topic, jobs = self._line.popitem(last=False)
            fn, on_done = jobs.popleft()
            if jobs:
                self._line[topic] = jobs
            self._free -= 1
            self._shell.run(fn, partial(self._ended, on_done))

    def _ended(self, on_done: _OnDone, result: object, error: Exception | None) -> None:
        self._free += 1
        self._begin()
        on_done(result, error)


def run_in_slices(
    shell: Shell,
    items: Sequence[T],
    fn: Callable[[T], None],
    on_done: Callable[[None, Exception | None], None],
    first: int = 0,
) -> None:
    """Call `fn` on a worker for one item after the other, from `first` on; then `on_done`."""
    end = first + SLICE

    def work() -> None:
        for item in items[first:end]:
            fn(item)

    def done(_none: None, error: Exception | None) -> None:
        if error is None and end < len(items):
            run_in_slices(shell, items, fn, on_done, end)
        else:
            on_done(None, error)

    shell.run(work, done)
