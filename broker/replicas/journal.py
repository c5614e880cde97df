"""Group commit of small appends through the shared journal, and its checkpoints.

Without the journal, each partition that has a new record costs a write, a flush and a mark. With
it, everything appended in one turn of the reactor costs one write:

    Driver.pump -> offer -> (end of the turn) one frame -> durable -> Driver.on_journaled

When a half of the file is full or old, the journal switches to the other half and runs a
*checkpoint*: each partition with entries in the old half runs an ordinary write job.

- The journal is only a shortcut. Whenever it declines an append, an ordinary job stores it.
- One frame is in flight at a time, and the halves are switched only between frames.
- A half is reused only after all of its batches are flushed in their segments.
- If that fails, or a frame finds no space, the journal is *retired*: it takes nothing more, and is
  removed once all of its batches are written. So is the last run's journal, and this one at a
  shutdown. A new file is created when there is demand again.
- A record is overwritten within three checkpoint intervals, so deleted records do not linger.

See docs/internals/write-path.md.
"""

import enum
import logging
import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.interface import Runtime, Timer
from ringlog.broker.runtime.metrics import Durations
from ringlog.replication.driver import Driver
from ringlog.storage.errors import DiskFull, FileMissing, StorageError
from ringlog.storage.journal.file import JournalFile, max_frame_bytes
from ringlog.storage.journal.format import JOURNAL_NAME, MAX_ROW_BYTES, Entry
from ringlog.storage.journal.replay import JournalReplay

MAX_ENTRY_BYTES: Final = 12 << 10
"""A journaled batch is written twice, so bulk data stays out. Java fills batches up to 16 KiB."""

JOURNAL_BYTES_PER_APPEND: Final = 256 << 10
"""Creating the file costs as much as one small append for this many bytes, so it waits for them."""

CONFIRM_MS: Final = 10
"""The idle time after which an empty frame shows that the last one is not torn."""

MARK_INTERVAL_MS: Final = 100
"""How often the newest frame's number is flushed to the durable marks. No append waits for it."""

CHECKPOINT_INTERVAL_MS: Final = 10_000
CHECKPOINT_JOBS: Final = 8
"""The partitions that are written at a time. Their appends wait meanwhile, and all others go on."""

RETRY_MS: Final = 5000

_log = logging.getLogger(__name__)


class State(enum.Enum):
    """What the journal is doing, apart from writing a frame."""

    ABSENT = enum.auto()
    """There is no file."""
    CREATING = enum.auto()
    OPEN = enum.auto()
    """One half takes frames, and the other is released."""
    CHECKPOINTING = enum.auto()
    """One half takes frames, while the other's batches are written to their segments."""
    FULL = enum.auto()
    """The current half has filled up before that checkpoint has ended."""
    RETIRING = enum.auto()
    """It was retired during its creation or a checkpoint, which must end first."""
    RETIRED = enum.auto()
    """The removal waits for the start, for a write in flight, or for its next attempt."""
    REMOVING = enum.auto()
    """The last checkpoint or the removal is running."""
    CLOSED = enum.auto()
    """The broker has stopped. Any file that is left must be replayed."""
    FAILED = enum.auto()
    """The state of the disk is unknown, so everything is left as it is for the next start."""


_TRANSITIONS: Final[dict[State, set[State]]] = {
    State.ABSENT: {State.CREATING, State.CLOSED},
    State.CREATING: {State.OPEN, State.ABSENT, State.RETIRING, State.FAILED},
    State.OPEN: {State.CHECKPOINTING, State.RETIRED, State.FAILED},
    State.CHECKPOINTING: {State.OPEN, State.FULL, State.RETIRING, State.FAILED},
    State.FULL: {State.OPEN, State.RETIRING, State.FAILED},
    State.RETIRING: {State.RETIRED, State.FAILED},
    State.RETIRED: {State.REMOVING, State.CLOSED, State.FAILED},
    State.REMOVING: {State.ABSENT, State.RETIRED, State.FAILED},
    State.CLOSED: set(),
    State.FAILED: {State.FAILED},
}
_ACCEPTING: Final = (State.OPEN, State.CHECKPOINTING)
_IN_USE: Final = (*_ACCEPTING, State.FULL)


class _Half:
    """What has been written to one half of the file."""

    __slots__ = ("drivers", "has_records")

    def __init__(self) -> None:
        self.drivers: dict[Driver, None] = {}
        """The partitions with entries here that no checkpoint has been started for."""
        self.has_records = False
        """Whether it holds records, needed or released, that a later checkpoint must erase."""


class SharedJournal:
    """The journal of one broker. Implements `replication.driver.Journal`. Reactor thread only.

    Attributes:
        frames: The number of frames written.
        durations: If set, records how long each frame takes.
    """

    def __init__(
        self,
        runtime: Runtime,
        replay: JournalReplay,
        rng: random.Random,
        *,
        size_bytes: int,
        reserve_bytes: int = 0,
    ) -> None:
        """`size_bytes` may be 0. The file is not created with little more than `reserve_bytes`."""
        self.max_entry_bytes = min(MAX_ENTRY_BYTES, max_frame_bytes(size_bytes) // 4)
        self.frames = 0
        self.durations: Durations | None = None
        self._began_s = 0.0
        self._runtime = runtime
        self._replay = replay
        self._rng = rng
        self._size_bytes = size_bytes
        self._reserve_bytes = reserve_bytes
        self._state = State.RETIRED if replay.found_journal else State.ABSENT
        self._file: JournalFile | None = None
        self._current = _Half()
        self._other = _Half()
        self._waiting: dict[Driver, None] = {}
        self._in_flight: list[Driver] | None = None
        self._is_scheduled = False
        self._confirm_at_ms: int | None = None
        self._confirm_timer: Timer | None = None
        self._written_end = 1
        """The number after that of the newest durable frame with entries."""
        self._marking: int | None = None
        """The value of `_written_end` that a worker is saving."""
        self._mark_timer: Timer | None = None
        self._mark_after_ms = 0
        self._checkpoint_timer: Timer | None = None
        self._is_checkpoint_due = False
        self._has_warned = False
        self._declined = 0
        self._create_after_ms = 0
        self._on_closed: Callable[[bool], None] | None = None
        """Set by `close`, and never cleared."""

    @property
    def is_open(self) -> bool:
        """Whether appends are accepted now."""
        return self._state in _ACCEPTING

    def _move_to(self, state: State) -> None:
        assert state in _TRANSITIONS[self._state], f"the journal went from {self._state} to {state}"
        self._state = state

    def start(self) -> None:
        """Remove the last run's journal. Call this once the partitions have been opened."""
        if self._replay.copy_note:
            _log.warning("the journal %s", self._replay.copy_note)
        if self._replay.damaged_parts:
            _log.warning(
                "damaged parts of the journal: %d; any partition that has lost records is "
                "reported separately; check the disk",
                self._replay.damaged_parts,
            )
        self._advance()

    def close(self, on_done: Callable[[bool], None]) -> None:
        """Retire the journal for good. `on_done` gets False if the next start must replay it."""
        self._on_closed = on_done
        if self._checkpoint_timer is not None:
            self._checkpoint_timer.cancel()
        if self._state is State.ABSENT:
            self._move_to(State.CLOSED)
            on_done(True)  # noqa: FBT003  the callback's only argument
            return
        self._retire()

    def close_file(self) -> None:
        """Release the descriptor. No thread may be writing."""
        if self._file is not None:
            self._file.file.close()
            self._file = None

    # -- frames

    def offer(self, driver: Driver) -> bool:
        """Take a partition's pending batches into the next frame, or return False."""
        if self._state not in _ACCEPTING:
            self._note_demand()
            return False
        self._waiting[driver] = None
        if not self._is_scheduled and self._in_flight is None:
            self._schedule()
        return True

    def pump_together(self, partitions: Iterable[Partition]) -> None:
        """Start storing the partitions' appends, without another turn of the reactor."""
        self._is_scheduled = True
        for partition in partitions:
            partition.pump()
        self._is_scheduled = False
        if self._waiting:
            self._advance()

    def adopt(self, entry: Entry, batches: bytes) -> None:
        """Take over the batches of an abandoned log, until a checkpoint or until it is reopened."""
        self._replay.add(entry, batches)

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._runtime.call_at(0, self._advance)

    def _advance(self) -> None:
        """Do whatever has to wait for the frame in flight."""
        self._is_scheduled = False
        file = self._file
        if self._in_flight is not None:
            return
        if file is None or self._state not in _ACCEPTING:
            # A mark that was written after the removal would report the journal as lost.
            if self._state is State.RETIRED and self._marking is None:
                self._move_to(State.REMOVING)
                self._checkpoint(self._current, self._remove)
            return
        room_bytes = file.room_bytes()
        if (room_bytes < 0 or self._is_checkpoint_due) and self._state is State.OPEN:
            self._switch(file)
            room_bytes = file.room_bytes()
        if room_bytes < 0:
            self._move_to(State.FULL)
            self._decline_waiting()
        elif self._waiting:
            self._write_waiting(file, room_bytes)

    def _write_waiting(self, file: JournalFile, room_bytes: int) -> None:
        waiting, self._waiting = self._waiting, {}
        drivers: list[Driver] = []
        entries: list[Entry] = []
        batches: list[bytes] = []
        for driver in waiting:
            if room_bytes < self.max_entry_bytes + MAX_ROW_BYTES:
                self._waiting[driver] = None
            elif (taken := driver.take_for_journal()) is not None:
                entry, data = taken
                drivers.append(driver)
                entries.append(entry)
                batches.append(data)
                room_bytes -= entry.size_bytes + MAX_ROW_BYTES
                self._current.drivers[driver] = None
        # If the previous table has left no room, an empty frame makes some.
        if drivers or self._waiting:
            self._write(file, drivers, entries, batches)

    def _write(
        self, file: JournalFile, drivers: list[Driver], entries: list[Entry], batches: list[bytes]
    ) -> None:
        assert self._in_flight is None, "only the newest frame may be torn"
        assert self._state in _IN_USE, "a retired journal takes no frames"
        self._in_flight = drivers
        self._confirm_at_ms = None
        frame, position = file.add_frame(entries, batches)
        if self.durations is not None:
            self._began_s = self.durations.clock_s()
        self._runtime.write_synced(file.file, frame, position, self._on_written)

    def _on_written(self, error: Exception | None) -> None:
        drivers = self._in_flight
        assert drivers is not None
        if self.durations is not None:
            self.durations.add_since(self._began_s)
        if error is not None:
            # No frame may follow this one, or recovery would take it for damaged and not torn.
            self._on_error(error)
        for driver in drivers:
            driver.on_journaled(error)
        self._in_flight = None
        self.frames += 1
        if drivers and error is None and self._file is not None:
            self._written_end = self._file.next_number
            self._note_entries(self._runtime.monotonic_ms())
        if self._waiting or self._is_checkpoint_due or self._state not in _ACCEPTING:
            self._schedule()

    def _note_entries(self, now_ms: int) -> None:
        self._confirm_at_ms = now_ms + CONFIRM_MS
        if self._confirm_timer is None:
            self._confirm_timer = self._runtime.call_at(self._confirm_at_ms, self._confirm)
        if self._mark_timer is None and self._marking is None:
            self._set_mark_timer()
        if not self._current.has_records:
            self._current.has_records = True
            self._set_checkpoint_timer()

    def _confirm(self) -> None:
        """Write an empty frame, unless another has followed the last one with entries."""
        due_ms = self._confirm_at_ms
        if due_ms is not None and due_ms > self._runtime.monotonic_ms():
            self._confirm_timer = self._runtime.call_at(due_ms, self._confirm)
            return
        self._confirm_timer = None
        if due_ms is not None and self._file is not None and self._state in _IN_USE:
            self._write(self._file, [], [], [])

    def _decline_waiting(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for driver in waiting:
            driver.pump()

    # -- the mark, which tells the true end of the journal from an outdated one

    def _set_mark_timer(self) -> None:
        due_ms = max(self._runtime.monotonic_ms() + CONFIRM_MS, self._mark_after_ms)
        self._mark_timer = self._runtime.call_at(due_ms, self._mark)

    def _mark(self) -> None:
        self._mark_timer = None
        if self._file is not None and self._state in _IN_USE:
            assert self._marking is None, "marks could be written out of order"
            assert self._written_end <= self._file.next_number, "the frame is of another file"
            self._marking = self._written_end
            self._mark_after_ms = self._runtime.monotonic_ms() + MARK_INTERVAL_MS
            self._runtime.run(partial(self._file.mark_written, self._marking), self._marked)

    def _marked(self, _result: None, error: Exception | None) -> None:
        is_behind = self._marking != self._written_end
        self._marking = None
        if error is not None:
            self._on_error(error)
        elif self._state is State.RETIRED:
            self._advance()
        elif is_behind:
            self._set_mark_timer()

    # -- checkpoints

    def _set_checkpoint_timer(self) -> None:
        if self._checkpoint_timer is None and self._on_closed is None:
            due_ms = self._runtime.monotonic_ms() + CHECKPOINT_INTERVAL_MS
            self._checkpoint_timer = self._runtime.call_at(due_ms, self._on_checkpoint_timer)

    def _on_checkpoint_timer(self) -> None:
        self._checkpoint_timer = None
        has_records = self._current.has_records or self._other.has_records
        if has_records and self._state in _IN_USE:
            self._is_checkpoint_due = True
            self._set_checkpoint_timer()
            self._advance()

    def _switch(self, file: JournalFile) -> None:
        assert self._in_flight is None, "the halves are switched only between frames"
        assert not self._other.drivers, "the other half has entries without a checkpoint"
        self._move_to(State.CHECKPOINTING)
        file.switch()
        self._current.has_records = bool(self._current.drivers)  # the release erases older ones
        self._current, self._other = self._other, self._current
        self._is_checkpoint_due = False
        self._checkpoint(self._other, partial(self._release, file))

    def _checkpoint(self, half: _Half, on_done: Callable[[], None]) -> None:
        """Have the partitions write their batches, a few at a time, and then call `on_done`."""
        left, half.drivers = list(half.drivers), {}
        running = CHECKPOINT_JOBS

        def start_next() -> None:
            nonlocal running
            while left:
                if left.pop().write_tail(start_next):
                    return
            running -= 1
            if running == 0:
                on_done()

        for _ in range(CHECKPOINT_JOBS):
            start_next()

    def _release(self, file: JournalFile) -> None:
        if self._state is State.FAILED:
            return

        def release() -> bool:
            if self._replay.apply_all():
                return False
            if not self._replay.root.exists(JOURNAL_NAME):
                raise FileMissing("its file was deleted while in use")
            file.release_other_half()
            return True

        def released(is_released: object, error: Exception | None) -> None:
            if error is not None:
                self._on_error(error)
            elif not is_released:
                self._retire()
            self._finish_work(State.OPEN)

        self._runtime.run(release, released)

    def _finish_work(self, state: State) -> None:
        """Enter `state` after the creation or a checkpoint, unless the journal's use has ended."""
        if self._state is not State.FAILED:
            self._move_to(State.RETIRED if self._state is State.RETIRING else state)
            self._advance()

    # -- creating and retiring the file

    def _note_demand(self) -> None:
        if not self._size_bytes or self._state is not State.ABSENT:
            return
        self._declined += 1
        now_ms = self._runtime.monotonic_ms()
        is_worthwhile = self._declined * JOURNAL_BYTES_PER_APPEND >= self._size_bytes
        if is_worthwhile and now_ms >= self._create_after_ms:
            self._move_to(State.CREATING)
            self._create_after_ms = now_ms + RETRY_MS
            self._runtime.run(partial(self._create, self._rng.randrange(1, 1 << 63)), self._created)

    def _create(self, journal_id: int) -> JournalFile | None:
        root, marks = self._replay.root, self._replay.marks
        if root.free_bytes() < self._reserve_bytes + 8 * self._size_bytes:
            return None
        return JournalFile(root, marks, size_bytes=self._size_bytes, journal_id=journal_id)

    def _created(self, file: JournalFile | None, error: Exception | None) -> None:
        self._file = file
        self._written_end = 1
        self._current = _Half()
        self._other = _Half()
        self._confirm_at_ms = None
        if error is not None:
            self._on_error(error)
        self._finish_work(State.ABSENT if file is None else State.OPEN)

    def _on_error(self, error: Exception) -> None:
        if isinstance(error, DiskFull | FileMissing):
            _log.warning("continuing without the journal for now: %s", error)
            self._retire()
            return
        self._move_to(State.FAILED)
        self._runtime.fatal(error)

    def _retire(self) -> None:
        if self._state is State.OPEN:
            self._move_to(State.RETIRED)
        elif self._state in {State.CREATING, State.CHECKPOINTING, State.FULL}:
            self._move_to(State.RETIRING)
        self._decline_waiting()
        self._advance()

    def _remove(self) -> None:
        assert self._in_flight is None, "a frame is being written to the file"
        assert not self._current.drivers, "an entry was added after the last checkpoint"
        self.close_file()
        self._runtime.run(self._replay.clear_file, self._removed)

    def _removed(self, kept: dict[str, StorageError] | None, error: Exception | None) -> None:
        if error is not None and not isinstance(error, DiskFull):
            self._move_to(State.FAILED)
            self._runtime.fatal(error)
            return
        is_removed = error is None and not kept
        self._move_to(State.ABSENT if is_removed else State.RETIRED)
        if not is_removed and (self._on_closed is not None or not self._has_warned):
            _log.warning(
                "the journal is kept, and small writes are slower, until its records can be "
                "written to their partitions: %s",
                next(iter(kept.values())) if kept else error,
            )
        self._has_warned = not is_removed
        if self._on_closed is not None:
            self._move_to(State.CLOSED)
            self._on_closed(is_removed)
        elif not is_removed:
            self._runtime.call_at(self._runtime.monotonic_ms() + RETRY_MS, self._advance)
