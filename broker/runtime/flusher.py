"""Group commit: one thread that writes, flushes and marks the jobs of many partitions at once.

Owns the round. Must not know what a job writes. While one round runs, the next collects, so
that the number of flushes follows the disk and not the number of requests.

One round:
    1. take every job that waits
    2. `write()` each, in the order given
    3. flush all files they left dirty, each once, side by side
    4. wait until the marks of the round before are flushed; `mark()` each job
    5. post the completions; flush the marks

Invariants:
    FL1 A job is reported as done only after its writes, the flush of its files and its mark.
    FL2 After one failure nothing is reported as done and nothing is written any more: the
        kernel may have dropped the bytes, and a second flush would report success. A job that
        met a full disk (it may come again) or damage in its own files has failed alone.
    FL3 The marks of a round are flushed before those of the next are written.
    FL4 Jobs of one partition keep their order; two of them are never in one round's writes
        at once, because one thread writes.

Source: Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020.
"""

import concurrent.futures
import logging
import queue
import threading
from collections.abc import Callable, Iterable
from typing import Generic, NamedTuple

from ringlog.broker.runtime.interface import FlushJob, J
from ringlog.broker.runtime.workers import Post
from ringlog.storage.errors import (
    DamagedLog,
    DamagedState,
    DiskFull,
    LogDirFailed,
    ReadFailed,
    StorageError,
)
from ringlog.storage.fs.interface import File
from ringlog.storage.types import TopicPartition

_ALONE = (DiskFull, DamagedLog, DamagedState, ReadFailed)
"""Errors that say nothing about the bytes of other jobs."""

_log = logging.getLogger(__name__)


class _Entry(NamedTuple, Generic[J]):
    partition: TopicPartition
    job: J
    on_done: Callable[[J, Exception | None], None]
    sync: bool

    def completion(self, error: Exception | None) -> Callable[[], None]:
        """The call that reports this job."""
        return lambda: self.on_done(self.job, error)


class Flusher:
    """The flush thread of one broker. `submit` and `close` from the reactor thread."""

    def __init__(
        self,
        post: Post,
        *,
        flush_marks: Callable[[], None],
        on_failure: Callable[[Exception], None],
        sync_threads: int,
    ) -> None:
        """`on_failure` hears of the first failure, before any job is reported with it."""
        self._post = post
        self._flush_marks = flush_marks
        self._on_failure = on_failure
        # None wakes the thread for its end.
        self._entries: queue.SimpleQueue[_Entry[FlushJob] | None] = queue.SimpleQueue()
        self._closing = False
        self.failure: Exception | None = None
        """The first failure; from then on nothing is written (FL2)."""
        self._marks_put = False
        self._marks: concurrent.futures.Future[None] | None = None
        self._pool = concurrent.futures.ThreadPoolExecutor(sync_threads, "ringlog-sync")
        self._thread = threading.Thread(target=self._loop, name="ringlog-flusher", daemon=True)
        self.rounds = 0
        self.jobs = 0

    def start(self) -> None:
        """Begin to work."""
        self._thread.start()

    def submit(
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """Put a job into the next round (`broker.runtime.interface.Shell.flush`)."""
        entry = _Entry(partition, job, on_done, sync)
        if self._closing:
            self._post(entry.completion(LogDirFailed("the flusher is closed")))
            return
        self._entries.put(entry)  # type: ignore[arg-type]  # job and callback fit: one J

    def close(self) -> None:
        """Finish the jobs that wait, flush the last marks, end the threads. Idempotent."""
        self._closing = True
        self._entries.put(None)
        if self._thread.is_alive():
            self._thread.join()
        self._pool.shutdown(wait=True)

    def run_round(self, *, wait: bool = False) -> bool:
        """One round over what waits now; with `wait` until something does or `close` is called.

        For the thread and tests. False: nothing waited.
        """
        entries = self._take(wait=wait)
        if not entries:
            return False
        self.rounds += 1
        self.jobs += len(entries)
        refused: dict[int, StorageError] = {}
        if self.failure is None:
            try:
                refused = self._write_and_sync(entries)
            # Any error here means that bytes may be lost; the type does not matter.
            except Exception as error:  # noqa: BLE001
                self._fail(error)
        for place, entry in enumerate(entries):
            self._post(entry.completion(self.failure or refused.get(place)))
        self._flush_marks_put()
        return True

    def _take(self, *, wait: bool) -> list[_Entry[FlushJob]]:
        """What waits, in order, up to the end if that was reached."""
        entries: list[_Entry[FlushJob]] = []
        try:
            entry = self._entries.get(block=wait)
            while entry is not None:
                entries.append(entry)
                entry = self._entries.get_nowait()
        except queue.Empty:
            return entries
        self._entries.put(None)  # the end stays in sight for the round after this one
        return entries

    def _flush_marks_put(self) -> None:
        """Flush the marks of this round, beside the next one if that waits already.

        Else here and now: waking another thread would take the interpreter from the reactor
        just when it answers. Measured: a lone send ends 50 us earlier.
        """
        if not self._marks_put or self.failure is not None:
            return
        self._marks_put = False
        if not self._entries.empty():
            self._marks = self._pool.submit(self._flush_marks)
            return
        try:
            self._flush_marks()
        except Exception as error:  # noqa: BLE001  (as in a round)
            self._fail(error)

    def finish_marks(self) -> None:
        """Wait until the marks put so far are flushed; a failure counts as any other."""
        marks, self._marks = self._marks, None
        if marks is not None:
            marks.result()

    def _loop(self) -> None:
        while self.run_round(wait=True):
            pass
        try:
            self.finish_marks()
        except Exception as error:  # noqa: BLE001  (as in a round)
            self._fail(error)

    def _write_and_sync(self, entries: list[_Entry[FlushJob]]) -> dict[int, StorageError]:
        """Steps 2 to 4; gives the jobs that failed alone, by place in `entries`."""
        refused: dict[int, StorageError] = {}
        for place, entry in enumerate(entries):
            try:
                entry.job.write()
            except _ALONE as error:
                refused[place] = error
        marked = [
            (place, entry.job)
            for place, entry in enumerate(entries)
            if entry.sync and place not in refused
        ]
        if not marked:
            return refused
        self._sync_all(file for _, job in marked for file in job.files_to_sync())
        self.finish_marks()
        for place, job in marked:
            try:
                job.mark()
            except DiskFull as error:
                refused[place] = error
        self._marks_put = True
        return refused

    def _sync_all(self, files: Iterable[File]) -> None:
        distinct = list({id(file): file for file in files}.values())
        if not distinct:
            return
        # This thread takes its share: a lone file costs no hand-over.
        others = [self._pool.submit(file.sync) for file in distinct[1:]]
        try:
            distinct[0].sync()
        finally:
            concurrent.futures.wait(others)
        for other in others:
            other.result()

    def _fail(self, error: Exception) -> None:
        if self.failure is not None:
            return
        _log.error("a write or flush failed; the broker stops: %s", error)
        self.failure = error
        self._on_failure(error)
