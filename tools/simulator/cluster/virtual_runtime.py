"""The broker's `Runtime` interface, implemented on simulated time.

Timers, posted callbacks, worker jobs and flushes run as later events of the broker process, in the
order that `broker.runtime.interface` specifies. Disk latencies are drawn from the seed.

A flush round follows `broker.runtime.flusher`. It takes all waiting jobs, writes them, flushes
their files, updates their durable marks, runs their callbacks and flushes the marks, at most once
in `DiskSpeed.marks_us`. Jobs that arrive during a round wait for the next one. After a failed
flush, nothing more is written or reported as successful.
"""

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ringlog.broker.runtime.interface import FlushJob
from ringlog.broker.runtime.timers import HeapTimer, TimerHeap
from ringlog.storage.errors import DamagedLog, DamagedState, DiskFull, ReadFailed, StorageError
from ringlog.storage.fs.interface import SyncedFile
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import TopicPartition
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action

_PER_JOB_ERRORS = (DiskFull, DamagedLog, DamagedState, ReadFailed)
"""Errors that fail only their own job and not the whole round, as in the real flusher."""

WRITE_US = 60
LONGEST_SYNC_US = 2_000_000


class DiskSpeed:
    """The latency model of one broker's disk. Faults may change `slowness` at any time."""

    __slots__ = (
        "_hung_since_us",
        "_random",
        "_waiting",
        "extra_us",
        "marks_us",
        "slowness",
        "sync_us",
    )

    def __init__(self, rng: random.Random, sync_us: int, marks_us: int) -> None:
        self._random = rng
        self.sync_us = sync_us
        self.marks_us = marks_us
        self.slowness = 1
        self.extra_us = 0
        """Added to every flush and worker job."""
        self._hung_since_us: int | None = None
        self._waiting: list[Callable[[], None]] = []

    @property
    def is_hung(self) -> bool:
        """Whether `hang` is in effect."""
        return self._hung_since_us is not None

    def hang(self, now_us: int) -> None:
        """Begin no flush or worker job until `repair`. Real workers soon all wait for the disk."""
        self._hung_since_us = now_us

    def repair(self) -> None:
        """End a hang and `extra_us`."""
        self.extra_us = 0
        self._hung_since_us = None
        while self._waiting:
            self._waiting.pop(0)()

    def when_answering(self, action: Callable[[], None]) -> None:
        """Call `action` now, or when the hang ends."""
        if self._hung_since_us is None:
            action()
        else:
            self._waiting.append(action)

    def wait_ms(self, now_us: int) -> int:
        """Return what the broker's disk probe would measure."""
        if self._hung_since_us is not None:
            return (now_us - self._hung_since_us) // 1000
        return (self.extra_us + self.sync_us * self.slowness) // 1000

    def flush_us(self) -> int:
        """Draw the duration of a flush."""
        mean_us = self.sync_us * self.slowness
        return self.extra_us + min(
            LONGEST_SYNC_US, 20 + int(self._random.expovariate(1.0) * mean_us)
        )

    def write_us(self) -> int:
        """Draw the duration of a write."""
        return 5 + int(self._random.random() * 2 * WRITE_US * self.slowness)


def run_worker_job(call: tuple[Callable[[], Any], Callable[[Any, Exception | None], None]]) -> None:
    """Run the function of an `(fn, on_done)` pair and pass its result or error to `on_done`."""
    fn, on_done = call
    try:
        result = fn()
    except Exception as error:  # noqa: BLE001  real workers also pass on every exception
        on_done(None, error)
    else:
        on_done(result, None)


class _Job(NamedTuple):
    job: FlushJob
    on_done: Callable[[Any, Exception | None], None]
    sync: bool


class VirtualRuntime:
    """The runtime of one broker process, from its start to its exit.

    Attributes:
        failure: The fatal error that stopped the broker, or None.
    """

    def __init__(
        self, process: Process, speed: DiskSpeed, on_fatal: Callable[[Exception], None]
    ) -> None:
        self._process = process
        self._speed = speed
        self._on_fatal = on_fatal
        self._marks: DurableMarks | None = None
        self._timers = TimerHeap()
        self._posts: deque[Callable[[], None]] = deque()
        self._wake_us = -1
        self._waiting: list[_Job] = []
        self._is_flushing = False
        self._flush_failure: Exception | None = None
        self._marks_dirty = False
        self._marks_due_us = 0
        self.failure: Exception | None = None
        self.now_ms = process.clock.wall_ms
        self.monotonic_ms = process.clock.monotonic_ms

    def attach(self, marks: DurableMarks) -> None:
        """Set the durable marks that each flush round flushes."""
        self._marks = marks

    # -- the reactor -------------------------------------------------------------------------

    def backlog_age_ms(self) -> int:
        """Return 0, because simulated requests take no time and the reactor never lags."""
        return 0

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> HeapTimer:
        """Schedule a callback for a time on the broker's monotonic clock."""
        return self._timers.call_at(monotonic_ms, callback)

    def post(self, callback: Callable[[], None]) -> None:
        """Queue a callback for the next event-loop iteration."""
        self._posts.append(callback)

    def fatal(self, error: Exception) -> None:
        """Stop the broker because of an error. Only the first error is reported."""
        if self.failure is None:
            self.failure = error
            self._on_fatal(error)

    def arm(self) -> None:
        """Schedule the next event-loop iteration. Call this after every event."""
        process = self._process
        if self._posts:
            due_us = process.events.now_us
        else:
            due_ms = self._timers.next_deadline_ms()
            if due_ms is None:
                return
            due_us = process.clock.due_us(due_ms)
        if self._wake_us < 0 or due_us < self._wake_us:
            self._wake_us = due_us
            process.later_at(due_us, Kind.TIMER, self.run_iteration, due_us)

    def is_due(self, wake_us: object) -> bool:
        """Return True if the wake-up for `wake_us` has not been superseded."""
        return wake_us == self._wake_us

    def run_iteration(self, _wake_us: int) -> None:
        """Run one event-loop iteration: the posted callbacks, then the timers that are due."""
        self._wake_us = -1
        for _ in range(len(self._posts)):
            self._posts.popleft()()
        self._timers.run_due(self.monotonic_ms())

    # -- workers -----------------------------------------------------------------------------

    def write_synced(
        self,
        file: SyncedFile,
        data: bytes,
        position: int,
        on_done: Callable[[Exception | None], None],
    ) -> None:
        """Write durably after a disk delay, then call `on_done` in the next iteration."""

        def written(_none: None, error: Exception | None) -> None:
            self._posts.append(partial(on_done, error))

        call = (partial(file.write, data, position), written)
        self._after_disk(self._speed.flush_us(), run_worker_job, call)

    def run[T](
        self, fn: Callable[[], T], on_done: Callable[[T | None, Exception | None], None]
    ) -> None:
        """Run `fn` after a disk delay, as a worker would, and pass its outcome to `on_done`."""
        delay_us = self._speed.flush_us()
        self._after_disk(delay_us, run_worker_job, (fn, on_done))

    def _after_disk(self, delay_us: int, action: Action, argument: object) -> None:
        later = partial(self._process.later, delay_us, Kind.DISK, action, argument)
        self._speed.when_answering(later)

    # -- the flusher -------------------------------------------------------------------------

    def flush[J: FlushJob](
        self,
        partition: TopicPartition,
        job: J,
        on_done: Callable[[J, Exception | None], None],
        *,
        sync: bool = True,
    ) -> None:
        """Add a job to the next flush round, and start a round if none is running."""
        del partition
        self._waiting.append(_Job(job, on_done, sync))
        if not self._is_flushing:
            self._is_flushing = True
            self._process.later(self._speed.write_us(), Kind.DISK, self._write)

    def _write(self, _: object) -> None:
        jobs, self._waiting = self._waiting, []
        refused: dict[int, Exception] = {}
        if self._flush_failure is None:
            try:
                for place, entry in enumerate(jobs):
                    try:
                        entry.job.write()
                    except _PER_JOB_ERRORS as error:
                        refused[place] = error
            except StorageError as error:
                self._fail(error)
        needs_sync = any(e.sync for place, e in enumerate(jobs) if place not in refused)
        delay_us = self._speed.flush_us() if needs_sync else 1
        self._after_disk(delay_us, partial(self._sync, jobs), refused)

    def _sync(self, jobs: list[_Job], refused: dict[int, Exception]) -> None:
        if self._flush_failure is None:
            try:
                self._sync_and_mark(jobs, refused)
            except StorageError as error:
                self._fail(error)
        for place, entry in enumerate(jobs):
            problem = self._flush_failure or refused.get(place)
            self._posts.append(partial(entry.on_done, entry.job, problem))
        if self._waiting:
            # The next round flushes the marks of this one.
            self._process.later(self._speed.write_us(), Kind.DISK, self._write)
            return
        self._is_flushing = False
        self._flush_marks_if_due()

    def _sync_and_mark(self, jobs: list[_Job], refused: dict[int, Exception]) -> None:
        marked = [(p, e.job) for p, e in enumerate(jobs) if e.sync and p not in refused]
        files = {id(file): file for _, job in marked for file in job.files_to_sync()}
        for file in files.values():
            file.sync()
        self._flush_marks_if_due()
        for place, job in marked:
            try:
                job.mark()
            except DiskFull as error:
                refused[place] = error
            else:
                self._marks_dirty = True

    def _flush_marks_if_due(self, _: object = None) -> None:
        now_us, interval_us = self._process.events.now_us, self._speed.marks_us
        if not self._marks_dirty or now_us < self._marks_due_us:
            return
        self.flush_marks()
        if interval_us:
            self._marks_due_us = now_us + interval_us
            self._process.later(interval_us, Kind.DISK, self._flush_marks_if_due)

    def flush_marks(self) -> None:
        """Flush the updated durable marks. A failure is fatal, like any failed flush."""
        if not self._marks_dirty or self._flush_failure is not None:
            return
        self._marks_dirty = False
        assert self._marks is not None
        try:
            self._marks.flush()
        except StorageError as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._flush_failure = error
        self._posts.append(partial(self.fatal, error))
