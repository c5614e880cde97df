"""The driver that connects a partition's Raft state machine to its log, disk and peers.

Entries are appended to the log in memory and written by disk jobs. An entry counts towards a commit
only after its job has finished:

    append -> log (memory) -> pump -> Disk.store(job) -> job done -> log.on_job_done
           -> replicator.on_stored -> Commit -> control entries applied -> owner.on_committed

Messages from peers go to the replicator, and the effects that it returns go to `perform`. The
broker and the simulator use the same driver. All calls and callbacks run on the thread that owns
the partition.

- `committed` never advances during `append`. It advances when a job or a state save completes, or
  when a peer reports an ack or a commit.
- At most one job is in flight. Entries appended in the meantime go into the next job. For a small
  append, an entry in the shared journal takes the place of the job.
- The log start offset moves only after its control entry is committed, here or on the leader. The
  owner is notified after the move is durable. The log's base never passes `committed`.
- Nothing commits after a job fails, because the contents of the disk are then unknown.
- A job that fails because the disk is full is kept, and retried before any other job. So is a state
  save, but the messages that were waiting for it are dropped, as the network might drop them.
- A message is sent only after all state saves requested before it are durable.
- The replicator is not notified of stored entries while a log reset is not yet durable.
- The driver is idle when no job, state save or removal of deleted segments is in flight. After a
  failure it starts no more, so once it is idle the partition's directory can be reused. By then its
  journaled batches are in their segment, or the journal has taken them over.

This corresponds to the caller's side of the `Ready` contract in etcd's raft library. See also
docs/internals/storage.md, "Write order".
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol, assert_never

from ringlog.replication.effects import (
    AdvanceLogStart,
    BatchReceived,
    Commit,
    Confirmed,
    Effect,
    LeaderChanged,
    Read,
    Replicator,
    SaveState,
    Send,
    Truncated,
)
from ringlog.replication.entries import decode_log_start, encode_log_start
from ringlog.replication.messages import Message, Payload
from ringlog.storage.errors import DiskFull
from ringlog.storage.journal.format import Entry
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position


class Disk(Protocol):
    """Asynchronous disk operations. Callbacks run on the thread that owns the partition."""

    def store(
        self, job: LogJob, on_done: Callable[[LogJob, Exception | None], None], *, sync: bool
    ) -> None:
        """Write the job and call `on_done`. With `sync`, also flush and set the durable mark."""

    def save_state(self, state: RaftState, on_done: Callable[[Exception | None], None]) -> None:
        """Write and flush `raft-state`, then call `on_done`."""

    def read(
        self,
        plan: ReadPlan,
        on_done: Callable[[ReadResult | None, Exception | None], None],
        *,
        is_filling: bool,
    ) -> None:
        """Run a read plan on a thread that may block, then call `on_done`.

        `is_filling` marks a low-priority read for a replica that is copying the whole log.
        """


class Journal(Protocol):
    """The broker's shared journal."""

    max_entry_bytes: int

    def offer(self, driver: Driver) -> bool:
        """Return True to call `take_for_journal` or `pump` later, or False to decline."""

    def adopt(self, entry: Entry, batches: bytes) -> None:
        """Take over journaled batches that the driver will not write to their segment."""


class Remover(Protocol):
    """The broker's queue for removing the files of deleted segments."""

    def add(self, driver: Driver) -> None:
        """Run what `take_removal` returns, until that is None."""


class Group(Protocol):
    """The driver's interface to the Raft group: the transport and Raft event callbacks."""

    def send(self, to: str, message: Message, payload: Payload) -> None:
        """Send a message to the replica with directory UUID `to`. The message may be lost."""

    def on_leader(self, leader: str | None, term: LeaderEpoch) -> None:
        """Handle a change of the known leader. `leader` is None if no leader is known."""

    def on_truncated(self, end: Position) -> None:
        """Handle the removal of the uncommitted entries after `end` from the log."""

    def on_damaged(self, error: Exception) -> None:
        """Handle unreadable flushed data, which requires this replica to be quarantined."""

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        """Handle the result of a `Raft.confirm` call."""

    def on_deadline(self, deadline_ms: int | None) -> None:
        """Reschedule the replicator's timer for `deadline_ms`, or cancel it if that is None."""


class Owner(Protocol):
    """Callbacks through which the driver reports progress to its partition."""

    def on_batch_received(self, size_bytes: int) -> None:
        """Account for the memory of a batch that was received from the leader and appended."""

    def on_stored(self, position: Position) -> None:
        """Note that entries before `position` are stored locally, as `flush.policy` requires."""

    def on_released(self, size_bytes: int) -> None:
        """Release the memory accounted for batches that have been stored or dropped."""

    def on_committed(self, position: Position) -> None:
        """Note that all entries before `position` are committed."""

    def on_log_start(self, log_start: Offset, *, by_reset: bool) -> None:
        """Note that a committed move of the log start offset has become durable.

        `by_reset` is True if the offset came from a leader's reset of a lost or outdated log.
        """

    def on_disk_full(self, error: Exception) -> None:
        """Handle a write that failed on a full disk. Call `Driver.retry` when space is free."""

    def on_storage_failed(self, error: Exception) -> None:
        """Handle a failed write or flush, after which nothing more will commit."""


class Driver:
    """Executes the Raft effects of one partition. Only the partition's thread may call it."""

    __slots__ = (
        "_applied_control",
        "_deadline_ms",
        "_deferred_sends",
        "_disk",
        "_failed",
        "_group",
        "_idle",
        "_in_flight_bytes",
        "_is_journaling",
        "_is_removing",
        "_is_tail_adopted",
        "_job",
        "_job_needs_space",
        "_journal",
        "_log",
        "_move_in_flight",
        "_move_queued",
        "_on_tail_written",
        "_owner",
        "_queued_bytes",
        "_remover",
        "_replicated_end",
        "_replicator",
        "_reset_in_flight",
        "_reset_queued",
        "_saves",
        "_saving",
        "_state",
        "_state_needs_space",
        "_sync_in_flight",
        "_sync_requested",
        "committed",
        "flushed",
    )  # fmt: skip

    def __init__(
        self,
        log: PartitionLog,
        replicator: Replicator,
        disk: Disk,
        *,
        flushed: bool,
        group: Group,
        journal: Journal | None = None,
        remover: Remover | None = None,
    ) -> None:
        """Create the driver. Call `attach` and then `start` before using it.

        Args:
            log: The recovered log, with no pending writes.
            replicator: The Raft state machine, with the commit position found by recovery.
            disk: The executor for disk jobs.
            flushed: True if an entry counts as stored only after a flush (`flush.policy=majority`),
                False if writing it to the page cache is enough.
            group: The connection to the other replicas.
            journal: The journal for small appends, if the log is on the disk that has it.
            remover: Without one, the files of a large deletion stay on the disk.
        """
        self._remover = remover
        self._is_removing = False
        self._journal = journal
        self._is_journaling = False
        self._is_tail_adopted = False
        self._on_tail_written: Callable[[], None] | None = None
        self._log = log
        self._replicator = replicator
        self._disk = disk
        self._owner: Owner | None = None
        self.flushed = flushed
        self.committed = log.base
        # Control entries below the base were applied before they were deleted.
        self._applied_control = log.base.own
        self._job: LogJob | None = None
        self._sync_requested = False
        self._sync_in_flight = False
        self._job_needs_space = self._state_needs_space = False
        self._failed = False
        self._move_queued = False
        self._move_in_flight = False
        self._reset_queued = self._reset_in_flight = False
        self._queued_bytes = 0
        self._in_flight_bytes = 0
        self._idle: list[Callable[[], None]] = []
        self._group = group
        self._deadline_ms: int | None = None
        # The log end at the last call to `replicator.replicate`.
        self._replicated_end = log.end
        # State saves are numbered. `_saves` is the last one requested, and `_saving` is the one in
        # flight, or 0.
        self._saves = self._saving = 0
        self._state: RaftState | None = None
        self._deferred_sends: deque[tuple[int, Send]] = deque()

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader and accepts new batches."""
        return self._replicator.leads

    @property
    def knows_commit(self) -> bool:
        """Whether this replica is the leader and `committed` is known to be up to date."""
        return self._replicator.knows_commit

    @property
    def stored(self) -> Position:
        """The end of the locally stored entries: flushed or written, as `flush.policy` says."""
        return self._log.durable if self.flushed else self._log.written

    @property
    def term(self) -> LeaderEpoch:
        """The current Raft term, which is also the leader epoch of appended batches."""
        return self._replicator.term

    def attach(self, owner: Owner) -> None:
        """Set the owner that receives callbacks. Call this once, before `start`."""
        assert self._owner is None, "the driver already has an owner"
        self._owner = owner

    def start(self, now_ms: int) -> None:
        """Start the replicator after recovery. `now_ms` is monotonic time."""
        self.perform(self._replicator.start(now_ms))
        self._request_removal()

    def append(self, batch: Buffer, header: BatchHeader, now_ms: int) -> Offset:
        """Append a validated batch in memory and return its base offset.

        Call `pump` to write and replicate the batch. `now_ms` is wall-clock time, which is used to
        roll segments by age.
        """
        assert self._replicator.leads, "only a leader may append batches"
        if effects := self._replicator.before_append():
            self._perform(effects)
        offset = self._log.append(batch, header, leader_epoch=self.term, now_ms=now_ms)
        self._queued_bytes += len(batch)
        self._replicator.on_appended(batch, offset)
        return offset

    def propose_log_start(self, offset: Offset) -> Position:
        """Append a control entry that moves the log start, and return its end position."""
        assert self._replicator.leads, "only a leader may move the log start offset"
        assert offset <= self.committed.offset, (
            "the log start offset must not exceed the high watermark"
        )
        self._perform(self._replicator.before_append())
        return self._log.append_own(EntryKind.LOG_START, self.term, encode_log_start(offset))

    def perform(self, effects: list[Effect]) -> None:
        """Execute the replicator's effects in order, then call `pump`."""
        if effects:
            self._perform(effects)
        self.pump()

    def pump(self, *, sync: bool = False) -> None:
        """Send new entries to the followers, and start a disk job unless one is in flight.

        With `sync`, the next job flushes everything written so far, regardless of `flush.policy`.
        """
        self._sync_requested |= sync
        end = self._log.end
        if end is not self._replicated_end and not self._failed:
            self._replicated_end = end
            if effects := self._replicator.replicate():
                self._perform(effects)
        deadline_ms = self._replicator.next_deadline_ms()
        if deadline_ms != self._deadline_ms:
            self._deadline_ms = deadline_ms
            self._group.on_deadline(deadline_ms)
        if self._job is not None or self._is_journaling or self._failed:
            return
        if self._log.has_pending() or self._sync_requested or self._idle:
            self._start_write()

    def _start_write(self) -> None:
        if self._journal is not None and self._may_journal() and self._journal.offer(self):
            return
        has_tail = self._log.tail is not None
        job = self._log.take_job(
            flush=self._sync_requested or (has_tail and bool(self._idle)), will_flush=self.flushed
        )
        if job is None:
            self._sync_requested = False
            if self._idle:
                self._notify_idle()
            return
        self._job = job
        self._in_flight_bytes, self._queued_bytes = self._queued_bytes, 0
        self._move_in_flight, self._move_queued = self._move_queued, False
        self._reset_in_flight, self._reset_queued = self._reset_queued, False
        # Control entries and journaled batches are flushed under every flush policy.
        self._sync_in_flight = (
            self.flushed or self._sync_requested or has_tail or job.has_control_entries
        )
        self._sync_requested = False
        self._disk.store(job, self._on_job_done, sync=self._sync_in_flight)

    def _may_journal(self) -> bool:
        assert self._journal is not None
        if not self.flushed or self._sync_requested or self._idle:
            return False
        return self._log.may_journal(self._journal.max_entry_bytes)

    def take_for_journal(self) -> tuple[Entry, bytes] | None:
        """Return the pending batches, or None if they have come to need a job since the offer."""
        if self._job is not None or self._failed or not self._may_journal():
            self.pump()
            return None
        self._is_journaling = True
        self._in_flight_bytes, self._queued_bytes = self._queued_bytes, 0
        return self._log.take_for_journal()

    def on_journaled(self, error: Exception | None) -> None:
        """Handle the end of the write that has the batches from `take_for_journal`."""
        self._is_journaling = False
        if error is None:
            self._log.on_journaled()
            self._report_stored()
        elif isinstance(error, DiskFull):
            # The batches are in the tail, so the next job stores them.
            self._release(self._in_flight_bytes)
            self._sync_requested = True
        else:
            self._fail(error)
        self.pump()
        if self._failed:
            self._notify_idle()

    def write_tail(self, on_done: Callable[[], None]) -> bool:
        """Flush the journaled batches in their segment, or else give them to `Journal.adopt`.

        Return False, and never call `on_done`, if there are none.
        """
        if self._log.tail is None or self._is_tail_adopted:
            return False
        self._on_tail_written = on_done
        self.pump(sync=True)
        return True

    def _notify_tail_written(self) -> None:
        on_done, self._on_tail_written = self._on_tail_written, None
        if on_done is not None:
            on_done()

    def _request_removal(self) -> None:
        if self._remover is not None and self._log.deleted:
            self._remover.add(self)

    def take_removal(self) -> Callable[[], None] | None:
        """Return a call for a worker that removes some deleted segments, if there are any.

        A partition that is closing leaves them, for the next start or for its own removal.
        """
        if self._failed or self._idle or not self._log.deleted:
            return None
        self._is_removing = True
        return self._log.deleted.remove_piece

    def on_removed(self, error: Exception | None) -> None:
        """Handle the end of the call from `take_removal`."""
        self._is_removing = False
        if self._failed:
            self._notify_idle()
        elif error is None or isinstance(error, DiskFull):
            self.pump()
        else:
            self._fail(error)

    def retry(self) -> None:
        """Retry the job and the state save that failed because the disk was full."""
        if self._state_needs_space:
            self._state_needs_space = False
            self._save_newest()
        if self._job is not None and self._job_needs_space:
            self._job_needs_space = False
            self._disk.store(self._job, self._on_job_done, sync=self._sync_in_flight)

    def abandon(self) -> None:
        """Stop writing, and drop any writes that are waiting for disk space.

        Used when the partition is removed, or when a shutdown must not wait for disk space.
        """
        self._failed = True
        if self._state_needs_space:
            self._state_needs_space, self._saving = False, 0
        if self._job_needs_space:
            self._job_needs_space, self._job = False, None
            self._release(self._in_flight_bytes)
        self._release_queued()
        self._notify_idle()

    @property
    def waits_for_space(self) -> bool:
        """Whether a job or a state save is waiting for free disk space."""
        return self._job_needs_space or self._state_needs_space

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` when no write is in flight or pending, possibly immediately.

        Callbacks run in the order in which they were added. After a failure, pending entries are
        never written and do not delay the callback.
        """
        self._idle.append(callback)
        self.pump()
        if self._failed:
            self._notify_idle()

    def close_job(self) -> LogJob:
        """Return the final job, which closes the log and records a clean shutdown.

        The driver must be idle, and writes nothing after this call.
        """
        assert self._job is None, "a job is still in flight"
        assert not self._saving, "a state save is still in flight"
        self._failed = True
        return self._log.close_job()

    def _on_job_done(self, job: LogJob, error: Exception | None) -> None:
        if isinstance(error, DiskFull) and not self._failed:
            self._job_needs_space = True
            self._request_removal()  # the job's own deletion may free the space that it needs
            if not self._state_needs_space:  # one `retry` call covers both
                self._require_owner().on_disk_full(error)
            return
        self._job = None
        if error is not None:
            self._fail(error)
            return
        self._log.on_job_done(job)
        self._request_removal()
        moved, self._move_in_flight = self._move_in_flight, False
        was_reset, self._reset_in_flight = self._reset_in_flight, False
        self._report_stored()
        if self._log.tail is None:
            self._notify_tail_written()
        if moved or was_reset:
            self._require_owner().on_log_start(self._log.log_start, by_reset=not moved)
        if job.damage is not None:
            self._group.on_damaged(job.damage)
        self.pump()
        if self._failed:
            self._notify_idle()

    def _report_stored(self) -> None:
        owner = self._require_owner()
        size_bytes, self._in_flight_bytes = self._in_flight_bytes, 0
        owner.on_released(size_bytes)
        if not self._log.is_resetting:
            stored = self.stored
            owner.on_stored(stored)
            self._perform(self._replicator.on_stored(stored))

    def _fail(self, error: Exception) -> None:
        self._failed = True
        self._release(self._in_flight_bytes)
        self._release_queued()
        if not isinstance(error, DiskFull):  # DiskFull only gets here after `abandon`
            self._require_owner().on_storage_failed(error)
        self._notify_idle()

    def _release(self, size_bytes: int) -> None:
        self._in_flight_bytes = 0
        self._require_owner().on_released(size_bytes)

    def _release_queued(self) -> None:
        size_bytes, self._queued_bytes = self._queued_bytes, 0
        self._require_owner().on_released(size_bytes)

    def _perform(self, effects: list[Effect]) -> None:  # noqa: C901  one case per effect type
        for effect in effects:
            match effect:
                case Send():
                    self._send(effect)
                case Commit():
                    self._commit(effect.position)
                case SaveState():
                    self._save(effect.state)
                case Read():
                    self._read(effect)
                case BatchReceived():
                    self._queued_bytes += effect.size_bytes
                    self._require_owner().on_batch_received(effect.size_bytes)
                case Confirmed():
                    self._group.on_confirmed(effect.ticket, ok=effect.ok)
                case Truncated():
                    self._on_truncated(effect)
                case AdvanceLogStart():
                    self._move_log_start(effect.log_start)
                    self._drop_deleted()
                case LeaderChanged():
                    self._group.on_leader(effect.leader, effect.term)
                case _:
                    assert_never(effect)

    def _save(self, state: RaftState) -> None:
        if self._failed:
            return
        self._saves += 1
        self._state = state
        if not self._saving:
            self._save_newest()

    def _save_newest(self) -> None:
        state, self._saving = self._state, self._saves
        assert state is not None

        def saved(error: Exception | None) -> None:
            if isinstance(error, DiskFull) and not self._failed:
                self._state_needs_space = True
                self._deferred_sends.clear()
                if not self._job_needs_space:
                    self._require_owner().on_disk_full(error)
                return
            number, self._saving = self._saving, 0
            if error is not None:
                self._fail(error)
            elif self._failed:
                self._notify_idle()
            else:
                self._on_saved(state, number)

        self._disk.save_state(state, saved)

    def _on_saved(self, state: RaftState, number: int) -> None:
        if number < self._saves:
            self._save_newest()
        while self._deferred_sends and self._deferred_sends[0][0] <= number:
            send = self._deferred_sends.popleft()[1]
            self._group.send(send.to, send.message, send.payload)
        self.perform(self._replicator.on_state_saved(state))

    def _send(self, send: Send) -> None:
        if self._saving:
            self._deferred_sends.append((self._saves, send))
        elif not self._failed:
            self._group.send(send.to, send.message, send.payload)

    def _read(self, request: Read) -> None:
        def done(result: ReadResult | None, error: Exception | None) -> None:
            if self._failed:
                return
            # There is no result if the log changed after the read was planned.
            found = result or ReadResult(b"", request.position.offset)
            if error is not None:
                self._group.on_damaged(error)
            data = found.data if error is None else None
            self._perform(self._replicator.on_read(request, data, found.next_offset))

        plan = self._log.plan_read(
            request.position.offset, request.max_bytes, end=request.limit, from_base=True
        )
        assert plan is not None, "unwritten batches must be served from the entry cache"
        self._disk.read(plan, done, is_filling=request.is_filling)

    def _on_truncated(self, cut: Truncated) -> None:
        if cut.is_reset:
            self._applied_control = cut.end.own
            # A reset brings its own log start offset, which is reported when the reset is durable.
            self._reset_queued, self._move_queued = True, False
        self._group.on_truncated(cut.end)

    def _commit(self, position: Position) -> None:
        assert position > self.committed, f"commit {position} is not above {self.committed}"
        self.committed = position
        if position.own > self._applied_control:
            self._apply_control_entries(position.own)
        self._require_owner().on_committed(position)

    def _apply_control_entries(self, end_own: int) -> None:
        entries = self._log.raft_log.entries
        first = self._log.raft_log.base.own
        for entry in entries[max(self._applied_control - first, 0) : end_own - first]:
            if entry.kind is EntryKind.LOG_START:
                self._move_log_start(decode_log_start(entry.body))
        self._applied_control = end_own
        # A restart, reset or truncation can also leave segments of deleted records, and a control
        # entry commits after each of those, so check even if the log start did not move. Moves are
        # applied first because they may free the space needed to roll a segment.
        self._drop_deleted()

    def _move_log_start(self, log_start: Offset) -> None:
        # Retained entries are committed again after a restart, so ignore moves backwards.
        if log_start > self._log.log_start:
            self._log.move_log_start(log_start)
            self._move_queued = True

    def _drop_deleted(self) -> None:
        if self.committed.offset >= self._log.log_start:
            self._log.drop_deleted()

    def _notify_idle(self) -> None:
        if self._job is not None or self._is_journaling or self._saving or self._is_removing:
            return
        if self._log.tail is not None and not self._is_tail_adopted:
            assert self._failed, "only a driver that writes no more is idle with a tail"
            assert self._journal is not None
            self._is_tail_adopted = True
            self._journal.adopt(*self._log.tail.as_one_entry())
            self._notify_tail_written()
        while self._idle:
            self._idle.pop(0)()

    def _require_owner(self) -> Owner:
        assert self._owner is not None, "attach() must be called before start()"
        return self._owner
