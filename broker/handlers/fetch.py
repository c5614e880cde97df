"""Fetch: one answer over many partitions, at once or when enough has come.

Owns the life of one request: what is read, when it is answered. Must not know how a log reads.

Invariants:
    G1  Each result's bytes lie below the high watermark that the result states.
    G2  One answer holds at most the bytes asked for, except that its first batch always fits.
    G3  A fetch waits only while it has neither an error nor enough bytes, and never beyond its
        deadline; a partition that goes away ends the wait. One that has more than it may give
        counts as enough: no wait would bring that.
    G4  The reactor never waits for a disk: what is not in memory is read on a worker.
    G5  Whoever says of which epoch the records before its offset were is told when this log has
        others there, and is never given what follows those. With flushes on a majority it cannot
        be: what is read was committed, and stays.
    G6  That an offset lies behind the end is said only once a majority has confirmed this leader:
        its successor may have the record. It comes with the end of that moment.
    G7  A fetch that waits, for records or for its turn at the workers, holds no records, and none
        gets any while there is no room for replies.
    G8  Fetches that wake together get a share of each turn, as requests do (decision 0061).

Source: Kafka's delayed fetch (KIP-74: max bytes over all partitions), KIP-320 (G5).
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from ringlog.broker.replicas.manager import Partitions, Sleeper
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.purgatory import ByteWait
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error, too_many_wait
from ringlog.broker.runtime.fair_queue import WorkerTurns
from ringlog.broker.runtime.interface import Reply, Shell, Timer
from ringlog.client.errors import (
    BrokerError,
    Busy,
    InvalidRequest,
    LogDiverged,
    NotLeader,
    OffsetNotAvailable,
    OffsetOutOfRange,
)
from ringlog.client.protocol.framing import MAX_PAYLOAD_FRAMES
from ringlog.client.protocol.messages import (
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchResult,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.log.read import ReadPlan, ReadResult
from ringlog.storage.types import LeaderEpoch, Offset

MAX_PARTITIONS = 4_096
WOKEN_MS_PER_TURN = 100
MAX_REPLANS = 3
"""A log that changes under a read is asked again this often, then answers nothing for now."""


class _Read:
    """One partition of one attempt."""

    __slots__ = ("data", "error", "failed_at", "is_cut", "partition", "plan")

    def __init__(self) -> None:
        self.partition: Partition | None = None
        self.error: BrokerError | None = None
        self.failed_at: int | None = None
        """The high watermark that `error` was judged by."""
        self.plan: ReadPlan | None = None
        self.data = b""
        self.is_cut = False
        """Whether more could be read behind `data`."""


_Outcomes = list[tuple[_Read, ReadResult | Exception | None]]


class _Confirmation(NamedTuple):
    """`broker.replicas.partition.Wait`."""

    then: Callable[[BrokerError | None], None]

    def ended(self, error: BrokerError | None) -> None:
        """Without an error it leads."""
        self.then(error)


class FetchHandler:
    """`handle` is the handler. One per broker."""

    def __init__(
        self,
        shell: Shell,
        partitions: Partitions,
        turns: WorkerTurns,
        *,
        max_bytes: int,
        max_wait_ms: int,
        max_waiting: int,
    ) -> None:
        self.shell = shell
        self.partitions = partitions
        self.turns = turns
        self.max_waiting = max_waiting
        self._max_bytes = max_bytes
        self._max_wait_ms = max_wait_ms
        self._woken: deque[Callable[[], None]] = deque()
        self._spent_ms = 0
        """On those, since the reactor had a turn for others."""

    def resume(self, attempt: Callable[[], None]) -> None:
        """Go on with a fetch that has waited: at once, unless many have been before it (G8)."""
        self._woken.append(attempt)
        self._go_on()

    def _go_on(self) -> None:
        while self._woken and self._spent_ms < WOKEN_MS_PER_TURN:
            began_ms = self.shell.monotonic_ms()
            self._woken.popleft()()
            took_ms = self.shell.monotonic_ms() - began_ms
            if took_ms and not self._spent_ms:
                self.shell.post(self._next_turn)
            self._spent_ms += took_ms

    def _next_turn(self) -> None:
        self._spent_ms = 0
        self._go_on()

    def handle(
        self, request: FetchRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Read what there is; wait for more when it is too little."""
        del now_ms
        if frames:
            raise InvalidRequest("a fetch has no payload frames", hint="send the header alone")
        if not request.partitions:
            raise InvalidRequest("a fetch names at least one partition")
        if len(request.partitions) > MAX_PARTITIONS:
            raise InvalidRequest(
                f"a fetch names {MAX_PARTITIONS} partitions at most", hint="send several"
            )
        self.partitions.metrics.fetch_requests += 1
        wait_ms = min(max(request.max_wait_ms, 0), self._max_wait_ms)
        max_bytes = max(1, min(request.max_bytes, self._max_bytes, reply.room_bytes))
        deadline_ms = self.shell.monotonic_ms() + wait_ms
        _Fetch(self, request, reply, max_bytes=max_bytes, deadline_ms=deadline_ms).attempt()


class _Fetch:
    """One request under way (`broker.replicas.manager.Sleeper`)."""

    __slots__ = ("_deadline_ms", "_doubted", "_entry", "_handler", "_max_bytes", "_min_bytes",
                 "_reads", "_replans", "_reply", "_request", "_sure", "_timer", "_was_cold",
                 "_woken")  # fmt: skip

    def __init__(
        self,
        handler: FetchHandler,
        request: FetchRequest,
        reply: Reply,
        *,
        max_bytes: int,
        deadline_ms: int,
    ) -> None:
        self._handler = handler
        self._request = request
        self._reply = reply
        self._max_bytes = max_bytes
        self._min_bytes = min(request.min_bytes, max_bytes)
        self._deadline_ms = deadline_ms
        self._woken = False
        self._was_cold = False
        self._replans = 0
        self._reads: list[_Read] = []
        self._doubted: list[Partition] = []
        self._sure: dict[Partition, bool] = {}
        """Of those that were asked whether they still lead."""
        self._entry: ByteWait[Partition, Sleeper] | None = None
        self._timer: Timer | None = None

    # -- reading ---------------------------------------------------------------------------

    def attempt(self) -> None:
        """Read every partition from memory; send the rest to a worker."""
        cold, left = self._plan(reads_memory=True)
        self._was_cold = bool(cold)
        if self._doubted:
            self._confirm(dict.fromkeys(self._doubted))
        elif cold:
            self._handler.partitions.metrics.cold_reads += 1
            turns = self._handler.turns
            if turns.must_wait(self._reply):
                self._reads = []  # G7
                turns.run(self._reply, self._plan_for_worker, self._cold_done)
            else:
                turns.run(self._reply, lambda: partial(_run_cold, cold, left), self._cold_done)
        else:
            self._conclude()

    def _plan_for_worker(self) -> Callable[[], _Outcomes]:
        """Its turn has come: the worker reads what is in memory, too."""
        return partial(_run_cold, *self._plan(reads_memory=False))

    def _plan(self, *, reads_memory: bool) -> tuple[list[_Read], int]:
        """Begin anew; gives what is left to a worker, and how many bytes that may be."""
        self._reads = [_Read() for _ in self._request.partitions]
        self._doubted = []
        cold: list[_Read] = []
        left = min(self._max_bytes, self._reply.room_bytes)
        for target, read in zip(self._request.partitions, self._reads, strict=True):
            # With nothing left errors are still told, so that nobody waits for what is gone.
            self._read_one(target, read, left, reads_memory=reads_memory)
            if isinstance(read.error, OffsetOutOfRange):
                self._doubt(target, read)
            elif read.plan is not None and read.error is None and not read.data:
                cold.append(read)
            left -= len(read.data)
        return cold, left

    def _doubt(self, target: FetchPartition, read: _Read) -> None:
        """Note who says that the offset is behind its end, and was not asked (G6)."""
        partition = read.partition
        if partition is None or target.offset <= partition.log.end.offset:
            return
        if partition not in self._sure:
            self._doubted.append(partition)
        elif not self._sure[partition]:
            read.error = OffsetNotAvailable(
                f"partition {partition.key} may have another leader", hint="try again in a moment"
            )

    def _confirm(self, doubted: dict[Partition, None]) -> None:
        """Read again once each of them knows whether it leads."""

        def ended(partition: Partition, error: BrokerError | None) -> None:
            self._sure[partition] = error is None
            del doubted[partition]
            if not doubted:
                self.attempt()

        self._reads = []
        for partition in list(doubted):
            try:
                partition.confirm(_Confirmation(partial(ended, partition)))
            except BrokerError as error:
                ended(partition, error)

    def _read_one(
        self, target: FetchPartition, read: _Read, left: int, *, reads_memory: bool
    ) -> None:
        try:
            partition = self._handler.partitions.find(
                target.topic, target.topic_uuid, target.partition
            )
            read.partition = partition
            _check_shorter(partition, target)
            is_readable = partition.readable_from(Offset(target.offset))
            _check_epoch(partition, target)
            if not is_readable or left <= 0:
                return
            max_bytes = max(1, min(left, target.max_bytes))
            read.plan = partition.log.plan_read(
                Offset(target.offset), max_bytes, end=partition.high_watermark
            )
            if read.plan is not None and reads_memory:
                self._take(read, read.plan.run(cached_only=True))
        except (BrokerError, StorageError) as error:
            self._failed(read, error)

    def _take(self, read: _Read, result: ReadResult | None) -> None:
        if result is not None:
            read.data = result.data
            if not result.data:
                read.plan = None
            elif read.partition is not None:
                read.is_cut = result.next_offset < read.partition.high_watermark

    def _failed(self, read: _Read, error: Exception) -> None:
        partition = read.partition
        read.failed_at = None if partition is None else partition.high_watermark
        if partition is not None and isinstance(error, DAMAGE):
            read.error = self._handler.partitions.damage(partition, error)
        else:
            read.error = broker_error(error)

    def _cold_done(self, outcomes: _Outcomes | None, error: Exception | None) -> None:
        if outcomes is None:
            assert error is not None, "a worker gives a result or an error"
            self._fail(broker_error(error))
            return
        stale = False
        for read, outcome in outcomes:
            if isinstance(outcome, Exception):
                self._failed(read, outcome)
            elif outcome is None:
                stale = True
            else:
                read.data = outcome.data
        if self._doubted:
            self._confirm(dict.fromkeys(self._doubted))
        elif stale and self._replans < MAX_REPLANS:
            self._replans += 1
            self.attempt()
        else:
            self._conclude()

    # -- answering or waiting --------------------------------------------------------------

    def _conclude(self) -> None:
        total = sum(len(read.data) for read in self._reads)
        is_final = (
            total >= self._min_bytes
            or (self._woken and total > 0)
            or any(read.is_cut for read in self._reads)
            # What came while a worker read would not wake this request: do not wait for it.
            or self._was_cold
            or any(read.error is not None for read in self._reads)
            or self._handler.shell.monotonic_ms() >= self._deadline_ms
        )
        if not total and self._reply.room_bytes <= 0:
            hint = "fetch again; stop clients that do not read, or raise max_outbound_bytes"
            self._fail(Busy("too many bytes of replies are not read", hint=hint))
        elif is_final:
            self._answer()
        else:
            self._wait(self._min_bytes - total)

    def _fail(self, error: BrokerError) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._reply.fail(error)

    def _answer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        frames: list[bytes] = []
        results = []
        left = min(self._max_bytes, self._reply.room_bytes)
        for read in self._reads:
            frame = -1
            fits = len(read.data) <= left or (left > 0 and not frames)
            if read.data and read.error is None and fits and len(frames) < MAX_PAYLOAD_FRAMES:
                frame = len(frames)
                frames.append(read.data)
                left -= len(read.data)
            results.append(_result(read, frame))
        self._handler.partitions.metrics.fetched_bytes += sum(map(len, frames))
        self._reply.send(FetchResponse(results), frames)

    def _wait(self, missing_bytes: int) -> None:
        readers = self._handler.partitions.readers
        if len(readers) >= self._handler.max_waiting:
            self._fail(too_many_wait(self._handler.max_waiting))
            return
        keys = [read.partition for read in self._reads if read.partition is not None]
        self._reads = []  # G7
        self._entry = readers.add(keys, missing_bytes, self)
        if self._timer is None:
            self._timer = self._handler.shell.call_at(self._deadline_ms, self._expired)

    def wake(self) -> None:
        """Enough has come, or a partition has gone."""
        self._entry = None
        self._woken = True
        self._handler.resume(self.attempt)

    def _expired(self) -> None:
        if self._entry is not None:
            self._handler.partitions.readers.remove(self._entry)
            self._entry = None
            self._handler.resume(self.attempt)


def _check_epoch(partition: Partition, target: FetchPartition) -> None:
    """See that what was read before `target.offset` is what this log has there (G5).

    Above the high watermark nothing can be said: this log may be the one that is cut.
    """
    epoch, offset, log = target.leader_epoch, Offset(target.offset), partition.log
    if epoch < 0:
        return
    if epoch > partition.leader_epoch:
        raise NotLeader(
            f"records of epoch {epoch} of partition {partition.key} were read, this broker leads "
            f"in epoch {partition.leader_epoch} and was replaced without knowing",
            hint="look the leader up again",
        )
    if not log.base.offset < offset <= partition.high_watermark:
        return
    present = log.raft_log.epoch_at(Offset(offset - 1))
    if present != epoch:
        end = log.raft_log.end_of_epoch(LeaderEpoch(epoch))
        part = offset if end is None else min(end, offset)
        raise _diverged(partition, target, part, f"offset {offset - 1} is of epoch {present} now")


def _check_shorter(partition: Partition, target: FetchPartition) -> None:
    """See that no new records stand below an offset that lies behind the end (G5).

    Told only that it is out of range, a reader would go on at the end, behind them.
    """
    log = partition.log
    if target.leader_epoch < 0 or target.offset <= log.end.offset or not partition.is_ready:
        return
    part = log.raft_log.end_of_epoch(LeaderEpoch(target.leader_epoch))
    if part is not None and part < partition.high_watermark:
        raise _diverged(partition, target, part, f"it ends at offset {log.end.offset} now")


def _diverged(partition: Partition, target: FetchPartition, part: int, found: str) -> LogDiverged:
    return LogDiverged(
        f"partition {partition.key} was read up to offset {target.offset} (exclusive) with records "
        f"of epoch {target.leader_epoch}; {found}: records from offset {part} on that were read "
        "are gone, others have their offsets",
        hint=f"seek to offset {part} to read on; a group goes back by itself; this is possible "
        "after ringlog cluster recover, a repair, or a crash where flush.policy is not majority, "
        "else it is a bug: report it",
    )


def _result(read: _Read, frame: int) -> FetchResult:
    partition = read.partition
    error = read.error.info() if read.error is not None else None
    if partition is None:
        return FetchResult(-1, -1, frame, error)
    end = partition.high_watermark if read.failed_at is None else read.failed_at
    return FetchResult(end, partition.log.log_start, frame, error)


def _run_cold(cold: list[_Read], max_bytes: int) -> _Outcomes:
    """Read on a worker until `max_bytes` have come; each read gets its own outcome."""
    outcomes: _Outcomes = []
    for read in cold:
        if max_bytes <= 0:
            break
        assert read.plan is not None
        try:
            result = read.plan.run(cached_only=False)
            outcomes.append((read, result))
            max_bytes -= len(result.data) if result is not None else 0
        except StorageError as error:
            outcomes.append((read, error))
    return outcomes
