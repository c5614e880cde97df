"""Removes the files of deleted segments in the background. See `storage.log.deleted_segments`.

The partitions take turns, one piece at a time, so any amount of deletion occupies only one worker.
"""

from functools import partial

from ringlog.broker.runtime.interface import Runtime
from ringlog.replication.driver import Driver
from ringlog.storage.errors import DiskFull

RETRY_MS = 500
"""A copy-on-write file system can be too full to remove a file."""


class SegmentRemover:
    """The broker's queue of partitions that have files to remove. Reactor thread only."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._waiting: dict[Driver, None] = {}
        self._is_running = False

    def add(self, driver: Driver) -> None:
        """Remove all of a partition's deleted segments, unless it closes first."""
        self._waiting[driver] = None
        self._start_next()

    def _start_next(self) -> None:
        while self._waiting and not self._is_running:
            driver = next(iter(self._waiting))
            del self._waiting[driver]
            if (remove := driver.take_removal()) is not None:
                self._is_running = True
                self._runtime.run(remove, partial(self._on_removed, driver))

    def _on_removed(self, driver: Driver, _none: None, error: Exception | None) -> None:
        self._is_running = False
        if isinstance(error, DiskFull):
            due_ms = self._runtime.monotonic_ms() + RETRY_MS
            self._runtime.call_at(due_ms, partial(self.add, driver))
        else:
            self._waiting[driver] = None
        driver.on_removed(error)
        self._start_next()
