"""Runs one coordinator for each `__groups` partition that this broker leads.

Each request is routed by its group id. The result depends on the state of that partition:

    | partition                  | coordinator           | response                    |
    |----------------------------|-----------------------|-----------------------------|
    | led by another broker      | none                  | NotLeader, with the leader  |
    | led here, still replaying  | none                  | CoordinatorNotReady         |
    | led here, replayed         | one for this term     | the coordinator's response  |
    | replay failed              | none; replay retried  | the replay error            |
    | deposed, closed, stopping  | dropped               | NotLeader or the cause      |

- A coordinator and its state last for one leadership term. When it is dropped, all of its waiting
  requests fail.
- A failed replay is announced to the cluster until a replay succeeds or the term ends.
- `UnknownGroup` is returned only after the log has committed, because a client that retries a
  deletion treats that error as success.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol

from ringlog.broker.groups.internal_topics import check_group_id
from ringlog.broker.groups.loader import GroupState
from ringlog.broker.groups.log import DEFAULT_LIMITS, GroupLog, Limits
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.interface import Handler, Reply, Runtime
from ringlog.client.errors import (
    BrokerError,
    CoordinatorNotReady,
    InvalidRequest,
    NotLeader,
    UnknownGroup,
)
from ringlog.client.protocol.group_admin import (
    AlterGroupRequest,
    DeleteGroupRequest,
    DescribeGroupRequest,
    ForgetTopicRequest,
    ListGroupsRequest,
    PauseGroupRequest,
    ResetGroupRequest,
)
from ringlog.client.protocol.groups import (
    GROUPS_TOPIC,
    AcquireRequest,
    CommitOffsetsRequest,
    FetchCommittedRequest,
    GroupHeartbeatRequest,
    SettleRequest,
    coordinator_partition,
)
from ringlog.client.protocol.inspection import InspectGroupRequest
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.protocol.rates import PermitRequest
from ringlog.storage.types import TopicPartition

INITIAL_BACKOFF_MS, MAX_BACKOFF_MS = 1_000, 60_000
"""Bounds of the exponential backoff between replay attempts."""


_log = logging.getLogger(__name__)


class Coordinator(Protocol):
    """Serves all groups of one `__groups` partition for one leadership term.

    A `BrokerError` raised by a request method is sent as the response.
    """

    def heartbeat(self, request: GroupHeartbeatRequest, reply: Reply) -> None:
        """Handle a heartbeat, which joins, renews or leaves a membership."""

    def settle(self, request: SettleRequest, reply: Reply) -> None:
        """Handle a member's acks, nacks and rejects."""

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Lease records to a member of a shared-mode group."""

    def permit(self, request: PermitRequest, reply: Reply) -> None:
        """Let a member start calls under the group's rate."""

    def commit_offsets(self, request: CommitOffsetsRequest, reply: Reply) -> None:
        """Commit a member's offsets."""

    def fetch_committed(self, request: FetchCommittedRequest, reply: Reply) -> None:
        """Reply with a group's committed offsets."""

    def list_groups(self, request: ListGroupsRequest, reply: Reply) -> None:
        """List the groups in this partition of `__groups`."""

    def describe(self, request: DescribeGroupRequest, reply: Reply) -> None:
        """Describe one group."""

    def inspect(self, request: InspectGroupRequest, reply: Reply) -> None:
        """List a group's running calls and failed records."""

    def alter(self, request: AlterGroupRequest, reply: Reply) -> None:
        """Change a group's settings."""

    def reset(self, request: ResetGroupRequest, reply: Reply) -> None:
        """Reset a group's offsets in one topic."""

    def pause(self, request: PauseGroupRequest, reply: Reply) -> None:
        """Pause or resume a group."""

    def delete(self, request: DeleteGroupRequest, reply: Reply) -> None:
        """Delete an empty group."""

    def forget_topic(self, request: ForgetTopicRequest, reply: Reply) -> None:
        """Delete a group's progress in one topic."""

    def on_topics_changed(self) -> None:
        """Handle topics being created, deleted, altered or given more partitions."""

    def drop(self, error: BrokerError) -> None:
        """Stop coordinating, cancel all timers and fail all waiting requests with `error`."""


type CoordinatorFactory[S: GroupState] = Callable[[int, GroupLog, S], Coordinator]
"""Creates a coordinator from a `__groups` partition number, its log and its replayed state."""

_CALLS: Mapping[ApiKey, Callable[[Coordinator], Callable[[Any, Reply], None]]] = {
    ApiKey.GROUP_HEARTBEAT: lambda coordinator: coordinator.heartbeat,
    ApiKey.SETTLE: lambda coordinator: coordinator.settle,
    ApiKey.ACQUIRE: lambda coordinator: coordinator.acquire,
    ApiKey.PERMIT: lambda coordinator: coordinator.permit,
    ApiKey.COMMIT_OFFSETS: lambda coordinator: coordinator.commit_offsets,
    ApiKey.FETCH_COMMITTED: lambda coordinator: coordinator.fetch_committed,
    ApiKey.DESCRIBE_GROUP: lambda coordinator: coordinator.describe,
    ApiKey.INSPECT_GROUP: lambda coordinator: coordinator.inspect,
    ApiKey.ALTER_GROUP: lambda coordinator: coordinator.alter,
    ApiKey.RESET_GROUP: lambda coordinator: coordinator.reset,
    ApiKey.PAUSE_GROUP: lambda coordinator: coordinator.pause,
    ApiKey.DELETE_GROUP: lambda coordinator: coordinator.delete,
    ApiKey.FORGET_TOPIC: lambda coordinator: coordinator.forget_topic,
}
"""The coordinator method for each request that has a group id."""

_FOR_ANY_ID = (
    FetchCommittedRequest,
    DescribeGroupRequest,
    InspectGroupRequest,
    AlterGroupRequest,
    ResetGroupRequest,
    PauseGroupRequest,
    DeleteGroupRequest,
    ForgetTopicRequest,
)
"""The requests that also accept the group ids that only Kafka clients can create."""

MAX_KAFKA_ID_BYTES = 255


def is_kafka_group_id(group_id: str) -> bool:
    """Return True if a Kafka client may use this group id. It may contain any characters."""
    return 0 < len(group_id.encode()) <= MAX_KAFKA_ID_BYTES


class _Shard:
    """The log and coordinator of one partition during one leadership term."""

    __slots__ = ("coordinator", "failure", "log", "partition", "term")

    def __init__(self, partition: Partition, log: GroupLog) -> None:
        self.partition = partition
        self.term = partition.leader_epoch
        self.log = log
        self.coordinator: Coordinator | None = None
        self.failure: BrokerError | None = None


class CoordinatorShards[S: GroupState]:
    """Starts and stops a broker's coordinators and routes requests. Reactor thread only."""

    def __init__(
        self,
        shell: Runtime,
        partitions: PartitionManager,
        new_state: Callable[[], S],
        new_coordinator: CoordinatorFactory[S],
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        """Start following leadership changes of the `__groups` partitions.

        Args:
            shell: Clocks and worker threads.
            partitions: The partitions on this broker.
            new_state: Creates an empty state for a replay.
            new_coordinator: Creates a coordinator after the replay.
            limits: Snapshot thresholds.
        """
        self._runtime = shell
        self._partitions = partitions
        self._new_state = new_state
        self._new_coordinator = new_coordinator
        self._limits = limits
        self._shards: dict[int, _Shard] = {}
        self._stopped: BrokerError | None = None
        partitions.on_term = self._on_term_change

    def handlers(self) -> Mapping[ApiKey, Handler]:
        """Return the handlers for all group requests except PrepareGroup and WatchEnds."""
        table: dict[ApiKey, Handler] = {
            key: partial(self._for_group, call) for key, call in _CALLS.items()
        }
        table[ApiKey.LIST_GROUPS] = self._list_groups
        return table

    def coordinators(self) -> Mapping[int, Coordinator]:
        """Return the active coordinators, by `__groups` partition number."""
        return {
            number: shard.coordinator
            for number, shard in self._shards.items()
            if shard.coordinator is not None
        }

    def on_topics_changed(self) -> None:
        """Notify all coordinators that topics have changed."""
        for coordinator in self.coordinators().values():
            coordinator.on_topics_changed()

    def stop(self, error: BrokerError) -> None:
        """Fail all waiting and future requests with `error`. Idempotent."""
        self._stopped = error
        for number in list(self._shards):
            self._drop(number, error)

    # -- requests --------------------------------------------------------------------------

    def _for_group(
        self,
        call: Callable[[Coordinator], Callable[[Any, Reply], None]],
        request: Any,  # noqa: ANN401  any request with a group_id
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        del now_ms
        _reject_frames(frames)
        if not isinstance(request, _FOR_ANY_ID) or not is_kafka_group_id(request.group_id):
            check_group_id(request.group_id)
        number = coordinator_partition(request.group_id)
        try:
            call(self.find(number))(request, reply)
        except UnknownGroup as error:
            log, refusal = self._shards[number].log, error
            log.before_reply(log.end, lambda unknown: reply.fail(unknown or refusal))

    def _list_groups(
        self, request: ListGroupsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        del now_ms
        _reject_frames(frames)
        self.find(request.partition).list_groups(request, reply)

    def find(self, number: int) -> Coordinator:
        """Return the coordinator of a `__groups` partition, or raise the error in the table."""
        if self._stopped is not None:
            raise self._stopped
        partition = self._partitions.find(GROUPS_TOPIC, b"", number)
        shard = self._shards.get(number)
        if shard is not None and shard.partition is partition:
            if shard.coordinator is not None:
                return shard.coordinator
            if shard.failure is not None:
                raise shard.failure
            if (full := shard.log.disk_space_error()) is not None:
                # Full disks may be blocking the commit of the term's first entry.
                cause = f"partition {partition.key} has a new coordinator, which is not ready"
                raise CoordinatorNotReady(f"{cause}: {full.cause}", hint=full.hint)
        raise CoordinatorNotReady(
            f"partition {partition.key} has a new coordinator, which is loading its groups",
            hint="retry in a moment; ringlog clients do this automatically",
        )

    # -- terms -----------------------------------------------------------------------------

    def _on_term_change(self, partition: Partition) -> None:
        """Start or drop a coordinator after a partition changed leaders or was closed."""
        if partition.key.topic != GROUPS_TOPIC or self._stopped is not None:
            return
        number = partition.key.partition
        leads = partition.is_leader and partition.closed_by is None
        shard = self._shards.get(number)
        if shard is not None:
            if leads and shard.partition is partition and shard.term == partition.leader_epoch:
                return
            self._drop(number, partition.closed_by or self._redirect_error(partition.key))
            self._announce(shard.partition, None)
        if leads:
            self._start_shard(number, partition)

    def _redirect_error(self, key: TopicPartition) -> BrokerError:
        """Return an error that redirects a client to the partition's last known leader."""
        try:
            self._partitions.find(key.topic, b"", key.partition)
        except BrokerError as error:
            return error
        return NotLeader(
            f"partition {key} has a new coordinator", hint="refresh the metadata and retry"
        )

    def _start_shard(
        self, number: int, partition: Partition, pause_ms: int = INITIAL_BACKOFF_MS
    ) -> None:
        state = self._new_state()
        log = GroupLog(partition, self._runtime, state, self._partitions, self._limits)
        shard = self._shards[number] = _Shard(partition, log)
        began_ms = self._runtime.monotonic_ms()

        def again(error: BrokerError) -> None:
            if self._shards.get(number) is shard:
                self._drop(number, error)
                self._start_shard(number, partition, min(2 * pause_ms, MAX_BACKOFF_MS))

        def replayed(error: BrokerError | None) -> None:
            if self._shards.get(number) is not shard:
                return
            self._announce(partition, error)
            if error is not None:
                shard.failure = error
                _log.error("partition %s has no coordinator: %s", partition.key, error)
                self._runtime.call_at(
                    self._runtime.monotonic_ms() + pause_ms, partial(again, error)
                )
                return
            shard.coordinator = self._new_coordinator(number, log, state)
            _log.debug(
                "coordinator of partition %s in epoch %d: ready after %d ms",
                partition.key,
                shard.term,
                self._runtime.monotonic_ms() - began_ms,
            )

        log.replay(replayed)

    def _announce(self, partition: Partition, failure: BrokerError | None) -> None:
        """Announce a replay failure to all brokers, or withdraw it if `failure` is None."""
        unserved = self._partitions.unserved
        if failure is not None:
            unserved[partition] = CoordinatorNotReady(failure.cause, hint=failure.hint)
        elif unserved.pop(partition, None) is None:
            return
        self._partitions.on_state_change(partition)

    def _drop(self, number: int, error: BrokerError) -> None:
        shard = self._shards.pop(number)
        shard.log.close()
        if shard.coordinator is not None:
            shard.coordinator.drop(error)


def _reject_frames(frames: list[memoryview]) -> None:
    if frames:
        raise InvalidRequest("group requests must not have payload frames")
