"""Handlers that inspect or recover one replica: DigestReplica, RefetchReplica and ForceReplica.

DigestReplica returns a checksum of part of this broker's replica, for the client to compare.

- Only records that are committed and present locally are included, since replicas may differ beyond
  that point.
- A request reads at most `MAX_BYTES` plus one chunk, on a worker. Each chunk either makes progress
  or is the last.
- Damage is handled as if a fetch had found it.
- If the replica cannot be read, the error is not retriable, even if other replicas are available.

RefetchReplica asks the leader to make a follower discard and re-replicate its log.

- It is allowed only while a majority has all acknowledged records without that follower. All
  requests go through the leader, so a second one is evaluated as if the first replica were gone.
- It succeeds only after the follower has discarded its log.
- It fails immediately if the follower is down, has an error or is already re-replicating.

ForceReplica runs an unsafe recovery from this broker's replica, which the operator has chosen.

- It is rejected if the partition has a leader or gets one within `LEADER_WAIT_MS`, or if the log
  has changed since the client inspected it.
- An audit file is written to the data directory and flushed before the recovery starts.
- It succeeds only once the replica durably leads as the sole voter.
"""

import json
import logging
from collections.abc import Callable, Mapping
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.member import Cluster
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.raft_group import RaftGroup
from ringlog.broker.replicas.slots import ReplicaSlot
from ringlog.broker.runtime.error_codes import DAMAGE, broker_error
from ringlog.broker.runtime.fair_queue import FairQueue
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.errors import (
    BrokerError,
    Busy,
    InvalidRequest,
    LeaderNotAvailable,
    RequestTimedOut,
    error_from,
)
from ringlog.client.protocol.messages import ApiKey, Done
from ringlog.client.protocol.replicas import (
    DigestReplicaRequest,
    DigestReplicaResponse,
    ForceReplicaRequest,
    ForceReplicaResponse,
    RefetchReplicaRequest,
)
from ringlog.replication.configuration import ChangeRefused
from ringlog.storage.errors import LogDirFailed, StorageError
from ringlog.storage.integrity.digest import RangeDigest
from ringlog.storage.types import Offset

_log = logging.getLogger("ringlog.broker.handlers.replica_recovery")


MAX_BYTES = 16 << 20
CHUNK_BYTES = 1 << 20


class DigestHandlers:
    """Handles DigestReplica requests on the reactor thread."""

    def __init__(self, fair_queue: FairQueue, partitions: PartitionManager, broker_id: int) -> None:
        self._fair_queue = fair_queue
        self._partitions = partitions
        self._broker_id = broker_id

    def digest(
        self, request: DigestReplicaRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Handle DigestReplica: return a checksum of the requested range of the local replica."""
        del frames, now_ms
        found = local_replica(self._partitions, self._broker_id, request)
        offset = Offset(max(request.offset, 0))
        left = min(request.max_bytes, MAX_BYTES) if request.offset >= 0 else 0
        digest = RangeDigest(offset, found.log.compaction)
        self._read_next(found, request.end_offset, digest, left, reply)

    def _read_next(
        self, partition: Partition, end: int, digest: RangeDigest, max_bytes: int, reply: Reply
    ) -> None:
        """Add the next chunk to the digest, or respond if the range is finished."""
        partition.check_open()
        log, held_end = partition.log, partition.readable_end
        left, stop = max_bytes - digest.size_bytes, Offset(min(end, held_end))
        plan = None
        # Records deleted during the request are not an error: the response has the log start
        # offset.
        if left > 0 and log.base.offset <= digest.next_offset < stop:
            plan = log.plan_read(
                digest.next_offset, min(left, CHUNK_BYTES), end=stop, from_base=True
            )
        if plan is None:
            state = log.compaction
            reply.send(
                DigestReplicaResponse(
                    log.log_start,
                    held_end,
                    digest.next_offset,
                    digest.size_bytes,
                    digest.crc,
                    log.end.offset,
                    log.raft_log.last_term,
                    -1 if state.is_due or state != digest.compaction else state.clean,
                    state.purged,
                )
            )
            return

        def read(size_bytes: int | None, error: Exception | None) -> None:
            try:
                if isinstance(error, DAMAGE):
                    raise self._partitions.damage(partition, error)
                if error is not None:
                    raise partition.closed_by or broker_error(error)
                # An empty read means that the next batch extends past the end of the range.
                self._read_next(partition, end, digest, 0 if size_bytes == 0 else max_bytes, reply)
            except (BrokerError, StorageError) as failure:
                reply.fail(_non_retriable(broker_error(failure)))

        self._fair_queue.run(reply, lambda: partial(digest.add, plan), read)


ReplicaRequest = DigestReplicaRequest | ForceReplicaRequest


def local_replica(
    partitions: PartitionManager, broker_id: int, request: ReplicaRequest
) -> Partition:
    """Return the open local replica that the request names. Raises BrokerError."""
    slot = local_slot(partitions, broker_id, request)
    if slot.partition is None or slot.failure is not None:
        raise _non_retriable(slot.failure or slot.error)
    return slot.partition


def _non_retriable(error: BrokerError) -> BrokerError:
    """Make LeaderNotAvailable non-retriable, because the client asked for this specific replica."""
    if not isinstance(error, LeaderNotAvailable):
        return error
    return InvalidRequest(error.cause, hint="ringlog topic describe shows the partition's replicas")


def local_slot(
    partitions: PartitionManager, broker_id: int, request: ReplicaRequest
) -> ReplicaSlot:
    """Return the slot that the request names, even if it is not open. Raises BrokerError."""
    topic = partitions.topics.get(request.topic)
    slot = None
    if topic is not None and request.topic_uuid in {b"", topic.topic_uuid}:
        slot = topic.slots.get(request.partition)
    if slot is None:
        raise InvalidRequest(
            f"broker {broker_id} holds no replica of partition {request.topic}-{request.partition}",
            hint="ringlog topic describe shows which brokers do",
        )
    return slot


MIN_REFETCH_REPLICAS = 3
"""Minimum replication factor for a refetch. With fewer, the other replicas are not a majority."""

REFETCH_TIMEOUT_MS = 3_000
"""Timeout of a refetch.

The leader must first hear from the other replicas, and under load one of them always lags slightly.
"""

REFETCH_POLL_MS = 5


class RefetchHandler:
    """Handles RefetchReplica requests on the reactor thread."""

    def __init__(self, context: Context, partitions: PartitionManager, cluster: Cluster) -> None:
        self._cluster = cluster
        self._runtime = context.runtime
        self._broker_id = context.broker_id
        self._partitions = partitions

    def handle(
        self, request: RefetchReplicaRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Order the discard as soon as it is safe, and respond once the follower has done it."""
        del frames, now_ms
        directory = self._directory(request)
        requested_ms = self._runtime.monotonic_ms()
        end_ms = requested_ms + min(REFETCH_TIMEOUT_MS, request.timeout_ms)

        def ask() -> None:
            group = self._group(request)
            if not group.may_vote(directory):
                raise self._in_progress_error(request)
            try:
                group.order_discard(directory, requested_ms)
            except Busy as error:
                if self._runtime.monotonic_ms() >= end_ms:
                    raise InvalidRequest(error.cause, hint=error.hint) from error
                self._poll_later(ask, reply)
            else:
                self._poll_later(watch, reply)

        def watch() -> None:
            if not self._group(request).is_discarding(directory):
                reply.send(Done())
            elif self._runtime.monotonic_ms() >= end_ms:
                raise RequestTimedOut(
                    f"broker {request.broker_id} was asked to re-replicate partition "
                    f"{request.topic}-{request.partition} and has not responded yet",
                    hint="check its progress with ringlog topic describe",
                )
            else:
                self._poll_later(watch, reply)

        ask()

    def _poll_later(self, step: Callable[[], None], reply: Reply) -> None:
        def due() -> None:
            try:
                step()
            except BrokerError as error:
                reply.fail(error)

        self._runtime.call_at(self._runtime.monotonic_ms() + REFETCH_POLL_MS, due)

    def _group(self, request: RefetchReplicaRequest) -> RaftGroup:
        """Return the partition's Raft group. Raises BrokerError unless this broker leads it."""
        return self._partitions.find(request.topic, request.topic_uuid, request.partition).group

    def _directory(self, request: RefetchReplicaRequest) -> str:
        """Validate the target broker and return its directory UUID. Raises BrokerError."""
        self._group(request)
        slot = self._partitions.topics[request.topic].slots[request.partition]
        key, broker_id = slot.identity.topic_partition, request.broker_id
        held_by = f"partition {key} has replicas on brokers {', '.join(map(str, slot.replicas))}"
        if broker_id not in slot.replicas:
            raise InvalidRequest(
                f"broker {broker_id} holds no replica: {held_by}",
                hint="choose one of those brokers",
            )
        if len(slot.replicas) < MIN_REFETCH_REPLICAS:
            raise InvalidRequest(
                f"{held_by}: without broker {broker_id}, no majority would have its records",
                hint="use ringlog cluster plan replace, which copies to another broker "
                "before removing this replica",
            )
        if broker_id == self._broker_id:
            raise InvalidRequest(
                f"broker {broker_id} leads partition {key}, and only a follower can be "
                "re-replicated",
                hint="first move leadership with ringlog topic transfer",
            )
        self._check_target(request, slot)
        return slot.directories[slot.replicas.index(broker_id)]

    def _check_target(self, request: RefetchReplicaRequest, slot: ReplicaSlot) -> None:
        """Raise BrokerError unless the target broker is up and has a log to discard."""
        key, broker_id = slot.identity.topic_partition, request.broker_id
        directories = {row.broker_id: row.directory_id for row in self._cluster.routing.brokers()}
        if broker_id not in directories:
            raise InvalidRequest(
                f"broker {broker_id} is down and cannot re-replicate partition {key}",
                hint="start it; ringlog cluster status shows all brokers",
            )
        rows = self._cluster.gossip.states_of(slot.identity.topic_uuid.bytes).get(key.partition, {})
        row = rows.get(broker_id)
        if row is not None and row.error is not None:
            why = error_from(row.error)
            kind = InvalidRequest if why.retriable else type(why)
            text = f"broker {broker_id} cannot re-replicate partition {key} now: {why.cause}"
            raise kind(text, hint=why.hint)
        if directories[broker_id] and directories[broker_id] not in slot.directories:
            raise self._in_progress_error(request)

    def _in_progress_error(self, request: RefetchReplicaRequest) -> InvalidRequest:
        return InvalidRequest(
            f"broker {request.broker_id} is already re-replicating partition "
            f"{request.topic}-{request.partition}",
            hint="ringlog topic describe shows it as following once it has caught up",
        )


LEADER_WAIT_MS = 4_000
"""Twice the longest election timeout. A live majority would have elected a leader by then.

Overload makes the timeout longer only for a replica that knows a leader, which refuses a recovery.
"""

FLUSH_TIMEOUT_MS = 5_000
"""Timeout for flushing a recovery.

Added to `LEADER_WAIT_MS`, it must stay below the timeout of `ringlog cluster recover`.
"""

RECOVERY_POLL_MS = 200
RECORD_PREFIX = "recovered-"


def replica_handlers(
    context: Context, partitions: PartitionManager, cluster: Cluster, fair_queue: FairQueue
) -> Mapping[ApiKey, Handler]:
    """Return the handlers for DigestReplica, RefetchReplica and ForceReplica."""
    digests = DigestHandlers(fair_queue, partitions, context.broker_id)
    return {
        ApiKey.DIGEST_REPLICA: digests.digest,
        ApiKey.REFETCH_REPLICA: RefetchHandler(context, partitions, cluster).handle,
        ApiKey.FORCE_REPLICA: RecoveryHandler(context, partitions).handle,
    }


class RecoveryHandler:
    """Handles ForceReplica requests on the reactor thread."""

    def __init__(self, context: Context, partitions: PartitionManager) -> None:
        self._context = context
        self._runtime = context.runtime
        self._partitions = partitions

    def handle(
        self, request: ForceReplicaRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        """Wait to see that no leader is elected, write the audit file, then force the recovery."""
        del frames, now_ms
        end_ms = self._runtime.monotonic_ms() + LEADER_WAIT_MS
        self._check(request)

        def check() -> None:
            if self._runtime.monotonic_ms() < end_ms:
                self._check(request)
                self._poll_later(check, reply)
            else:
                self._audit_and_force(request, reply)

        self._poll_later(check, reply)

    def _poll_later(self, poll: Callable[[], None], reply: Reply) -> None:
        def due() -> None:
            try:
                poll()
            except (BrokerError, StorageError) as error:
                reply.fail(broker_error(error))

        self._runtime.call_at(self._runtime.monotonic_ms() + RECOVERY_POLL_MS, due)

    def _check(self, request: ForceReplicaRequest) -> Partition:
        """Return the replica if it has no leader and its log is unchanged. Raises BrokerError."""
        found = local_replica(self._partitions, self._context.broker_id, request)
        if found.group.leader is not None:
            raise InvalidRequest(
                f"partition {found.key} has a leader and needs no recovery",
                hint="ringlog topic describe shows the leader",
            )
        log = found.log
        if (log.raft_log.last_term, log.end.offset) != (request.last_epoch, request.log_end):
            raise InvalidRequest(
                f"the replica of partition {found.key} has changed since it was inspected",
                hint="run ringlog cluster recover again",
            )
        return found

    def _audit_and_force(self, request: ForceReplicaRequest, reply: Reply) -> None:
        found = self._check(request)
        voters = list(found.group.configuration.voters)
        record = {
            "time_ms": self._runtime.now_ms(),
            "topic": request.topic,
            "topic_uuid": found.topic_uuid.hex(),
            "partition": request.partition,
            "voters_before": voters,
            "voter_now": found.group.me,
            "leader_epoch_before": found.leader_epoch,
            "log_end": request.log_end,
            "reason": request.reason,
        }
        name = f"{RECORD_PREFIX}{record['time_ms']}-{found.topic_uuid.hex()}-{request.partition}"

        def write() -> None:
            file = self._context.directory.open(name, create=True)
            file.pwrite([json.dumps(record).encode() + b"\n"], 0)
            file.sync()
            file.close()
            self._context.directory.sync()

        def written(_none: None, error: Exception | None) -> None:
            if isinstance(error, LogDirFailed):
                self._runtime.fatal(error)
            try:
                if error is not None:
                    raise broker_error(error)
                self._force(request, voters)
            except BrokerError as failure:
                reply.fail(failure)
                return
            self._respond_when_durable(found, voters, reply)

        self._runtime.run(write, written)

    def _respond_when_durable(self, found: Partition, voters: list[str], reply: Reply) -> None:
        """Respond once the recovery is flushed and the partition has a leader, or on timeout."""
        end_ms = self._runtime.monotonic_ms() + FLUSH_TIMEOUT_MS
        forced = found.log.end

        def check() -> None:
            if found.log.durable >= forced and found.group.leader is not None:
                reply.send(ForceReplicaResponse(voters, found.leader_epoch))
            elif self._runtime.monotonic_ms() < end_ms:
                self._poll_later(check, reply)
            else:
                raise RequestTimedOut(
                    f"the recovery of partition {found.key} is not on disk yet; the outcome is "
                    "unknown",
                    hint="run ringlog cluster recover to see whether it has a leader now",
                )

        self._poll_later(check, reply)

    def _force(self, request: ForceReplicaRequest, voters: list[str]) -> None:
        found = self._check(request)
        _log.warning(
            "partition %s: unsafe recovery from this replica alone, continuing at "
            "offset %d (%s); the previous voters were %s; records that only they had "
            "are lost",
            found.key,
            request.log_end,
            request.reason,
            ", ".join(voters),
        )
        try:
            found.group.force()
        except ChangeRefused as error:
            raise InvalidRequest(f"partition {found.key}: {error}", hint=error.hint) from error
