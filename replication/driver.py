"""One partition's log and its replicator, joined: the one place of "durable before sent".

Owns the order of things: entries go into the log, jobs carry them to disk, and only what a
finished job stored moves the commit position, which alone releases answers. The broker and
the simulator drive this same object. Must not know who waits for a commit, nor threads: `Disk`
runs jobs and calls back on the thread that owns the partition.

    append -> log (memory) -> pump -> Disk.store(job) -> job done -> log.on_job_done
           -> replicator.on_stored -> Commit -> own entries applied -> owner.on_committed

What others say goes to the replicator first, and what it asks for comes here: `perform`.

Invariants:
    D1  `committed` moves only inside the completion of a job or of a saved state, or with what
        others have acked or committed: never in the call that appended.
    D2  At most one job is in flight; what is appended meanwhile goes with the next.
    D3  A log start moves only once its own entry is committed, here or at the leader, and is
        told to the owner only once its job is done. The base never passes `committed`.
    D4  After a failed job nothing commits any more: what reached the disk is unknown.
    D5  A job that found no space has lost nothing: it is stored again, before any other. So is
        a state; what was to be said behind that is lost, as it may be on a link.
    D6  A message leaves only once every state that was to be saved before it is durable.
    D7  The replicator is told of nothing stored while a reset is not durable.
    D8  Idle means that the disk is done with it: no job and no saved state is on its way, and
        after a failure none follows. Its directory may be another's the next moment.

Source: etcd raft's `Ready` contract, the storing side; ringlog's raft-log rules, "Order on disk".
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol, assert_never

from ringlog.replication.effects import (
    Commit,
    Confirmed,
    Cut,
    Effect,
    LeaderChanged,
    LetGo,
    Read,
    Replicator,
    SaveState,
    Send,
    Taken,
)
from ringlog.replication.entries import decode_log_start, encode_log_start
from ringlog.replication.messages import Message, Payload
from ringlog.storage.errors import DiskFull
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.state.raft_log import EntryKind
from ringlog.storage.state.raft_state import RaftState
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position


class Disk(Protocol):
    """Runs what waits for a disk, and calls back later on the thread that owns the partition."""

    def store(
        self, job: LogJob, on_done: Callable[[LogJob, Exception | None], None], *, sync: bool
    ) -> None:
        """Write the job, and with `sync` flush and mark it; then call back."""

    def save_state(self, state: RaftState, on_done: Callable[[Exception | None], None]) -> None:
        """Make `raft-state` durable, then call back."""

    def read(
        self,
        plan: ReadPlan,
        on_done: Callable[[ReadResult | None, Exception | None], None],
        *,
        is_filling: bool,
    ) -> None:
        """Run `plan` where it may wait, then call back; `is_filling`: there is no hurry."""


class Group(Protocol):
    """The other replicas, and who cares for this one as a member of the group."""

    def send(self, to: str, message: Message, payload: Payload) -> None:
        """Give a message to the link of the replica in directory `to`; it may be lost."""

    def on_leader(self, leader: str | None, term: LeaderEpoch) -> None:
        """Who leads has changed, as far as is known here."""

    def on_cut(self, end: Position) -> None:
        """What was behind `end` in the log is gone: it was never committed."""

    def on_damaged(self, error: Exception) -> None:
        """Bytes that were flushed cannot be read: this replica has to be quarantined."""

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        """The answer to `Raft.confirm`."""

    def on_deadline(self, deadline_ms: int | None) -> None:
        """The deadline of the replicator is another now."""


class Owner(Protocol):
    """Who is told what became of the entries."""

    def on_taken(self, size_bytes: int) -> None:
        """A batch of another leader, `size_bytes` long, was appended and takes memory."""

    def on_stored(self, position: Position) -> None:
        """Everything before `position` is stored here, as strongly as the policy asks."""

    def on_released(self, size_bytes: int) -> None:
        """Batches of `size_bytes` together are stored, or given up: their memory is free."""

    def on_committed(self, position: Position) -> None:
        """Everything before `position` is committed."""

    def on_log_start(self, log_start: Offset, *, by_reset: bool) -> None:
        """A committed move of the log start is applied and durable.

        `by_reset`: it came with what the leader sent in place of a log that was lost or too old.
        """

    def on_disk_full(self, error: Exception) -> None:
        """A job or a state found no space. Call `Driver.retry` when there may be some."""

    def on_storage_failed(self, error: Exception) -> None:
        """A write or flush failed. Nothing will commit any more."""


class Driver:
    """Drives one partition. Owned by the partition; its thread alone may call."""

    __slots__ = (
        "_applied_own", "_deadline_ms", "_disk", "_failed", "_group", "_held", "_idle",
        "_in_flight_bytes", "_job", "_job_waits", "_log", "_move_in_flight", "_move_queued",
        "_offered", "_owner", "_queued_bytes", "_replicator", "_reset_in_flight", "_reset_queued",
        "_saves", "_saving", "_state", "_state_waits", "_sync_asked", "_sync_in_flight",
        "committed", "flushed",
    )  # fmt: skip

    def __init__(
        self,
        log: PartitionLog,
        replicator: Replicator,
        disk: Disk,
        *,
        flushed: bool,
        group: Group,
    ) -> None:
        """Join them; `attach` the owner, then `start`.

        Args:
            log: recovered, with nothing pending.
            replicator: with the commit position that recovery knows.
            disk: where jobs run.
            flushed: True when an entry counts once flushed (`flush.policy=majority`), False
                when in the page cache of the replica is enough.
            group: the other replicas.
        """
        self._log = log
        self._replicator = replicator
        self._disk = disk
        self._owner: Owner | None = None
        self.flushed = flushed
        self.committed = log.base
        # Own entries below the base were applied before they were dropped.
        self._applied_own = log.base.own
        self._job: LogJob | None = None
        self._sync_asked = False
        self._sync_in_flight = False
        self._job_waits = self._state_waits = False
        self._failed = False
        self._move_queued = False
        self._move_in_flight = False
        self._reset_queued = self._reset_in_flight = False
        self._queued_bytes = 0
        self._in_flight_bytes = 0
        self._idle: list[Callable[[], None]] = []
        self._group = group
        self._deadline_ms: int | None = None
        # Log end when the replicator was last asked to send what is new.
        self._offered = log.end
        # States to be saved are counted: how many so far, which one is on its way (0: none).
        self._saves = self._saving = 0
        self._state: RaftState | None = None
        self._held: deque[tuple[int, Send]] = deque()

    @property
    def leads(self) -> bool:
        """Whether batches may be appended here."""
        return self._replicator.leads

    @property
    def knows_commit(self) -> bool:
        """Whether it leads and `committed` is the high watermark of the group."""
        return self._replicator.knows_commit

    @property
    def stored(self) -> Position:
        """End of what is stored here, as strongly as the policy asks."""
        return self._log.durable if self.flushed else self._log.written

    @property
    def term(self) -> LeaderEpoch:
        """Term of this replica; leader epoch of what it appends."""
        return self._replicator.term

    def attach(self, owner: Owner) -> None:
        """Name who is told; once, before `start`."""
        assert self._owner is None, "a driver has one owner"
        self._owner = owner

    def start(self, now_ms: int) -> None:
        """Begin, after recovery. `now_ms` is monotonic."""
        self.perform(self._replicator.start(now_ms))

    def append(self, batch: Buffer, header: BatchHeader, now_ms: int) -> Offset:
        """Append a checked batch and return its base offset; `pump` sends it to the disk.

        `now_ms` is the wall clock, for rolling by age.
        """
        assert self._replicator.leads, "only a leader appends"
        offset = self._log.append(batch, header, leader_epoch=self.term, now_ms=now_ms)
        self._queued_bytes += len(batch)
        self._replicator.on_appended(batch, offset)
        return offset

    def propose_log_start(self, offset: Offset) -> Position:
        """Append a move of the log start and return the position where its entry ends."""
        assert self._replicator.leads, "only a leader proposes"
        assert offset <= self.committed.offset, "a log start is never above the high watermark"
        return self._log.append_own(EntryKind.LOG_START, self.term, encode_log_start(offset))

    def perform(self, effects: list[Effect]) -> None:
        """Do what an event of the replicator asks for, in order, and store what it appended."""
        self._perform(effects)
        self.pump()

    def pump(self, *, sync: bool = False) -> None:
        """Send what is pending to others, and to the disk unless a job is in flight: then next.

        `sync` flushes it, and what was only written before, whatever the policy.
        """
        self._sync_asked |= sync
        end = self._log.end
        if end is not self._offered and not self._failed:
            self._offered = end
            self._perform(self._replicator.replicate())
        deadline_ms = self._replicator.next_deadline_ms()
        if deadline_ms != self._deadline_ms:
            self._deadline_ms = deadline_ms
            self._group.on_deadline(deadline_ms)
        if self._job is not None or self._failed:
            return
        job = self._log.take_job(flush=self._sync_asked)
        if job is None:
            self._sync_asked = False
            self._tell_idle()
            return
        self._job = job
        self._in_flight_bytes, self._queued_bytes = self._queued_bytes, 0
        self._move_in_flight, self._move_queued = self._move_queued, False
        self._reset_in_flight, self._reset_queued = self._reset_queued, False
        # Raft's own facts are flushed under every policy.
        self._sync_in_flight = self.flushed or self._sync_asked or job.has_own
        self._sync_asked = False
        self._disk.store(job, self._on_job_done, sync=self._sync_in_flight)

    def retry(self) -> None:
        """Store once more what found no space; D5."""
        if self._state_waits:
            self._state_waits = False
            self._save_newest()
        if self._job is not None and self._job_waits:
            self._job_waits = False
            self._disk.store(self._job, self._on_job_done, sync=self._sync_in_flight)

    def abandon(self) -> None:
        """Store nothing more; what waits for space is given up.

        For a partition that goes, and for a stop that must not wait for space.
        """
        self._failed = True
        if self._state_waits:
            self._state_waits, self._saving = False, 0
        if self._job_waits:
            self._job_waits, self._job = False, None
            self._release(self._in_flight_bytes)
        self._release_queued()
        self._tell_idle()

    @property
    def waits_for_space(self) -> bool:
        """Whether a job or a state is kept until there is space."""
        return self._job_waits or self._state_waits

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call back once nothing is in flight or pending (D8), perhaps at once; in order.

        After a failure pending entries stay where they are and do not count.
        """
        self._idle.append(callback)
        self.pump()
        if self._failed:
            self._tell_idle()

    def close_job(self) -> LogJob:
        """Return the job that closes the log with a clean mark. Call when idle; nothing follows."""
        assert self._job is None, "D2"
        assert not self._saving, "D8"
        self._failed = True
        return self._log.close_job()

    def _on_job_done(self, job: LogJob, error: Exception | None) -> None:
        if isinstance(error, DiskFull) and not self._failed:
            self._job_waits = True
            if not self._state_waits:  # one retry is for both
                self._told_owner().on_disk_full(error)
            return
        self._job = None
        if error is not None:
            self._fail(error)
            return
        self._log.on_job_done(job)
        moved, self._move_in_flight = self._move_in_flight, False
        was_reset, self._reset_in_flight = self._reset_in_flight, False
        self._release(self._in_flight_bytes)
        if not self._log.is_resetting:
            stored = self.stored
            self._told_owner().on_stored(stored)
            self._perform(self._replicator.on_stored(stored))
        if moved or was_reset:
            self._told_owner().on_log_start(self._log.log_start, by_reset=not moved)
        if job.damage is not None:
            self._group.on_damaged(job.damage)
        self.pump()
        if self._failed:
            self._tell_idle()

    def _fail(self, error: Exception) -> None:
        self._failed = True
        self._release(self._in_flight_bytes)
        self._release_queued()
        if not isinstance(error, DiskFull):  # then it was abandoned, and the disk is sound
            self._told_owner().on_storage_failed(error)
        self._tell_idle()

    def _release(self, size_bytes: int) -> None:
        self._in_flight_bytes = 0
        self._told_owner().on_released(size_bytes)

    def _release_queued(self) -> None:
        size_bytes, self._queued_bytes = self._queued_bytes, 0
        self._told_owner().on_released(size_bytes)

    def _perform(self, effects: list[Effect]) -> None:  # noqa: C901  one case an effect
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
                case Taken():
                    self._queued_bytes += effect.size_bytes
                    self._told_owner().on_taken(effect.size_bytes)
                case Confirmed():
                    self._group.on_confirmed(effect.ticket, ok=effect.ok)
                case Cut():
                    self._cut(effect)
                case LetGo():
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
                self._state_waits = True
                self._held.clear()
                if not self._job_waits:
                    self._told_owner().on_disk_full(error)
                return
            number, self._saving = self._saving, 0
            if error is not None:
                self._fail(error)
            elif self._failed:
                self._tell_idle()
            else:
                self._on_saved(state, number)

        self._disk.save_state(state, saved)

    def _on_saved(self, state: RaftState, number: int) -> None:
        if number < self._saves:
            self._save_newest()
        while self._held and self._held[0][0] <= number:
            send = self._held.popleft()[1]
            self._group.send(send.to, send.message, send.payload)
        self.perform(self._replicator.on_state_saved(state))

    def _send(self, send: Send) -> None:
        if self._saving:
            self._held.append((self._saves, send))
        elif not self._failed:
            self._group.send(send.to, send.message, send.payload)

    def _read(self, request: Read) -> None:
        def done(result: ReadResult | None, error: Exception | None) -> None:
            if self._failed:
                return
            # Without a result the log changed under the plan.
            found = result or ReadResult(b"", request.position.offset)
            if error is not None:
                self._group.on_damaged(error)
            data = found.data if error is None else None
            self._perform(self._replicator.on_read(request, data, found.next_offset))

        plan = self._log.plan_read(
            request.position.offset, request.max_bytes, end=request.limit, from_base=True
        )
        assert plan is not None, "what is not written yet is read from memory"
        self._disk.read(plan, done, is_filling=request.is_filling)

    def _cut(self, cut: Cut) -> None:
        if cut.is_reset:
            self._applied_own = cut.end.own
            # The log start comes with the reset, and is told once that is durable.
            self._reset_queued, self._move_queued = True, False
        self._group.on_cut(cut.end)

    def _commit(self, position: Position) -> None:
        assert position > self.committed, f"commit {position} is not above {self.committed}"
        self.committed = position
        if position.own > self._applied_own:
            self._apply_own_entries(position.own)
        self._told_owner().on_committed(position)

    def _apply_own_entries(self, end_own: int) -> None:
        entries = self._log.raft_log.entries
        first = self._log.raft_log.base.own
        for entry in entries[max(self._applied_own - first, 0) : end_own - first]:
            if entry.kind is EntryKind.LOG_START:
                self._move_log_start(decode_log_start(entry.body))
        self._applied_own = end_own
        # Not only behind a move: a restart, a reset and a cut can leave such segments too, and an
        # own entry commits after each. A move goes first, since it may free what a roll needs.
        self._drop_deleted()

    def _move_log_start(self, log_start: Offset) -> None:
        # After a restart the entries kept commit once more; a move is never undone.
        if log_start > self._log.log_start:
            self._log.move_log_start(log_start)
            self._move_queued = True

    def _drop_deleted(self) -> None:
        if self.committed.offset >= self._log.log_start:
            self._log.drop_deleted()

    def _tell_idle(self) -> None:
        if self._job is not None or self._saving:
            return
        while self._idle:
            self._idle.pop(0)()

    def _told_owner(self) -> Owner:
        assert self._owner is not None, "attach comes before start"
        return self._owner
