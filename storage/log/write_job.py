"""Write jobs: a partition's pending disk changes, as ordered steps that a worker runs.

Steps use only the state that they captured, not the reactor's current view of the log. The
simulator runs the same jobs synchronously. A job has three phases:

    write()    run all steps, including the flushes that the write order requires
    sync()     flush the remaining files (or flush `files_to_sync()` elsewhere)
    mark()     advance the durable mark; the job's data may then be acknowledged

A job's `kind` says how long `write()` may take, and so decides which thread runs it.

With `flush.policy` `interval` or `os`, a job may end after `write()`.

Each partition runs one job at a time. After DiskFull, `write()` may be called again and resumes
with the failed step, so every step must be repeatable. Any other error is fatal to the partition or
the broker, and the job is not called again.

The steps implement "Write order" in docs/internals/storage.md.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Protocol

import msgspec

from ringlog.storage.errors import DamagedLog
from ringlog.storage.fs.interface import File
from ringlog.storage.log.partition_disk import PartitionDisk
from ringlog.storage.log.producer_replay import ROLL_SNAPSHOT_NAME, producers_at, save_producers
from ringlog.storage.log.segment_times import SegmentTimes
from ringlog.storage.log.tail import Tail
from ringlog.storage.log.truncation import truncation_errors
from ringlog.storage.segments.rewrite import RewrittenSegment
from ringlog.storage.segments.scan import EpochAt
from ringlog.storage.segments.segment import Segment, save_index, save_seal
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.state.producer_state import SNAPSHOT_NAME, TableSnapshot
from ringlog.storage.state.raft_log import RaftLog, encode_entries
from ringlog.storage.state.start_state import StartState, allow_transactions
from ringlog.storage.state.voters import Members
from ringlog.storage.types import Buffer, Offset, Position


class JobKind(IntEnum):
    """What the time of a job's `write()` depends on."""

    APPEND = 0
    """Only the size of the new entries."""
    HOUSEKEEPING = 1
    """Also the log's metadata, or the size of a few segments."""
    REBUILD = 2
    """The size of the whole log."""


class Step(Protocol):
    """One disk change. It must be safe to repeat after DiskFull."""

    def run(self, disk: PartitionDisk) -> None:
        """Perform the change on a worker thread."""


class WriteControlEntries:
    """A step that appends control entries to `raft-log`."""

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[bytes] = []

    def add(self, data: bytes) -> None:
        """Add an encoded control entry."""
        self._chunks.append(data)

    def run(self, disk: PartitionDisk) -> None:
        """Write the entries. They are flushed before the next batch is written, or with the job."""
        disk.append_control(b"".join(self._chunks))


class WriteBatches:
    """A step that writes consecutive batches to one segment with a single call."""

    __slots__ = ("buffers", "end_position", "position", "segment")

    def __init__(self, segment: Segment, position: int) -> None:
        self.segment = segment
        self.end_position = position
        self.position = position
        self.buffers: list[Buffer] = []

    def add(self, head: bytes, payload: Buffer) -> None:
        """Add a batch, replacing the first bytes of `payload` with `head`."""
        self.buffers += (head, memoryview(payload)[len(head) :])
        self.end_position += len(payload)

    def add_whole(self, batches: Buffer) -> None:
        """Add batches that already have their offsets and epochs."""
        self.buffers.append(batches)
        self.end_position += len(batches)

    def run(self, disk: PartitionDisk) -> None:
        """Write the batches to the segment without flushing them."""
        disk.write_batches(self.segment, self.position, self.buffers)


class Roll:
    """A step that closes the active segment and starts a new one."""

    __slots__ = ("_at", "_new", "_producers", "old")

    def __init__(
        self, old: Segment, new: Segment, at: Position, producers: TableSnapshot | None
    ) -> None:
        self.old = old
        self._new = new
        self._at = at
        self._producers = producers

    def run(self, disk: PartitionDisk) -> None:
        """Flush the old segment, then write its seal and indexes, then create the new segment."""
        disk.sync_segment(self.old)
        save_seal(disk.files, self.old)
        save_index(disk.files, self.old)
        self._new.create_file(disk.files)
        disk.files.directory.sync()
        if self._producers is not None:
            save_producers(disk.files, ROLL_SNAPSHOT_NAME, self._producers, self._at)


class FindProducers:
    """A step that rebuilds the producer state from the log's files.

    Attributes:
        offset: The log end offset for which the state is rebuilt.
        found: The rebuilt state, or None if a required batch is damaged.
        damage: The error, if a required batch is damaged.
    """

    __slots__ = ("_epoch_at", "_is_past_damage", "_segments", "damage", "found", "offset")

    def __init__(
        self,
        offset: Offset,
        segments: tuple[Segment, ...],
        epoch_at: EpochAt,
        *,
        is_past_damage: bool,
    ) -> None:
        """Capture the arguments for `producers_at`."""
        self.offset = offset
        self.found: TableSnapshot | None = None
        self.damage: DamagedLog | None = None
        self._segments = segments
        self._epoch_at = epoch_at
        self._is_past_damage = is_past_damage

    def run(self, disk: PartitionDisk) -> None:
        """Replay the batches. Damage is stored in `damage` and does not fail the job."""
        assert disk.start is not None
        try:
            self.found = producers_at(
                self.offset, disk.files, disk.start, self._segments, self._epoch_at,
                is_past_damage=self._is_past_damage,
            )  # fmt: skip
        except DamagedLog as error:
            self.damage = error


class Truncate:
    """A step that truncates the log."""

    __slots__ = (
        "_control_size",
        "_dropped",
        "_epoch_at",
        "_mark",
        "_segments",
        "_shortened",
    )  # fmt: skip

    def __init__(
        self,
        mark: Mark,
        segments: tuple[Segment, ...],
        dropped: list[Segment],
        control_size: int,
        *,
        shortened: bool,
        epoch_at: EpochAt,
    ) -> None:
        """Capture the truncation.

        Args:
            mark: The durable mark for the new log end.
            segments: The remaining segments, in order.
            dropped: The segments to remove.
            control_size: The new size of `raft-log`, in bytes.
            shortened: True if the last remaining segment must be truncated.
            epoch_at: Returns the expected leader epoch for an offset.
        """
        self._mark = mark
        self._segments = segments
        self._dropped = dropped
        self._control_size = control_size
        self._shortened = shortened
        self._epoch_at = epoch_at

    def run(self, disk: PartitionDisk) -> None:
        """Lower the mark if needed, then truncate the segments, then truncate `raft-log`.

        Each change is flushed before the next one starts.
        """
        if self._mark.position < disk.marked:
            disk.set_mark(self._mark)
        disk.forget_dirty()
        # Segments are removed newest first, so that a crash cannot leave a gap.
        disk.remove_segments([segment.base_offset for segment in self._dropped])
        for segment in self._dropped:
            segment.close()
        active = self._segments[-1]
        with truncation_errors(disk.files, active):
            file = active.file(disk.files)
            if self._shortened:
                # Verify now, because the stored whole-file CRC is useless after truncating.
                active.check(disk.files, self._epoch_at)
        if self._shortened:
            disk.remove_caches(active.base_offset)
            file.truncate(self._mark.position_bytes)
        file.sync()
        # The producer snapshots may include truncated batches. That of the last roll does only if
        # the roll is undone. Without it, the next rebuild would have to read the whole log.
        disk.files.directory.unlink(SNAPSHOT_NAME)
        if self._dropped:
            disk.files.directory.unlink(ROLL_SNAPSHOT_NAME)
        disk.files.directory.sync()
        disk.truncate_control(self._control_size)


class MoveLogStart:
    """A step that stores a new log start. The base stays where it is."""

    __slots__ = ("_deleted_ms", "_log_start", "start")

    def __init__(self, log_start: Offset, deleted_ms: int) -> None:
        self._log_start = log_start
        self._deleted_ms = deleted_ms
        self.start: StartState | None = None

    def run(self, disk: PartitionDisk) -> None:
        """Write and flush `start-state`."""
        assert disk.start is not None
        self.start = msgspec.structs.replace(
            disk.start, log_start=self._log_start, deleted_ms=_stored_time(self._deleted_ms)
        )
        disk.save_start(self.start)


class MoveBase:
    """A step that stores a new log start, and deletes the segments entirely below it."""

    __slots__ = (
        "_base",
        "_configuration",
        "_deleted_ms",
        "_dropped",
        "_epoch_at",
        "_log_start",
        "_remaining_entries",
        "_term_before",
        "producers",
        "start",
        "was_emptied",
    )  # fmt: skip

    def __init__(
        self,
        log_start: Offset,
        *,
        dropped: list[Segment],
        deleted_ms: int,
        configuration: Members | None,
        producers: Callable[[], TableSnapshot] | None,
        epoch_at: EpochAt,
        raft_log: RaftLog,
    ) -> None:
        """Capture the move.

        Args:
            log_start: The new first readable offset.
            dropped: The segments below the new base.
            deleted_ms: The newest timestamp below the new base, or `NO_TIMESTAMP`.
            configuration: The membership at the new base, if a dropped control entry changed it.
            producers: Returns the producer state at the new base. None while the log is rebuilding
                its producer state. Only then are the dropped segments read.
            epoch_at: Returns the leader epoch for an offset, including dropped offsets.
            raft_log: The control entries, already trimmed to the new base.
        """
        self._log_start = log_start
        self._base = raft_log.base
        self._dropped = dropped
        self._deleted_ms = deleted_ms
        self._configuration = configuration
        self.producers = producers
        self._epoch_at = epoch_at
        self._term_before = raft_log.term_before(raft_log.base)
        self._remaining_entries = raft_log.frozen_entries()
        self.start: StartState | None = None
        self.was_emptied = False
        """As in `StartState`. The log sets it."""

    def run(self, disk: PartitionDisk) -> None:
        """Write and flush `start-state`, then give up the segments, then replace `raft-log`."""
        if self.start is None:  # otherwise this is a retry, which must not need that space again
            disk.save_start(self._new_start(disk))
            self.start = disk.start
            disk.deleted.add(self._dropped)
        if disk.ceiling is not None:
            disk.deleted.remove_all()  # an in-memory partition's next batch may need the room
        disk.replace_control(encode_entries(self._remaining_entries(), seed=disk.files.seed))

    def _new_start(self, disk: PartitionDisk) -> StartState:
        old = disk.start
        assert old is not None
        if self.producers is not None:
            producers = self.producers()
        else:
            # Damage must not block deletion.
            producers = producers_at(
                self._base.offset, disk.files, old, self._dropped, self._epoch_at,
                is_past_damage=True,
            )  # fmt: skip
        # Every transaction below the log start has ended, so this state is empty or unset.
        producers = msgspec.structs.replace(producers, transactions=old.producers.transactions)
        members = self._configuration or Members(old.configuration, old.learners, old.generation)
        return StartState(
            base_offset=self._base.offset,
            base_own=self._base.own,
            term_before=self._term_before,
            configuration=members.voters,
            learners=members.learners,
            generation=members.generation,
            producers=producers.compressed(),
            log_start=self._log_start,
            compaction=old.compaction,
            deleted_ms=_stored_time(self._deleted_ms),
            was_emptied=self.was_emptied or msgspec.UNSET,
        )


def _stored_time(time_ms: int) -> int | msgspec.UnsetType:
    return msgspec.UNSET if time_ms < 0 else time_ms


class Reset:
    """A step that discards the whole log and restarts it from the leader's snapshot `start`."""

    __slots__ = ("_active", "_dropped", "start")

    def __init__(self, start: StartState, active: Segment, dropped: tuple[Segment, ...]) -> None:
        self.start = msgspec.structs.replace(start.compressed(), reset_under_way=False)
        self._active = active
        self._dropped = dropped

    def run(self, disk: PartitionDisk) -> None:
        """Write `start-state` with the reset flag set, then complete the reset."""
        disk.save_start(msgspec.structs.replace(self.start, reset_under_way=True))
        finish_reset(disk, self._active)
        for segment in self._dropped:
            segment.close()


class SaveCompaction:
    """A step that stores the compaction state in `start-state`, which then has format 2 or 3."""

    __slots__ = ("_has_transactions", "_state", "start")

    def __init__(self, state: CompactionState, *, has_transactions: bool = False) -> None:
        self._state = state
        self._has_transactions = has_transactions
        self.start: StartState | None = None

    def run(self, disk: PartitionDisk) -> None:
        """Write and flush `start-state`."""
        assert disk.start is not None
        self.start = msgspec.structs.replace(disk.start, compaction=self._state)
        if self._has_transactions:
            self.start = allow_transactions(self.start)
        disk.save_start(self.start)


class ReplaceSegments:
    """A step that replaces closed segments with a rewritten one."""

    __slots__ = ("_end", "_old", "new")

    def __init__(self, old: Sequence[Segment], new: RewrittenSegment, end: Position) -> None:
        """`end` is the position at which the next segment begins."""
        self.new = new
        self._old = old
        self._end = end

    def run(self, disk: PartitionDisk) -> None:
        """Move the durable mark past the old segments, then install the new one."""
        disk.pin_mark(self._end)
        self.new.install([segment.base_offset for segment in self._old])
        for segment in self._old:
            segment.close()


class SaveCaches:
    """A step that saves the active index and the producer state for a fast clean start."""

    __slots__ = ("_active", "_at", "_producers")

    def __init__(self, active: Segment, at: Position, producers: TableSnapshot | None) -> None:
        self._active = active
        self._at = at
        self._producers = producers

    def run(self, disk: PartitionDisk) -> None:
        """Write the cache files without flushing. Their CRCs reveal incomplete writes."""
        disk.sync_segment(self._active)  # the caches must not outlive the data in a power cut
        save_index(disk.files, self._active)
        if self._producers is not None:
            save_producers(disk.files, SNAPSHOT_NAME, self._producers, self._at)


def finish_reset(disk: PartitionDisk, active: Segment) -> None:
    """Complete a reset whose flag is set in `start-state`. Recovery also calls this.

    Move the durable mark, remove the segments, empty `raft-log`, and finally clear the flag.
    """
    start = disk.start
    assert start is not None
    assert start.reset_under_way
    disk.set_mark(Mark(start.base, start.base_offset, 0, clean=False))
    disk.forget_dirty()
    disk.deleted.remove_all()  # the new log may begin lower, and use the names of those segments
    disk.remove_segments(sorted({*disk.segment_bases(), *disk.cache_bases()}))
    disk.remove_producers()
    disk.replace_control(b"")
    active.create_file(disk.files).sync()
    disk.files.directory.sync()
    disk.save_start(msgspec.structs.replace(start, reset_under_way=False))


def _kind_of(step: Step) -> JobKind:
    # `SaveCaches` runs only in a shutdown, when no append waits, and one thread is fastest.
    if isinstance(step, (WriteBatches, Tail, WriteControlEntries, SegmentTimes, SaveCaches)):
        return JobKind.APPEND
    if isinstance(step, MoveBase) and step.producers is None:
        return JobKind.REBUILD
    return JobKind.REBUILD if isinstance(step, FindProducers | Reset) else JobKind.HOUSEKEEPING


class LogJob:
    """A partition's pending changes, collected by the reactor and run by one worker."""

    __slots__ = ("_closing", "_disk", "_end_mark", "_next", "flushed", "steps", "truncations")

    def __init__(
        self,
        disk: PartitionDisk,
        steps: list[Step],
        end_mark: Mark | None,
        *,
        truncations: int,
        closing: bool = False,
    ) -> None:
        self._disk = disk
        self._end_mark = end_mark
        self._next = 0
        self._closing = closing
        self.steps = steps
        self.truncations = truncations
        """The log's truncation count at creation. If it has changed, the job advances nothing."""
        self.flushed = False
        """True once the job's data is flushed and the durable mark is written."""

    @property
    def kind(self) -> JobKind:
        """The kind of the slowest step."""
        return max(map(_kind_of, self.steps), default=JobKind.APPEND)

    @property
    def has_control_entries(self) -> bool:
        """True if the job writes control entries."""
        return any(isinstance(step, WriteControlEntries) for step in self.steps)

    @property
    def damage(self) -> DamagedLog | None:
        """The first damage found while rebuilding the producer state, if any."""
        found = (step.damage for step in self.steps if isinstance(step, FindProducers))
        return next(filter(None, found), None)

    @property
    def end_mark(self) -> Mark | None:
        """The durable mark for the log end when the job was taken. None for a blank replica."""
        return self._end_mark

    def begin(self) -> Callable[[], None] | None:
        """Write the control entries if the job starts with some, followed by batches.

        Return the flush that `write` must do between the two (rule 1 of "Write order"), so that
        the caller can run it for many partitions in parallel. Both calls are optional, because
        `write` does whatever is left. Raises like `write`.
        """
        steps, first = self.steps, self._next
        if len(steps) < first + 2 or type(steps[first]) is not WriteControlEntries:
            return None
        if type(steps[first + 1]) is not WriteBatches:
            return None
        steps[first].run(self._disk)
        self._next += 1
        return self._disk.sync_control

    def write(self) -> None:
        """Run all steps, after durably raising the offset ceiling of an in-memory partition.

        Raises:
            DiskFull: Nothing is lost. Call again when there is space.
            LogDirFailed: The broker must stop.
            DamagedLog, DamagedState, ReadFailed: The replica must be quarantined.
        """
        if self._disk.ceiling is not None and self._end_mark is not None:
            self._disk.ceiling.cover(self._end_mark.position.offset)
        while self._next < len(self.steps):
            self.steps[self._next].run(self._disk)
            self._next += 1

    def files_to_sync(self) -> list[File]:
        """Return the files that need flushing, including any left unflushed by earlier jobs."""
        return self._disk.dirty_files()

    def sync(self) -> None:
        """Flush `files_to_sync` in order. If this raises LogDirFailed, the broker must stop."""
        for file in self.files_to_sync():
            file.sync()

    def mark(self) -> None:
        """Advance the durable mark. All of `files_to_sync` must have been flushed.

        Raises:
            LogDirFailed, DiskFull: Writing the mark failed.
        """
        self._disk.note_synced()
        if self._end_mark is not None:
            self._disk.put_mark(self._end_mark)
            if self._closing and self._disk.ceiling is not None:
                self._disk.ceiling.close(self._end_mark.position.offset)
        self.flushed = True
        if self._closing:
            self._disk.close()
