"""Scheduling of worker jobs for topics with thousands of partitions.

The worker pool is first in, first out, so submitting a job for every partition at once would delay
all other work. These helpers limit how many jobs are in the pool at a time.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from ringlog.broker.runtime.fair_queue import JOBS_PER_THREAD
from ringlog.broker.runtime.interface import Runtime

SLICE = 16
"""Number of partitions per worker job. Each partition needs a few flushes."""

_OnDone = Callable[[Any, Exception | None], None]


class TopicQueues:
    """Round-robin queues, one per topic, for jobs that may run in parallel. Reactor thread only.

    At most `JOBS_PER_THREAD` jobs per thread are in the pool. A topic's jobs start in order, and
    between two of them every other waiting topic gets to start one.
    """

    def __init__(self, shell: Runtime, *, threads: int) -> None:
        self._runtime = shell
        self._free = JOBS_PER_THREAD * threads
        self._queues: OrderedDict[str, deque[tuple[Callable[[], Any], _OnDone]]] = OrderedDict()

    def run[T](
        self, topic: str, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Like `Runtime.run`, but wait in the queue of `topic` first."""
        self._queues.setdefault(topic, deque()).append((fn, on_done))
        self._begin()

    def _begin(self) -> None:
        while self._free and self._queues:
            topic, jobs = self._queues.popitem(last=False)
            fn, on_done = jobs.popleft()
            if jobs:
                self._queues[topic] = jobs
            self._free -= 1
            self._runtime.run(fn, partial(self._on_job_done, on_done))

    def _on_job_done(self, on_done: _OnDone, result: object, error: Exception | None) -> None:
        self._free += 1
        self._begin()
        on_done(result, error)


class SerialQueue:
    """Runs jobs that need CPU rather than the disk, `SLICE` of them in one worker job at a time.

    Several threads would only compete for the GIL, which doubles the CPU time. For the same reason,
    a slice starts only after the callbacks of the previous one. Reactor thread only.
    """

    def __init__(self, shell: Runtime) -> None:
        self._runtime = shell
        self._jobs: deque[tuple[Callable[[], Any], _OnDone]] = deque()
        self._is_running = False

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Like `Runtime.run`, but wait for the earlier jobs first."""
        self._jobs.append((fn, on_done))
        if not self._is_running:
            self._begin()

    def _begin(self) -> None:
        jobs = [self._jobs.popleft() for _ in range(min(SLICE, len(self._jobs)))]
        outcomes: list[tuple[object, Exception | None]] = []

        def work() -> None:
            for fn, _ in jobs:
                outcomes.append((fn(), None))

        def done(_none: None, error: Exception | None) -> None:
            if error is not None:
                outcomes.append((None, error))
                self._jobs.extendleft(reversed(jobs[len(outcomes) :]))
            for (_, on_done), outcome in zip(jobs, outcomes, strict=False):
                on_done(*outcome)
            self._begin()

        self._is_running = bool(jobs)
        if jobs:
            self._runtime.run(work, done)


def run_in_slices[T](
    shell: Runtime,
    items: Sequence[T],
    fn: Callable[[T], None],
    on_done: Callable[[None, Exception | None], None],
    first: int = 0,
) -> None:
    """Call `fn` on a worker for each item from index `first` on, then call `on_done`.

    One job of `SLICE` items is in the pool at a time. The first error stops the iteration.
    """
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
