"""Produce: batches in, offsets out, answered when all of them have committed or failed.

Owns the life of one request: which batches are appended, when it is answered. Must not know
how a partition stores or replicates anything.

    acks    answered when                                     a duplicate
    -1      committed: durable on a majority of voters        waits for its original
    1       stored on this replica, as its policy says        as soon as its original is
    0       appended in memory: at once, without an offset    at once

Invariants:
    R1  No result says success before its partition has ended the wait that its acks ask for.
    R2  Once a batch was refused for a passing reason, later batches of its partition in the same
        request are refused too: what is stored stays in the order sent.
    R3  What is refused was not appended. What was appended and ends badly, by a deadline, a new
        leader or a stop, is said to have an unknown outcome: another replica may hold it and lead.
    R4  A refusal that one record can cause, by its timestamp or its size, names the limit: records
        are not opened here, so it is the producer that finds which.
    R5  A batch is refused while full followers are needed for a majority: what frees space would
        wait behind it. They announce it at the reserve and store down to half of it, so what was
        appended before still commits.
"""

from ringlog.broker.groups.internal_topics import refuse_internal
from ringlog.broker.replicas.manager import Partitions
from ringlog.broker.replicas.partition import Partition, Produced
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply, Shell, Timer
from ringlog.broker.runtime.metrics import CoreMetrics
from ringlog.client.errors import (
    BatchTooLarge,
    BrokerError,
    Busy,
    DiskFull,
    InvalidRequest,
    InvalidTimestamp,
    RequestTimedOut,
    StorageFailed,
    UnknownTopic,
)
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import DEFAULT_MAX_FUTURE_MS

MAX_COMMIT_WAITS = 10_000
"""Batches of one partition that may wait for their commit."""

MAX_TIMEOUT_MS = 600_000

MEMORY_SLACK_BYTES = 64 << 10
"""Room in memory kept for what stands beside the batches: indexes, seals, own entries."""

MEMORY_SLACK_SHARE = 64
"""And one part in so many: an index, 1/256 of its segment, is written before that can go."""


_TELLS_OF_APPENDED = (RequestTimedOut, StorageFailed, UnknownTopic)
"""Errors that are true of an appended batch: unknown, or gone with its topic for good."""


def _unknown(cause: str, hint: str = "") -> RequestTimedOut:
    return RequestTimedOut(
        f"{cause}; the batch was appended, the outcome is unknown",
        hint=hint or "send it again with the same sequence, or look before sending it again",
    )


class _Request:
    """One request under way: its results so far, and how many are open."""

    __slots__ = ("_metrics", "_reply", "_timer", "open", "results")

    def __init__(self, reply: Reply, count: int, metrics: CoreMetrics) -> None:
        self._reply = reply
        self._metrics = metrics
        self._timer: Timer | None = None
        self.results: list[ProduceResult | None] = [None] * count
        # One more, for the handler itself: nothing is answered before it has seen all batches.
        self.open = count + 1

    def put(self, place: int, result: ProduceResult) -> None:
        """One batch has ended; a result that comes behind the deadline is dropped."""
        if self.results[place] is None:
            self.results[place] = result
            self.close_one()

    def close_one(self) -> None:
        """Answer if nothing is open any more."""
        self.open -= 1
        if self.open == 0:
            if self._timer is not None:
                self._timer.cancel()
            # The one place where None cannot be: every result was put.
            self._reply.send(ProduceResponse([result for result in self.results if result]))

    def expire_at(self, shell: Shell, deadline_ms: int) -> None:
        """Answer at `deadline_ms` with what is known then."""
        self._timer = shell.call_at(deadline_ms, self._expired)

    def _expired(self) -> None:
        error = _unknown("it was not acknowledged in time").info()
        self._metrics.produce_timeouts += 1
        for place, result in enumerate(self.results):
            if result is None:
                self.put(place, ProduceResult(-1, -1, error))


class _BatchWait:
    """One batch that waits for what its acks ask for (`broker.replicas.partition.Wait`)."""

    __slots__ = ("_base_offset", "_partition", "_place", "_request")

    def __init__(
        self, request: _Request, place: int, partition: Partition, base_offset: int
    ) -> None:
        self._request = request
        self._place = place
        self._partition = partition
        self._base_offset = base_offset

    def ended(self, error: BrokerError | None) -> None:
        """What it waits for has come, or never will be known to have."""
        log_start = self._partition.log.log_start
        if error is None:
            result = ProduceResult(self._base_offset, log_start)
        else:
            if not isinstance(error, _TELLS_OF_APPENDED):
                error = _unknown(error.cause, error.hint)
            result = ProduceResult(-1, log_start, error.info())
        self._request.put(self._place, result)


class ProduceHandler:
    """`handle` is the handler. One per broker."""

    def __init__(
        self, shell: Shell, partitions: Partitions, *, max_unstored_bytes: int, memory_bytes: int
    ) -> None:
        self._shell = shell
        self._partitions = partitions
        self._metrics = partitions.metrics
        self._max_unstored_bytes = max_unstored_bytes
        self._slack_bytes = MEMORY_SLACK_BYTES + memory_bytes // MEMORY_SLACK_SHARE

    def handle(
        self, request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Append what can be, then answer as its acks ask for."""
        _check(request, frames)
        self._metrics.produce_requests += 1
        under_way = _Request(reply, len(frames), self._metrics)
        touched: dict[Partition, None] = {}
        refused: dict[tuple[str, int], BrokerError] = {}
        for place, (target, batch) in enumerate(zip(request.partitions, frames, strict=True)):
            key = (target.topic, target.partition)
            partition = None
            try:
                if key in refused:
                    raise refused[key]
                refuse_internal(target.topic)
                partition = self._partitions.find(*_named(target))
                produced = self._append(partition, batch, now_ms)
            except (BrokerError, StorageError) as error:
                failure = broker_error(error)
                if failure.retriable:
                    refused[key] = failure
                self._metrics.refused_batches += 1
                limit = _limit(failure, partition, now_ms)
                under_way.put(place, ProduceResult(-1, -1, failure.info(), limit))
                continue
            touched[partition] = None
            if request.acks == 0:
                # The offset may yet go to another record.
                under_way.put(place, ProduceResult(-1, partition.log.log_start))
            else:
                wait = _BatchWait(under_way, place, partition, produced.base_offset)
                if request.acks == ACKS_ALL:
                    partition.await_commit(produced.end, wait)
                else:
                    partition.await_stored(produced.end, wait)
        for partition in touched:
            partition.pump()
        if under_way.open > 1:
            timeout_ms = min(request.timeout_ms, MAX_TIMEOUT_MS)
            under_way.expire_at(self._shell, self._shell.monotonic_ms() + timeout_ms)
        under_way.close_one()

    def _append(self, partition: Partition, batch: memoryview, now_ms: int) -> Produced:
        if self._partitions.closing is not None:
            raise self._partitions.closing
        size_bytes = len(batch)
        self._check_room(partition, size_bytes)
        produced = partition.produce(batch, now_ms)
        metrics = self._metrics
        if produced.is_duplicate:
            metrics.duplicate_batches += 1
            return produced
        metrics.produced_batches += 1
        metrics.produced_bytes += size_bytes
        self._partitions.note_appended(partition, size_bytes)
        return produced

    def _check_room(self, partition: Partition, size_bytes: int) -> None:
        unstored = self._metrics.unstored_bytes_now
        # A batch larger than the limit gets in when it is alone.
        if unstored and unstored + size_bytes > self._max_unstored_bytes:
            raise Busy(
                f"{unstored} bytes wait to be flushed, max_unflushed_bytes is "
                f"{self._max_unstored_bytes}",
                hint="send again in a moment; if it lasts, the disk is too slow",
            )
        if partition.commit_waits >= MAX_COMMIT_WAITS:
            raise Busy(
                f"{MAX_COMMIT_WAITS} batches of partition {partition.key} wait for their commit",
                hint="send again in a moment",
            )
        try:
            self._check_space(partition, size_bytes)
        except DiskFull:
            self._metrics.disk_full_refusals += 1
            raise

    def _check_space(self, partition: Partition, size_bytes: int) -> None:
        if partition.settings.in_memory:
            # What was appended and not yet written has taken no room so far.
            free_bytes = self._partitions.files.memory_free_bytes()
            if self._metrics.unstored_bytes_now + size_bytes + self._slack_bytes > free_bytes:
                raise DiskFull(
                    f"{free_bytes} bytes are left of max_memory_topic_bytes, and "
                    f"{self._slack_bytes} of them are kept for indexes",
                    hint="raise it, or delete records or lower retention.bytes of topics with "
                    "storage=memory; only whole segments go, and with 0 all do",
                )
        else:
            try:
                self._partitions.check_space(size_bytes)
            except DiskFull:
                self._partitions.space.refused(size_bytes)
                raise
            if lack := partition.group.lack_of_room():
                raise DiskFull(
                    f"partition {partition.key} {lack}",
                    hint="ringlog cluster status shows all; records are taken again once there "
                    "has been room for a while",
                )


def _check(request: ProduceRequest, frames: list[memoryview]) -> None:
    if request.acks not in {ACKS_ALL, 0, 1}:
        raise InvalidRequest(f"acks is {request.acks}", hint="use -1 (all), 1 or 0")
    if len(request.partitions) != len(frames):
        raise InvalidRequest(
            f"{len(request.partitions)} partitions are named, {len(frames)} batches came",
            hint="send one payload frame per partition named",
        )
    if request.timeout_ms < 0:
        raise InvalidRequest(f"timeout_ms is {request.timeout_ms}", hint="use 0 or more")


def _limit(failure: BrokerError, partition: Partition | None, now_ms: int) -> int:
    """What a batch went beyond (R4); -1: it was refused for something else."""
    if isinstance(failure, InvalidTimestamp):
        return now_ms + DEFAULT_MAX_FUTURE_MS
    if isinstance(failure, BatchTooLarge) and partition is not None:
        return partition.settings.log.max_batch_bytes
    return -1


def _named(target: ProducePartition) -> tuple[str, bytes, int]:
    return target.topic, target.topic_uuid, target.partition
