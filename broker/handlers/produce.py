"""The Produce handler: append batches, and respond once each has succeeded or failed.

| acks | A batch succeeds when it is                       | A duplicate             |
|------|---------------------------------------------------|-------------------------|
| -1   | committed: flushed on a majority of the voters    | waits for its original  |
| 1    | stored on the leader, according to `flush.policy` | waits for its original  |
| 0    | appended in memory; no offset is returned         | succeeds immediately    |

- After a batch is rejected with a retriable error, later batches for that partition in the same
  request are rejected too. This preserves their order.
- A rejected batch was not appended. If an appended batch fails because of a timeout, a leader
  change or a shutdown, its outcome is reported as unknown, since the next leader may have it.
- A rejection during a leadership transfer waits until it can name the next leader. The producer
  then goes there at once, instead of backing off and polling for metadata.
- If sequence 0 is rejected as out of order, the producer has already appended other records with
  that sequence. The dead-letter writer relies on those, so the rejection waits for their commit.
- A rejection for a timestamp or size includes the limit. The producer uses it to find the
  offending record.
- A batch is rejected if a majority would need a follower with a full disk, because deletions that
  free space would queue behind it. Followers keep storing down to half of their reserve, so batches
  appended earlier still commit.
"""

from collections.abc import Callable
from contextlib import suppress

import msgspec

from ringlog.broker.groups.internal_topics import reject_internal_name
from ringlog.broker.handlers.record_checks import CheckedPartition
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition, Produced
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.broker.runtime.metrics import CoreMetrics, Durations
from ringlog.broker.scheduled.full_disk import reserve_share_of
from ringlog.client.errors import (
    BatchTooLarge,
    BrokerError,
    Busy,
    DiskFull,
    InvalidTimestamp,
    LeaderNotAvailable,
    NotLeader,
    OutOfOrderSequence,
    RequestTimedOut,
    StorageFailed,
    UnknownTopic,
)
from ringlog.client.protocol.messages import (
    ACKS_ALL,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
    StampedResult,
)
from ringlog.registry.errors import FeatureRefused
from ringlog.registry.features import ONE_GROUP_COPIES, check_brokers
from ringlog.registry.interface import Registry
from ringlog.storage.errors import StorageError
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.codec import MAX_TIMESTAMP
from ringlog.storage.records.one_group import ONE_GROUP_EPOCH
from ringlog.storage.records.validation import CheckResult

MAX_COMMIT_WAITS = 10_000
"""Maximum number of batches per partition that may wait for a commit."""

MAX_TIMEOUT_MS = 600_000

SMALL_REQUEST_BYTES = 128 << 10
"""Smaller requests are written only after the reactor has read the others that are waiting.

They then share write jobs and flushes, which cost more than the requests themselves. A larger one
is written at once, while the reactor reads the next. Kafka's Java producer sends 16 KiB for each
partition by default.
"""

MEMORY_SLACK_BYTES = 64 << 10
"""Memory of in-memory topics that is reserved for indexes, seals and control entries."""

MEMORY_SLACK_DIVISOR = 64
"""A further 1/64 of the limit is reserved, because a segment's index (1/256 of its size) must be
written before the segment can be deleted.
"""


_VALID_AFTER_APPEND = (RequestTimedOut, StorageFailed, UnknownTopic)
"""Errors that are accurate for an appended batch: its outcome is unknown, or its topic is deleted.
"""


def _unknown_outcome(cause: str, hint: str = "") -> RequestTimedOut:
    return RequestTimedOut(
        f"{cause}; the batch was appended, but the outcome is unknown",
        hint=hint
        or "retry with the same sequence number, or check whether it was stored before resending",
    )


class _Request:
    """Collects the results of one Produce request."""

    __slots__ = ("_metrics", "_reply", "_timer", "pending", "results")

    def __init__(self, reply: Reply, count: int, metrics: CoreMetrics) -> None:
        self._reply = reply
        self._metrics = metrics
        self._timer: Timer | None = None
        self.results: list[ProduceResult | None] = [None] * count
        # The extra count is the handler's. It delays the response until all batches are dispatched.
        self.pending = count + 1

    def put(self, index: int, result: ProduceResult) -> None:
        """Set the result of one batch, unless it already has one, for example after a timeout."""
        if self.results[index] is None:
            self.results[index] = result
            self.complete_one()

    def complete_one(self) -> None:
        """Decrement the pending count, and send the response when it reaches zero."""
        self.pending -= 1
        if self.pending == 0:
            if self._timer is not None:
                self._timer.cancel()
            # Every result is set by now. The filter only narrows the type.
            self._reply.send(ProduceResponse(list(filter(None, self.results))))

    def expire_at(self, runtime: Runtime, deadline_ms: int) -> None:
        """Respond at `deadline_ms`, with an unknown outcome for the batches still pending."""
        self._timer = runtime.call_at(deadline_ms, self._expired)

    def _expired(self) -> None:
        error = _unknown_outcome("timed out waiting for the acknowledgement").info()
        self._metrics.produce_timeouts += 1
        for index, result in enumerate(self.results):
            if result is None:
                self.put(index, ProduceResult(-1, -1, error))


class _BatchWait(msgspec.Struct):
    """A batch that waits to be stored or committed, depending on `acks`."""

    request: _Request
    index: int
    partition: Partition
    base_offset: int
    append_time_ms: int = -1
    durations: Durations | None = None
    began_s: float = 0.0
    rejection: ProduceResult | None = None
    """The result to send instead of an offset."""

    def on_complete(self, error: BrokerError | None) -> None:
        """Set the batch's result: its offset, or an error that is true of an appended batch."""
        log_start = self.partition.log.log_start
        if error is None:
            result = self.rejection or ProduceResult(self.base_offset, log_start)
            if self.append_time_ms >= 0:
                result = StampedResult(self.base_offset, log_start, None, -1, self.append_time_ms)
            if self.durations:
                self.durations.add_since(self.began_s)
        else:
            if not isinstance(error, _VALID_AFTER_APPEND):
                error = _unknown_outcome(error.cause, error.hint)
            result = ProduceResult(-1, log_start, error.info())
        self.request.put(self.index, result)


class ProduceHandler:
    """Handles the Produce requests that `RecordChecker` passes on."""

    produce_scheduled: Callable[[Partition, CheckResult, int], Produced]
    """Appends to a companion topic. The core sets it."""

    def __init__(
        self,
        shell: Runtime,
        partitions: PartitionManager,
        registry: Registry,
        *,
        max_unstored_bytes: int,
        memory_bytes: int,
    ) -> None:
        self._runtime = shell
        self._unwritten: dict[Partition, None] = {}
        """The partitions to which small requests have appended in this event-loop iteration."""
        self._partitions = partitions
        self._registry = registry
        self._metrics = partitions.metrics
        self._max_unstored_bytes = max_unstored_bytes
        self._slack_bytes = MEMORY_SLACK_BYTES + memory_bytes // MEMORY_SLACK_DIVISOR

    def handle(
        self, request: ProduceRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Append the request's batches, and respond when `acks` is satisfied."""
        response = _Request(reply, len(frames), self._metrics)
        touched: dict[Partition, None] = {}
        refused: dict[tuple[str, int], BrokerError] = {}
        for index, target in enumerate(request.partitions):
            assert isinstance(target, CheckedPartition)
            key = (target.topic, target.partition)
            partition = None
            try:
                if refusal := refused.get(key) or target.refusal:
                    raise refusal
                reject_internal_name(target.topic)
                partition = self._partitions.find(target.topic, target.topic_uuid, target.partition)
                produced = self._append(partition, target.checked, now_ms)
            except (BrokerError, StorageError) as error:
                failure = broker_error(error)
                if failure.retriable:
                    refused[key] = failure
                self._metrics.refused_batches += 1
                result = ProduceResult(
                    -1, -1, failure.info(), _limit(failure, partition, target.checked, now_ms)
                )
                if partition is not None and _repeats_first_sequence(failure, request, target):
                    partition.await_commit(
                        partition.log.end,
                        _BatchWait(response, index, partition, -1, rejection=result),
                    )
                    continue
                if request.acks and isinstance(failure, NotLeader | LeaderNotAvailable):
                    self._redirect_after_transfer(response, index, target)
                response.put(index, result)
                continue
            touched[partition] = None
            self._acknowledge(response, index, partition, produced, request.acks)
        self._write(touched, is_small=sum(map(len, frames)) < SMALL_REQUEST_BYTES)
        if response.pending > 1:
            timeout_ms = min(request.timeout_ms, MAX_TIMEOUT_MS)
            response.expire_at(self._runtime, self._runtime.monotonic_ms() + timeout_ms)
        response.complete_one()

    def _acknowledge(
        self, response: _Request, index: int, partition: Partition, produced: Produced, acks: int
    ) -> None:
        place = produced.base_offset, produced.append_time_ms
        if acks == 0:
            # Return no offset, since an uncommitted offset may yet go to another record.
            response.put(index, ProduceResult(-1, partition.log.log_start))
        elif acks == ACKS_ALL:
            durations = self._metrics.commit_durations
            began_s = durations.clock_s() if durations else 0.0
            wait = _BatchWait(response, index, partition, *place, durations, began_s)
            partition.await_commit(produced.end, wait)
        else:
            partition.await_stored(produced.end, _BatchWait(response, index, partition, *place))

    def _redirect_after_transfer(
        self, response: _Request, index: int, target: CheckedPartition
    ) -> None:
        def redirect() -> None:
            try:
                self._partitions.find(target.topic, target.topic_uuid, target.partition)
            except BrokerError as error:
                response.results[index] = ProduceResult(-1, -1, error.info())
            response.complete_one()

        hosted = self._partitions.topics.get(target.topic)
        slot = None if hosted is None else hosted.slots.get(target.partition)
        if slot is not None and slot.partition is not None:
            response.pending += slot.partition.group.await_successor(redirect)

    def _write(self, partitions: dict[Partition, None], *, is_small: bool) -> None:
        if not is_small:
            for partition in partitions:
                partition.pump()
        elif partitions:
            if not self._unwritten:  # due timers run at the end of the event-loop iteration
                self._runtime.call_at(self._runtime.monotonic_ms(), self._write_small_requests)
            self._unwritten.update(partitions)

    def _write_small_requests(self) -> None:
        unwritten, self._unwritten = self._unwritten, {}
        self._write(unwritten, is_small=False)

    def _append(self, partition: Partition, checked: CheckResult, now_ms: int) -> Produced:
        if self._partitions.closing is not None:
            raise self._partitions.closing
        size_bytes = len(checked.batch)
        try:
            self._check_limits(partition, size_bytes)
        except DiskFull as full:
            self._use_reserve(partition, size_bytes, reserve_share_of(partition, checked), full)
        if partition.log.config.compaction is not None:
            self._check_feature_level(checked.batch)
        if partition.settings.scheduled_for:
            produced = self.produce_scheduled(partition, checked, now_ms)
        else:
            produced = partition.produce(checked.batch, now_ms, checked)
        if produced.is_duplicate:
            self._metrics.duplicate_batches += 1
            return produced
        topic = self._partitions.topics[partition.key.topic]
        topic.records_in += produced.end.offset - produced.base_offset
        topic.bytes_in += size_bytes
        self._partitions.note_appended(partition, size_bytes)
        return produced

    def _check_feature_level(self, batch: memoryview) -> None:
        """Keep one-group copies from brokers whose compaction would remove the originals."""
        if read_header(batch).producer_epoch != ONE_GROUP_EPOCH:
            return
        members = self._registry.membership()
        if members.feature_level < ONE_GROUP_COPIES.level:
            try:
                check_brokers(members.brokers, ONE_GROUP_COPIES)
            except FeatureRefused as error:
                raise broker_error(error) from error
            # If this fails, the next copy tries again.
            self._runtime.run(
                lambda: self._registry.require_feature_level(ONE_GROUP_COPIES), lambda *_: None
            )

    def append_copy(
        self,
        partition: Partition,
        batch: memoryview,
        header: BatchHeader,
        now_ms: int,
        *,
        reserve_share: float = 0,
    ) -> None:
        """Append a batch for the mirror or a scheduler, within the limits of a produced one."""
        if self._partitions.closing is not None:
            raise self._partitions.closing
        try:
            self._check_limits(partition, header.size_bytes)
        except DiskFull as full:
            self._use_reserve(partition, header.size_bytes, reserve_share, full)
        if partition.log.config.compaction is not None:
            with suppress(BrokerError):  # an old broker on the standby must not stop the copying
                self._check_feature_level(batch)
        partition.append_copy(batch, header, now_ms)
        topic = self._partitions.topics[partition.key.topic]
        topic.records_in += header.record_count
        topic.bytes_in += header.size_bytes
        self._partitions.note_appended(partition, header.size_bytes)

    def _check_limits(self, partition: Partition, size_bytes: int) -> None:
        unstored = self._metrics.unstored_bytes_now
        # A batch larger than the limit is accepted if no other bytes are unstored.
        if unstored and unstored + size_bytes > self._max_unstored_bytes:
            raise Busy(
                f"{unstored} bytes are waiting to be flushed, and max_unflushed_bytes "
                f"is {self._max_unstored_bytes}",
                hint="try again in a moment; if this persists, the disk is too slow",
            )
        if partition.commit_waits >= MAX_COMMIT_WAITS:
            raise Busy(
                f"{MAX_COMMIT_WAITS} batches of partition {partition.key} are waiting "
                "to be committed",
                hint="try again in a moment",
            )
        self._check_space(partition, size_bytes)

    def _use_reserve(
        self, partition: Partition, size_bytes: int, share: float, full: DiskFull
    ) -> None:
        """Raise `full`, unless the batch fits into the share of the reserve that it may use."""
        may_use = share > 0 and not partition.settings.in_memory
        if not (may_use and self._partitions.space.fits_in_reserve(size_bytes, share)):
            self._metrics.disk_full_refusals += 1
            raise full

    def _check_space(self, partition: Partition, size_bytes: int) -> None:
        if partition.settings.in_memory:
            # The free bytes do not yet account for batches that are appended but unwritten.
            free_bytes = self._partitions.files.memory_free_bytes()
            if self._metrics.unstored_bytes_now + size_bytes + self._slack_bytes > free_bytes:
                raise DiskFull(
                    f"{free_bytes} bytes of max_memory_topic_bytes are left, and "
                    f"{self._slack_bytes} of them are reserved for indexes",
                    hint="raise max_memory_topic_bytes, or delete records or lower "
                    "retention.bytes in topics with storage=memory; only whole "
                    "segments are removed, and retention.bytes=0 removes all",
                )
        else:
            try:
                self._partitions.check_space(size_bytes)
            except DiskFull:
                self._partitions.space.mark_full(size_bytes)
                raise
            if problem := partition.group.majority_space_problem():
                raise DiskFull(
                    f"partition {partition.key} {problem}",
                    hint="see ringlog cluster status; records are accepted again once there "
                    "has been enough free space for a while",
                )


def _repeats_first_sequence(
    failure: BrokerError, request: ProduceRequest, target: CheckedPartition
) -> bool:
    return (
        isinstance(failure, OutOfOrderSequence)
        and request.acks == ACKS_ALL
        and read_header(target.checked.batch).base_sequence == 0
    )


def _limit(
    failure: BrokerError, partition: Partition | None, checked: CheckResult, now_ms: int
) -> int:
    """Return the timestamp or size limit that a rejected batch exceeded, or -1 for other errors."""
    if isinstance(failure, InvalidTimestamp) and partition is not None:
        earliest_ms = now_ms - partition.settings.max_past_ms
        if 0 <= checked.oldest_ms < earliest_ms:
            return -earliest_ms
        return min(now_ms + partition.settings.max_future_ms, MAX_TIMESTAMP)
    if isinstance(failure, BatchTooLarge) and partition is not None:
        return partition.settings.log.max_batch_bytes
    return -1
