"""One open partition as the handlers see it: produce, fetch readiness, log start, waiters.

Owns the rules between a request and the log: what is appended, when an answer may go out, what
may be read. Must not know sockets, requests or disks: `replication.driver` stores and commits,
and a wait is any object with `ended`.

Invariants:
    P1  A wait for a commit ends well only when the commit position has reached its end, of this
        replica's own time as leader; a duplicate waits for its original just the same.
    P2  Nothing at or above the high watermark is readable.
    P3  Once `closed_by` is set no request gets in, and every wait has ended.
    P4  A delete of records ends well only when its move of the log start is committed, applied
        and durable. One that is repeated on a full disk does not wait for `start-state`.
    P5  When this replica ceases to lead every wait ends: the outcome is unknown.
    P6  A confirmation ends well only if this replica led after it was asked for.
    P7  Who waits for records hears of them once they are committed and written here, whichever
        comes last: a majority can be faster than this disk.

Source: Kafka's `Partition` and `DelayedProduce`; KIP-107 (delete records); KIP-207 (a leader
that does not know its high watermark); Raft section 8 (reads of a leader).
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple, Protocol

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.replicas.purgatory import CommitWaits
from ringlog.broker.replicas.raft_group import ReplicaGroup
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.client.errors import BrokerError, NotLeader, RequestTimedOut
from ringlog.replication.driver import Driver
from ringlog.storage.errors import (
    BadTimestamp,
    CorruptBatch,
    OffsetOutOfRange,
    StorageError,
    TooLarge,
)
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.write_job import LogJob
from ringlog.storage.records.batch import BatchHeader, check_for_append
from ringlog.storage.types import Buffer, Offset, Position, TopicPartition

MAX_TIME_MS = 1 << 62


class Wait(Protocol):
    """Somebody waits for a commit or a log start."""

    def ended(self, error: BrokerError | None) -> None:
        """What was waited for has come, or with `error` never will. Called once."""


class Listener(Protocol):
    """Who is told about every partition: the host."""

    def on_released(self, size_bytes: int) -> None:
        """Batches of `size_bytes` together are stored, or given up."""

    def on_readable(self, partition: "Partition", size_bytes: int) -> None:
        """Batches of `size_bytes` together can be read now."""

    def on_log_start(self, partition: "Partition", log_start: Offset, *, cause: str) -> None:
        """The log start moved; `cause` is who moved it, as far as this replica knows."""

    def on_disk_full(self, partition: "Partition", error: Exception) -> None:
        """A job found no space: call `Partition.retry` when there may be some."""

    def on_storage_failed(self, partition: "Partition", error: Exception) -> None:
        """A write or flush failed."""

    def on_taken(self, partition: "Partition", size_bytes: int) -> None:
        """A batch of a leader was appended here and waits to be stored."""

    def on_leader(self, partition: "Partition") -> None:
        """Who leads has changed, as far as is known here."""

    def on_damaged(self, partition: "Partition", error: Exception) -> BrokerError:
        """Bytes that were flushed cannot be read. Returns what to answer."""


class Produced(NamedTuple):
    """A batch that is in the log, or was already. It is not committed yet."""

    base_offset: Offset
    end: Position
    """Commit position from which on it may be answered."""
    is_duplicate: bool


class Partition:
    """Owned by `broker.replicas.manager`, on the reactor thread. It is the `Owner` of its driver.

    Attributes:
        closed_by: why no request gets in any more, or None.
        group: its replica among the others.
        is_abandoned: whether it stores nothing more; such a log gets no clean mark.
    """

    __slots__ = (
        "_commit_waits", "_confirm_waits", "_driver", "_listener", "_log_start_waits",
        "_proposed_log_start", "_retained_from", "_stored_waits", "_tickets", "_unreadable",
        "_was_leader", "closed_by", "group", "is_abandoned", "key", "log", "settings", "topic_uuid",
    )  # fmt: skip

    def __init__(
        self,
        key: TopicPartition,
        topic_uuid: bytes,
        *,
        log: PartitionLog,
        driver: Driver,
        group: ReplicaGroup,
        settings: TopicSettings,
        listener: Listener,
    ) -> None:
        self.key = key
        self.topic_uuid = topic_uuid
        self.log = log
        self.settings = settings
        self.closed_by: BrokerError | None = None
        self.is_abandoned = False
        self.group = group
        self._driver = driver
        self._listener = listener
        self._was_leader = False
        self._commit_waits: CommitWaits[Wait] = CommitWaits()
        self._stored_waits: CommitWaits[Wait] = CommitWaits()
        self._confirm_waits: dict[int, Wait] = {}
        self._tickets = 0
        self._log_start_waits: CommitWaits[Wait] = CommitWaits()
        self._proposed_log_start = log.log_start
        self._retained_from: Offset | None = None  # the log start that retention here wanted last
        # (end offset, bytes) of batches that cannot be read yet, to tell waiting fetches.
        self._unreadable: deque[tuple[Offset, int]] = deque()
        driver.attach(self)
        group.attach(driver, self)

    @property
    def high_watermark(self) -> Offset:
        """First offset not committed (exclusive end of what may be read)."""
        return self._driver.committed.offset

    @property
    def readable_end(self) -> Offset:
        """First offset that cannot be read here: not committed, or not written yet."""
        return min(self.high_watermark, self.log.written.offset)

    @property
    def commit_waits(self) -> int:
        """Number of waits for a commit, or for a flush."""
        return len(self._commit_waits) + len(self._stored_waits)

    @property
    def leader_epoch(self) -> int:
        """Term this replica is in."""
        return self._driver.term

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads, so that requests are for it."""
        return self.group.is_leader

    @property
    def is_handing_over(self) -> bool:
        """Whether it leads, and leadership is on its way to another replica."""
        return self.group.is_handing_over

    @property
    def is_ready(self) -> bool:
        """Whether it leads and knows its high watermark."""
        return self._driver.knows_commit

    def start(self) -> None:
        """Begin to replicate."""
        self.group.start()

    def check_open(self) -> None:
        """Raise what closed it, if something did."""
        if self.closed_by is not None:
            raise self.closed_by

    # -- produce ---------------------------------------------------------------------------

    def produce(self, batch: Buffer, now_ms: int) -> Produced:
        """Check one batch and append it; nothing is stored before `pump`.

        Args:
            batch: exactly one record batch.
            now_ms: wall clock, milliseconds since 1970.

        Raises:
            CorruptBatch, TooLarge, BadTimestamp: it fails a check.
            SequenceError, ProducerFenced: it is out of its producer's sequence.
            NotLeader: no leader yet, or another one.
            BrokerError: the partition is closed.
        """
        self._check_leads()
        log = self.log
        if not log.knows_producers:
            raise NotLeader(
                f"this broker still reads who has sent what to partition {self.key}",
                hint="try again in a moment",
            )
        header = self._checked(batch, now_ms)
        original = log.producers.check(header)
        if original is not None:
            end = Offset(original + header.last_offset_delta + 1)
            return Produced(original, Position(end, 0), is_duplicate=True)
        base_offset = self._driver.append(batch, header, now_ms)
        end = Offset(base_offset + header.last_offset_delta + 1)
        self._unreadable.append((end, header.size_bytes))
        return Produced(base_offset, Position(end, 0), is_duplicate=False)

    def _checked(self, batch: Buffer, now_ms: int) -> BatchHeader:
        """The header of a batch that passes all checks, or that was stored when it did.

        A retry hears of its original even if size or clock are judged otherwise by now: a refusal
        would say for certain that it is not stored.
        """
        max_bytes = self.settings.log.max_batch_bytes
        try:
            return check_for_append(batch, max_bytes=max_bytes, now_ms=now_ms)
        except (TooLarge, BadTimestamp):
            with suppress(StorageError):
                header = check_for_append(batch, max_bytes=len(batch), now_ms=MAX_TIME_MS)
                if self.log.producers.check(header) is not None:
                    return header
            raise
        except CorruptBatch as error:
            raise CorruptBatch(
                f"a batch for partition {self.key} is not whole: {error}",
                hint=error.hint
                or "it came as it was sent, so it was damaged before: send the "
                "records anew, and look at that machine's memory if it happens again",
            ) from error

    def pump(self, *, sync: bool = False) -> None:
        """Send what was appended to the disk. `sync`: flush it whatever the policy."""
        self._driver.pump(sync=sync)

    def await_commit(self, end: Position, wait: Wait) -> None:
        """End `wait` once `end`, of a batch produced here, is committed; perhaps at once."""
        self._commit_waits.add(end, wait)
        if end <= self._driver.committed:
            # A duplicate of a batch that is committed already.
            _end_well(self._commit_waits.release(self._driver.committed))

    def await_stored(self, end: Position, wait: Wait) -> None:
        """End `wait` once `end`, of a batch produced here, is stored on this replica."""
        self._stored_waits.add(end, wait)
        if end <= self._driver.stored:
            _end_well(self._stored_waits.release(self._driver.stored))

    # -- read ------------------------------------------------------------------------------

    def readable_from(self, offset: Offset) -> bool:
        """Whether something at `offset` may be read now; False: it may come.

        Raises:
            OffsetOutOfRange: below the log start, or above the log end.
            OffsetNotAvailable: the high watermark is not known yet.
            BrokerError: the partition is closed.
        """
        self.check_open()
        high_watermark = self.high_watermark
        log_start = self.log.log_start
        if not self._driver.knows_commit or high_watermark < log_start:
            # After a restart committed offsets exist, but this replica does not know which.
            raise self.group.not_available()
        if log_start <= offset < high_watermark:
            return True
        if offset < log_start or offset > self.log.end.offset:
            raise OffsetOutOfRange(offset, log_start, high_watermark, of=str(self.key))
        return False

    def confirm(self, wait: Wait) -> None:
        """End `wait` once it is sure that this replica leads and knows what is committed.

        It ends with OffsetNotAvailable when that cannot be told; perhaps at once.
        """
        self.check_open()
        self._tickets += 1
        self._confirm_waits[self._tickets] = wait
        self.group.confirm(self._tickets)

    def transfer(self, directory: str) -> None:
        """Begin to hand leadership to the replica in a data directory.

        Raises:
            NotLeader: no leader yet, or another one.
            PartitionDamaged: the log of that replica was lost, and it may not lead yet.
            Busy: that replica cannot take over now.
            BrokerError: the partition is closed.
        """
        self.check_open()
        self.group.transfer(directory)

    def records_missing_in(self, directory: str) -> int:
        """How many records the replica in a data directory lacks, as this leader knows."""
        return self.log.end.offset - self.group.match_of(directory).offset

    def _check_leads(self) -> None:
        self.check_open()
        if self._driver.leads:
            return
        if self.is_leader and not self.is_handing_over:
            raise NotLeader(
                f"this broker leads partition {self.key} and does not reach its other replica, "
                "which every record needs",
                hint="it takes records again once that one is back; ringlog cluster status "
                "shows all",
            )
        handing = "is handing over" if self.is_leader else "does not lead"
        raise NotLeader(f"this broker {handing} partition {self.key}", hint="try again in a moment")

    # -- log start -------------------------------------------------------------------------

    def delete_records(self, before_offset: Offset, wait: Wait) -> None:
        """Move the log start up to `before_offset`, then end `wait`; perhaps at once.

        Raises:
            OffsetOutOfRange: above the high watermark.
            NotLeader: no leader yet, or another one.
            BrokerError: the partition is closed.
        """
        self._check_leads()
        if not 0 <= before_offset <= self.high_watermark:
            hint = "give an offset in that range, or -1 to delete all that is committed"
            raise OffsetOutOfRange(
                before_offset, self.log.log_start, self.high_watermark, of=str(self.key), hint=hint
            )
        if before_offset <= self.log.log_start and len(self._log_start_waits) == 0:
            wait.ended(None)
            return
        self._log_start_waits.add(Position(before_offset, 0), wait)
        self._propose_log_start(before_offset)
        self.pump()

    def retain(self, now_ms: int) -> None:
        """Close a segment that is due, and propose to drop those that retention lets go.

        `now_ms` is the wall clock.
        """
        if self.closed_by is not None or not (self.is_ready and self._driver.leads):
            return
        self.log.roll(now_ms, if_due=True)
        log_start = self.log.proposed_log_start(now_ms)
        if log_start is not None:
            self._retained_from = min(log_start, self.high_watermark)
            self._propose_log_start(self._retained_from)
        self.pump()

    def close_segment(self, now_ms: int) -> None:
        """Let what is appended from now on go into a new segment; `now_ms` is the wall clock."""
        self.log.roll(now_ms)
        self.pump()

    def _propose_log_start(self, offset: Offset) -> None:
        if offset > self._proposed_log_start:
            self._proposed_log_start = offset
            self._driver.propose_log_start(offset)

    # -- settings and end ------------------------------------------------------------------

    def alter(self, settings: TopicSettings) -> None:
        """Put changed settings in force."""
        self.settings = settings
        self.log.config = settings.log
        self._driver.flushed = settings.log.flush_policy == "majority"

    def retry(self) -> None:
        """Store once more what found no space."""
        self._driver.retry()

    def close(self, error: BrokerError) -> None:
        """Let nobody in any more, leave the group, and end every wait with `error`."""
        self.closed_by = error
        self.group.leave()
        self.end_waits(error)

    def end_waits(self, error: BrokerError) -> None:
        """End every wait with `error`. What was appended stays, and may yet be stored."""
        waits = self._commit_waits.drain() + self._stored_waits.drain()
        waits += self._log_start_waits.drain()
        confirms, self._confirm_waits = self._confirm_waits, {}
        for wait in [*waits, *confirms.values()]:
            wait.ended(error)

    def abandon(self) -> None:
        """Store nothing more, not even what was appended."""
        self.is_abandoned = True
        self._driver.abandon()

    @property
    def waits_for_space(self) -> bool:
        """Whether it found no space for what it has to store."""
        return self._driver.waits_for_space

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call back once the disk is done with this partition, perhaps at once."""
        self._driver.when_idle(callback)

    def close_job(self) -> LogJob:
        """Return the job that closes the log with a clean mark. Call when idle; nothing follows."""
        return self._driver.close_job()

    # -- told by the driver ----------------------------------------------------------------

    def on_released(self, size_bytes: int) -> None:
        """Pass on that there is room again for that many unstored bytes."""
        self._listener.on_released(size_bytes)

    def on_taken(self, size_bytes: int) -> None:
        """Pass on that a leader's batch takes room until it is stored."""
        self._listener.on_taken(self, size_bytes)

    def on_stored(self, position: Position) -> None:
        """End the waits that have waited for it; others may have committed it before."""
        _end_well(self._stored_waits.release(position))
        size_bytes = self._new_bytes()
        if size_bytes:
            self._listener.on_readable(self, size_bytes)

    def on_committed(self, position: Position) -> None:
        """End the waits that have waited for it, then tell who reads."""
        _end_well(self._commit_waits.release(position))
        self._listener.on_readable(self, self._new_bytes())

    def _new_bytes(self) -> int:
        """Size of the batches that have become readable since this was last asked."""
        size_bytes, end, unreadable = 0, self.readable_end, self._unreadable
        while unreadable and unreadable[0][0] <= end:
            size_bytes += unreadable.popleft()[1]
        return size_bytes

    def on_log_start(self, log_start: Offset, *, by_reset: bool) -> None:
        """End the waits of `delete_records` up to `log_start`, and pass it on unless `by_reset`.

        Then nothing was removed: this replica was behind, and begins where its leader does.
        """
        waits = self._log_start_waits.release(Position(log_start, 0))
        if not by_reset:
            # The entry does not say why: only who proposed it knows.
            unasked = "retention" if log_start == self._retained_from else "retention or a request"
            self._listener.on_log_start(self, log_start, cause="a request" if waits else unasked)
        for wait in waits:
            wait.ended(None)

    def on_disk_full(self, error: Exception) -> None:
        """Pass it on: what was appended waits. A move of the log start goes on unwatched."""
        for wait in self._log_start_waits.drain():
            wait.ended(broker_error(error))
        self._listener.on_disk_full(self, error)

    def on_storage_failed(self, error: Exception) -> None:
        """Pass it on: the broker stops."""
        self._listener.on_storage_failed(self, error)

    # -- told by the group

    def on_leader(self) -> None:
        """End what waits for a time as leader that is over (P5), and pass it on."""
        if self._was_leader:
            self.end_waits(
                RequestTimedOut(
                    f"broker has ceased to lead partition {self.key}; the outcome is unknown",
                    hint="send it again with the same sequence; the next leader knows",
                )
            )
        self._was_leader = self.is_leader
        self._proposed_log_start = self.log.log_start
        # What an earlier leader appended commits with the opening: nobody waits for it before.
        self._unreadable.clear()
        self._listener.on_leader(self)

    def on_cut(self, end: Position) -> None:
        """Forget the batches behind `end`: nobody will read them."""
        while self._unreadable and self._unreadable[-1][0] > end.offset:
            self._unreadable.pop()

    def on_confirmed(self, ticket: int, *, ok: bool) -> None:
        """End the wait of a confirmation."""
        wait = self._confirm_waits.pop(ticket, None)
        if wait is not None:
            wait.ended(None if ok else self.group.not_available())

    def on_damaged(self, error: Exception) -> BrokerError:
        """Pass it on: others may have what was lost. Returns what to answer."""
        return self._listener.on_damaged(self, error)


def _end_well(waits: Iterable[Wait]) -> None:
    for wait in waits:
        wait.ended(None)
