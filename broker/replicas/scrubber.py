"""Periodically verify all closed segments, to find damage in data that is never fetched.

A pass visits the partitions in name order and reads each segment in chunks on a worker
(`storage.integrity.scrub`). Damage is handled as if a fetch had found it. The next pass is due
`interval_ms` after this one began.

- One chunk is read at a time, with pauses that keep the rate within `bytes_per_second`.
- The reactor reads no files, and lists all partitions only once per pass.
- Each partition that exists throughout a pass is read once, even across restarts. It is read only
  up to the end that it had when its scan began, so a fast-growing partition cannot starve the
  others.
- The position is saved for the next start. If that file is lost, a new pass begins.
"""

import logging
import random
from collections import deque
from collections.abc import Callable

import msgspec

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.broker.runtime.metrics import CoreMetrics
from ringlog.storage.errors import FileMissing, LogDirFailed, StorageError
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.segments.segment import ClosedSegment
from ringlog.storage.types import Offset

STATE_NAME = "scrub-state"
STATE_FORMAT = 1

STARTUP_DELAY_MS = 60_000
"""Delay of the first pass after startup, when the broker is busy with other work."""

SAVE_INTERVAL_MS = 60_000
"""Minimum interval between saves of the scrub position."""

PARTITIONS_AT_ONCE = 64
PAUSE_MS = 10

DAY_MS = 86_400_000
"""Longest sleep before the wall clock is checked again."""

_log = logging.getLogger(__name__)


class ScrubState(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a scrub pass. Times are milliseconds since the Unix epoch."""

    begun_ms: int = 0
    """Start time of the current or most recent pass."""
    topic: str = ""
    partition: int = 0
    """The first partition not yet finished in this pass. An empty `topic` means that it is over."""
    offset: int = 0
    until: int | None = None
    """The offsets left to check in that partition.

    `until` is exclusive, and None before the partition's scan starts.
    """
    whole_ms: int = 0
    """Start time of the last complete pass. All segments closed by then have been verified."""


class Scrubber:
    """The background scrubber of one broker. Runs on the reactor thread."""

    def __init__(
        self,
        shell: Runtime,
        directory: Directory,
        rng: random.Random,
        metrics: CoreMetrics,
        *,
        bytes_per_second: int,
        interval_ms: int,
        partitions: Callable[[], list[Partition]],
        on_damage: Callable[[Partition, Exception], object],
    ) -> None:
        """The position is saved in `directory`, the data directory.

        A `bytes_per_second` of 0 disables scrubbing. `interval_ms` is the time between the starts
        of two passes. `partitions` returns the open partitions. `rng` adds jitter, so that brokers
        that start together do not scrub together.
        """
        self._runtime = shell
        self._directory = directory
        self._rng = rng
        self._metrics = metrics
        self._bytes_per_second = bytes_per_second
        self._interval_ms = interval_ms
        self._partitions = partitions
        self._on_damage = on_damage
        self._remaining: deque[Partition] = deque()
        self._offset = 0
        self._until: int | None = None
        self._timer: Timer | None = None
        self._saved_ms = 0
        self._stopped = False
        self.state = ScrubState()

    def start(self) -> None:
        """Load the saved position, and resume scrubbing after the startup delay."""
        if not self._bytes_per_second:
            return

        def loaded(state: ScrubState | None, error: Exception | None) -> None:
            if error is not None and not isinstance(error, FileMissing):
                _log.warning(
                    "could not load the scrub position; starting from the first segment: %s", error
                )
            self.state = state or ScrubState()
            self._call_in(min(STARTUP_DELAY_MS, self._interval_ms), self._begin_pass)

        self._runtime.run(self._load, loaded)

    def stop(self) -> None:
        """Stop scrubbing."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _load(self) -> ScrubState:
        return read_state(self._directory, STATE_NAME, ScrubState, format=STATE_FORMAT)

    def _call_in(self, delay_ms: float, callback: Callable[[], None]) -> None:
        if not self._stopped:
            due_ms = self._runtime.monotonic_ms() + round(delay_ms * self._rng.uniform(1.0, 1.5))
            self._timer = self._runtime.call_at(due_ms, callback)

    # -- passes

    def _begin_pass(self) -> None:
        """Resume the current pass, or start a new one if it is due."""
        now_ms, state = self._runtime.now_ms(), self.state
        if not state.topic:
            # A clock that was set back must not postpone the next pass for years.
            passed_ms = now_ms - state.begun_ms if state.begun_ms <= now_ms else self._interval_ms
            if passed_ms < self._interval_ms:
                self._call_in(min(self._interval_ms - passed_ms, DAY_MS), self._begin_pass)
                return
            self.state = msgspec.structs.replace(state, begun_ms=now_ms)
        position = (state.topic, state.partition)
        parts = [part for part in self._partitions() if not part.settings.in_memory]
        self._remaining = deque(
            sorted((part for part in parts if _sort_key(part) >= position), key=_sort_key)
        )
        is_resuming = self._remaining and _sort_key(self._remaining[0]) == position
        self._offset, self._until = (state.offset, state.until) if is_resuming else (0, None)
        self._scrub_next()

    def _scrub_next(self) -> None:
        """Scrub the next closed segment, inspecting a bounded number of partitions per call."""
        for _ in range(PARTITIONS_AT_ONCE):
            if not self._remaining:
                self._finish_pass()
                return
            partition = self._remaining[0]
            if (closed := self._next_segment(partition)) is not None:
                self._read(partition, SegmentCheck(closed))
                return
            self._finish_partition()
        self._call_in(PAUSE_MS, self._scrub_next)

    def _next_segment(self, partition: Partition) -> ClosedSegment | None:
        if partition.closed_by is not None:
            return None
        if self._until is None:
            self._until = partition.log.written.offset
        if self._offset >= self._until:
            return None
        return partition.log.closed_segment(Offset(self._offset))

    def _finish_partition(self) -> None:
        self._remaining.popleft()
        self._offset, self._until = 0, None

    def _finish_pass(self) -> None:
        begun_ms = self.state.begun_ms
        self.state = ScrubState(begun_ms=begun_ms, whole_ms=begun_ms)
        self._metrics.scrub_rounds += 1
        self._save(self._begin_pass)

    # -- one segment

    def _read(self, partition: Partition, check: SegmentCheck) -> None:
        def read(size_bytes: int | None, error: Exception | None) -> None:
            if self._stopped:
                return
            if isinstance(error, DAMAGE):
                self._metrics.scrub_damage += 1
                _log.error("partition %s: the background scrub found damage", partition.key)
                self._on_damage(partition, error)
            elif isinstance(error, StorageError):
                _log.warning("partition %s cannot be scrubbed now: %s", partition.key, error)
                self._finish_partition()
            elif error is not None:
                raise error  # a bug: let the event loop log it
            if size_bytes:
                self._metrics.scrubbed_bytes += size_bytes
                pause_ms = 1000 * size_bytes / self._bytes_per_second
                self._call_in(pause_ms, lambda: self._read(partition, check))
                return
            if size_bytes == 0 or isinstance(error, DAMAGE):
                self._offset = check.next_offset
            self._finish_segment()

        self._runtime.run(check.run, read)

    def _finish_segment(self) -> None:
        """Continue with the next segment, first saving the position if a save is due."""
        now_ms = self._runtime.monotonic_ms()
        if self._remaining and now_ms - self._saved_ms >= SAVE_INTERVAL_MS:
            topic, partition = _sort_key(self._remaining[0])
            self.state = msgspec.structs.replace(
                self.state, topic=topic, partition=partition, offset=self._offset, until=self._until
            )
            self._save(self._scrub_next)
        else:
            self._call_in(PAUSE_MS, self._scrub_next)

    def _save(self, then: Callable[[], None]) -> None:
        """Save the scrub position, then call `then`."""
        state = self.state
        self._saved_ms = self._runtime.monotonic_ms()

        def kept(_none: None, error: Exception | None) -> None:
            if isinstance(error, LogDirFailed):
                self._runtime.fatal(error)
            else:  # a save that failed on a full disk is skipped
                self._call_in(PAUSE_MS, then)

        self._runtime.run(
            lambda: write_state(self._directory, STATE_NAME, state, format=STATE_FORMAT), kept
        )


def _sort_key(partition: Partition) -> tuple[str, int]:
    return partition.key.topic, partition.key.partition
