"""Reading what nobody reads: when closed segments are checked, in which order and how fast.

Owns the pace, the order, and the place that a restart goes on from. Must not know what a check
reads (`storage.integrity.scrub`), nor what damage costs: it is passed on like damage met by a
reader.

    round due -> partition by partition, in order of name, from the place kept
              -> segment by segment, piece by piece, each on a worker and then a pause
    round over -> noted; the next is due `interval_ms` after the begin of this one

Invariants:
    SB1 One piece at a time, and over any stretch of pieces no more than `bytes_per_second`.
    SB2 The reactor reads no file and walks over all partitions once a round.
    SB3 Every partition that was there at the begin of a round and stays is read once in it,
        whatever is started anew meanwhile, and as far as it went when its turn came: one that is
        written faster than it is read holds up no other.
    SB4 What is kept is a convenience: lost or damaged, a new round begins.
"""

import logging
import random
from collections import deque
from collections.abc import Callable

import msgspec

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.error_codes import DAMAGE
from ringlog.broker.runtime.interface import Shell, Timer
from ringlog.broker.runtime.metrics import CoreMetrics
from ringlog.storage.errors import FileMissing, LogDirFailed, StorageError
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state
from ringlog.storage.integrity.scrub import SegmentCheck
from ringlog.storage.segments.segment import ClosedSegment
from ringlog.storage.types import Offset

STATE_NAME = "scrub-state"
STATE_FORMAT = 1

SETTLE_MS = 60_000
"""After a start the broker has other things to do."""

KEEP_MS = 60_000
"""Between two notes of the place."""

PARTITIONS_AT_ONCE = 64
PAUSE_MS = 10

DAY_MS = 86_400_000
"""Longest wait without a look at the clock."""

_log = logging.getLogger(__name__)


class ScrubState(msgspec.Struct, frozen=True, kw_only=True):
    """Where a round stands. Times are wall clock, milliseconds since 1970."""

    begun_ms: int = 0
    """Begin of the round under way, or of the last one."""
    topic: str = ""
    partition: int = 0
    """The first partition that is left in it; an empty topic: the round is over."""
    offset: int = 0
    until: int | None = None
    """What is left of that partition, `until` exclusive; None: its turn has not come."""
    whole_ms: int = 0
    """Begin of the last round that is over: all that was closed then has been read since."""


class Scrubber:
    """One per broker, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        directory: Directory,
        rng: random.Random,
        metrics: CoreMetrics,
        *,
        bytes_per_second: int,
        interval_ms: int,
        partitions: Callable[[], list[Partition]],
        on_damage: Callable[[Partition, Exception], object],
    ) -> None:
        """Read nothing before `start`.

        Args:
            shell: workers and timers.
            directory: the data directory, which keeps the place.
            rng: jitter, so that brokers started together do not read together.
            metrics: counts what was read.
            bytes_per_second: the pace; 0: nothing is ever read.
            interval_ms: from the begin of one round to the next.
            partitions: what is open now.
            on_damage: told of a partition and its damage.
        """
        self._shell = shell
        self._directory = directory
        self._rng = rng
        self._metrics = metrics
        self._bytes_per_second = bytes_per_second
        self._interval_ms = interval_ms
        self._partitions = partitions
        self._on_damage = on_damage
        self._left: deque[Partition] = deque()
        self._offset = 0
        self._until: int | None = None
        self._timer: Timer | None = None
        self._kept_ms = 0
        self._stopped = False
        self.state = ScrubState()

    def start(self) -> None:
        """Go on where the last run of this broker stopped, once it has settled."""
        if not self._bytes_per_second:
            return

        def loaded(state: ScrubState | None, error: Exception | None) -> None:
            if error is not None and not isinstance(error, FileMissing):
                _log.warning("all segments are read from the first on: %s", error)
            self.state = state or ScrubState()
            self._call_in(min(SETTLE_MS, self._interval_ms), self._begin)

        self._shell.run(self._load, loaded)

    def stop(self) -> None:
        """Read no more."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _load(self) -> ScrubState:
        return read_state(self._directory, STATE_NAME, ScrubState, format=STATE_FORMAT)

    def _call_in(self, delay_ms: float, callback: Callable[[], None]) -> None:
        if not self._stopped:
            due_ms = self._shell.monotonic_ms() + round(delay_ms * self._rng.uniform(1.0, 1.5))
            self._timer = self._shell.call_at(due_ms, callback)

    # -- rounds ----------------------------------------------------------------------------

    def _begin(self) -> None:
        """Go on with a round, or begin one if it is due."""
        now_ms, state = self._shell.now_ms(), self.state
        if not state.topic:
            # A clock that was set back must not put the next round off for years.
            passed_ms = now_ms - state.begun_ms if state.begun_ms <= now_ms else self._interval_ms
            if passed_ms < self._interval_ms:
                self._call_in(min(self._interval_ms - passed_ms, DAY_MS), self._begin)
                return
            self.state = msgspec.structs.replace(state, begun_ms=now_ms)
        place = (state.topic, state.partition)
        parts = [part for part in self._partitions() if not part.settings.in_memory]
        self._left = deque(sorted((part for part in parts if _place(part) >= place), key=_place))
        is_under_way = self._left and _place(self._left[0]) == place
        self._offset, self._until = (state.offset, state.until) if is_under_way else (0, None)
        self._go_on()

    def _go_on(self) -> None:
        """Find the next closed segment; look at a bounded number of partitions for it."""
        for _ in range(PARTITIONS_AT_ONCE):
            if not self._left:
                self._end()
                return
            partition = self._left[0]
            if (closed := self._next_segment(partition)) is not None:
                self._read(partition, SegmentCheck(closed))
                return
            self._end_turn()
        self._call_in(PAUSE_MS, self._go_on)

    def _next_segment(self, partition: Partition) -> ClosedSegment | None:
        if partition.closed_by is not None:
            return None
        if self._until is None:
            self._until = partition.log.written.offset
        if self._offset >= self._until:
            return None
        return partition.log.closed_segment(Offset(self._offset))

    def _end_turn(self) -> None:
        self._left.popleft()
        self._offset, self._until = 0, None

    def _end(self) -> None:
        begun_ms = self.state.begun_ms
        self.state = ScrubState(begun_ms=begun_ms, whole_ms=begun_ms)
        self._metrics.scrub_rounds += 1
        self._keep(self._begin)

    # -- one segment -----------------------------------------------------------------------

    def _read(self, partition: Partition, check: SegmentCheck) -> None:
        def read(size_bytes: int | None, error: Exception | None) -> None:
            if self._stopped:
                return
            if isinstance(error, DAMAGE):
                self._metrics.scrub_damage += 1
                _log.error("partition %s: damage found that no reader has met", partition.key)
                self._on_damage(partition, error)
            elif isinstance(error, StorageError):
                _log.warning("partition %s cannot be checked now: %s", partition.key, error)
                self._end_turn()
            elif error is not None:
                raise error  # our bug: it belongs into the log
            if size_bytes:
                self._metrics.scrubbed_bytes += size_bytes
                pause_ms = 1000 * size_bytes / self._bytes_per_second
                self._call_in(pause_ms, lambda: self._read(partition, check))
                return
            if size_bytes == 0 or isinstance(error, DAMAGE):
                self._offset = check.next_offset
            self._pass_on()

        self._shell.run(check.run, read)

    def _pass_on(self) -> None:
        """A segment is done with: note the place now and then, and go on."""
        now_ms = self._shell.monotonic_ms()
        if self._left and now_ms - self._kept_ms >= KEEP_MS:
            topic, partition = _place(self._left[0])
            self.state = msgspec.structs.replace(
                self.state, topic=topic, partition=partition, offset=self._offset, until=self._until
            )
            self._keep(self._go_on)
        else:
            self._call_in(PAUSE_MS, self._go_on)

    def _keep(self, then: Callable[[], None]) -> None:
        """Write the place down, then go on."""
        state = self.state
        self._kept_ms = self._shell.monotonic_ms()

        def kept(_none: None, error: Exception | None) -> None:
            if isinstance(error, LogDirFailed):
                self._shell.fatal(error)
            else:  # without space the place is not kept (SB4)
                self._call_in(PAUSE_MS, then)

        self._shell.run(
            lambda: write_state(self._directory, STATE_NAME, state, format=STATE_FORMAT), kept
        )


def _place(partition: Partition) -> tuple[str, int]:
    return partition.key.topic, partition.key.partition
