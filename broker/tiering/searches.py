"""The queue for searches by time in histories. They have threads of their own, and a timeout."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ringlog.archive.history_reader import PartitionHistory
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.coroutines import Pending
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.broker.tiering.access import HistoryAccess
from ringlog.broker.tiering.reads import slow_store

MAX_RUNNING = 4
MAX_QUEUED = 20_000
STALLED_MS = 4_000
"""If the store answers no search for this long, all fail. A retry finds the indexes cached."""


class _Search(NamedTuple):
    partition: Partition
    job: Callable[[PartitionHistory], Any]
    result: Pending[Any]


class HistorySearches:
    """Runs a few searches at a time. Reactor thread only."""

    def __init__(self, runtime: Runtime, access: HistoryAccess) -> None:
        self._runtime = runtime
        self._access = access
        self._queued: deque[_Search] = deque()
        self._running: list[_Search] = []
        self._timer: Timer | None = None
        self._has_progressed = False
        """Set by the searches' threads."""

    def run[T](self, partition: Partition, job: Callable[[PartitionHistory], T]) -> Pending[T]:
        """Queue a function of `archive.history_search`. Awaiting it can raise BrokerError."""
        if len(self._queued) >= MAX_QUEUED:
            raise slow_store(partition)
        search = _Search(partition, job, Pending())
        self._queued.append(search)
        self._advance()
        return search.result

    def _advance(self) -> None:
        while self._queued and len(self._running) < MAX_RUNNING:
            search = self._queued.popleft()
            self._running.append(search)
            self._access.run(
                search.partition, partial(self._search, search), partial(self._done, search)
            )
        if self._running and self._timer is None:
            self._has_progressed = False
            due_ms = self._runtime.monotonic_ms() + STALLED_MS
            self._timer = self._runtime.call_at(due_ms, self._give_up)

    def _search(self, search: _Search, history: PartitionHistory) -> object:
        def note_progress() -> None:
            self._has_progressed = True

        history.on_read = note_progress
        return search.job(history)

    def _done(self, search: _Search, found: object, error: Exception | None) -> None:
        self._running.remove(search)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._advance()
        search.result.complete(found, error)

    def _give_up(self) -> None:
        self._timer = None
        if self._has_progressed:
            self._advance()
            return
        searches = [*self._running, *self._queued]
        self._queued.clear()
        for search in searches:
            search.result.complete(None, slow_store(search.partition))
