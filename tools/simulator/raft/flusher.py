"""Simulates the group commit of `broker.runtime.flusher` as a series of events.

A round has the same steps as in the real flusher: write the jobs, flush their files, flush the
durable marks of the previous round, update the marks, and run the callbacks. The node can crash
between any two steps.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from ringlog.broker.runtime.interface import FlushJob
from ringlog.storage.errors import (
    DamagedLog,
    DamagedState,
    DiskFull,
    LogDirFailed,
    ReadFailed,
    StorageError,
)

if TYPE_CHECKING:
    from ringlog.tools.simulator.raft.node import Node
    from ringlog.tools.simulator.raft.replica import Replica

PER_JOB_ERRORS = (DiskFull, DamagedLog, DamagedState, ReadFailed)
"""Errors that fail only their own job and not the whole round."""


class Entry(NamedTuple):
    """A flush job with its replica and its completion callback."""

    replica: Replica
    job: FlushJob
    on_done: Callable[[Any, Exception | None], None]
    sync: bool


class SimulatedFlusher:
    """The flusher of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._waiting: list[Entry] = []
        self._is_busy = False
        self._marks_dirty = False

    def reset(self) -> None:
        """Drop all pending work when the process exits."""
        self._waiting.clear()
        self._is_busy = self._marks_dirty = False

    def submit(self, entry: Entry) -> None:
        """Add a job to the next round, and start a round if none is running."""
        self._waiting.append(entry)
        if not self._is_busy:
            self._begin()

    def flush_marks(self) -> None:
        """Flush the durable marks if they have changed since they were last flushed."""
        if self._marks_dirty:
            self._marks_dirty = False
            try:
                self._node.marks.flush()
            except LogDirFailed as error:
                self._node.fatal(error)

    def _begin(self) -> None:
        self._is_busy = True
        self._node.later(self._node.rng.randint(0, 3), "write", self._write)

    def _write(self) -> None:
        entries, self._waiting = self._waiting, []
        refused: dict[int, StorageError] = {}
        for index, entry in enumerate(entries):
            try:
                entry.job.write()
            except PER_JOB_ERRORS as error:
                refused[index] = error
            except LogDirFailed as error:
                self._node.fatal(error)
                return
        self._node.later(self._node.disk_ms(), "flush", lambda: self._sync(entries, refused))

    def _sync(self, entries: list[Entry], refused: dict[int, StorageError]) -> None:
        marked = [(p, e) for p, e in enumerate(entries) if e.sync and p not in refused]
        try:
            files = {id(file): file for _, e in marked for file in e.job.files_to_sync()}
            for file in files.values():
                file.sync()
            if marked:
                self.flush_marks()
            for index, entry in marked:
                try:
                    entry.job.mark()
                except DiskFull as error:
                    refused[index] = error
        except LogDirFailed as error:
            self._node.fatal(error)
            return
        self._marks_dirty |= bool(marked)
        for index, entry in enumerate(entries):
            self._complete(entry, refused.get(index))
        self._is_busy = False
        if self._waiting:
            self._begin()
        elif self._marks_dirty:
            self._node.later(self._node.disk_ms(), "marks", self.flush_marks)

    def _complete(self, entry: Entry, error: StorageError | None) -> None:
        self._node.later(
            0, "stored", lambda: entry.on_done(entry.job, error), replica=entry.replica
        )
