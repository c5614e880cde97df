"""The coordinators of this broker: one for each partition of `__groups` that it leads.

Owns which partition has one, from when on and until when, and the way of a request to it. Must
not know what a coordinator decides.

    | partition here             | coordinator                     | a request gets        |
    |----------------------------|---------------------------------|-----------------------|
    | led elsewhere              | none                            | NotLeader, with where |
    | led here, not yet replayed | none                            | CoordinatorNotReady   |
    | led here, replayed         | one, of this term               | its answer            |
    | cannot be replayed         | none; told, and tried again     | why                   |
    | lost, closed, stopping     | dropped, with an error for all  | NotLeader, or why     |

Invariants:
    GH1 A coordinator serves one term of one partition; state never outlives that term.
    GH2 A coordinator gets requests only for groups of its partition, after a whole replay.
    GH3 Whoever waits at a coordinator that is dropped is answered.
    GH4 A replay that failed is announced, until one succeeds or the term ends.
    GH5 That a group is not there is told only once that is committed: a client that sends a delete
        again takes it for success.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

from ringlog.broker.groups.internal_topics import check_group_id
from ringlog.broker.groups.loader import GroupState
from ringlog.broker.groups.log import DEFAULT_LIMITS, GroupLog, Limits
from ringlog.broker.replicas.manager import Partitions
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.runtime.interface import Handler, Reply, Shell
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
    ListGroupsRequest,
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
from ringlog.client.protocol.messages import ApiKey
from ringlog.storage.types import TopicPartition

FIRST_PAUSE_MS, LONGEST_PAUSE_MS = 1_000, 60_000
"""Between two tries of a replay; doubled each time."""

S = TypeVar("S", bound=GroupState)

_log = logging.getLogger(__name__)


class Coordinator(Protocol):
    """Decides for all groups of one partition of `__groups`, for one term.

    A `BrokerError` raised out of a request becomes its answer.
    """

    def heartbeat(self, request: GroupHeartbeatRequest, reply: Reply) -> None:
        """Join, stay, reconcile, leave."""

    def settle(self, request: SettleRequest, reply: Reply) -> None:
        """Verdicts of a member."""

    def acquire(self, request: AcquireRequest, reply: Reply) -> None:
        """Leases in mode `shared`."""

    def commit_offsets(self, request: CommitOffsetsRequest, reply: Reply) -> None:
        """Move committed offsets."""

    def fetch_committed(self, request: FetchCommittedRequest, reply: Reply) -> None:
        """Read committed offsets."""

    def list_groups(self, request: ListGroupsRequest, reply: Reply) -> None:
        """All groups of this partition."""

    def describe(self, request: DescribeGroupRequest, reply: Reply) -> None:
        """One group."""

    def alter(self, request: AlterGroupRequest, reply: Reply) -> None:
        """Change settings."""

    def reset(self, request: ResetGroupRequest, reply: Reply) -> None:
        """Move committed offsets of a topic."""

    def delete(self, request: DeleteGroupRequest, reply: Reply) -> None:
        """Forget a group."""

    def on_topics_changed(self) -> None:
        """Topics were made, deleted, altered or have grown."""

    def drop(self, error: BrokerError) -> None:
        """Decide nothing more, and answer everybody who waits with `error`. Timers end."""


Appoint = Callable[[int, GroupLog, S], Coordinator]
"""(partition of `__groups`, its log, all its groups) -> who decides for them."""

_CALLS: Mapping[ApiKey, Callable[[Coordinator], Callable[[Any, Reply], None]]] = {
    ApiKey.GROUP_HEARTBEAT: lambda coordinator: coordinator.heartbeat,
    ApiKey.SETTLE: lambda coordinator: coordinator.settle,
    ApiKey.ACQUIRE: lambda coordinator: coordinator.acquire,
    ApiKey.COMMIT_OFFSETS: lambda coordinator: coordinator.commit_offsets,
    ApiKey.FETCH_COMMITTED: lambda coordinator: coordinator.fetch_committed,
    ApiKey.DESCRIBE_GROUP: lambda coordinator: coordinator.describe,
    ApiKey.ALTER_GROUP: lambda coordinator: coordinator.alter,
    ApiKey.RESET_GROUP: lambda coordinator: coordinator.reset,
    ApiKey.DELETE_GROUP: lambda coordinator: coordinator.delete,
}
"""Requests that name a group."""


class _Seat:
    """One term of one partition."""

    __slots__ = ("coordinator", "failure", "log", "partition", "term")

    def __init__(self, partition: Partition, log: GroupLog) -> None:
        self.partition = partition
        self.term = partition.leader_epoch
        self.log = log
        self.coordinator: Coordinator | None = None
        self.failure: BrokerError | None = None


class GroupHost(Generic[S]):
    """One per broker, on the reactor thread."""

    def __init__(
        self,
        shell: Shell,
        partitions: Partitions,
        new_state: Callable[[], S],
        appoint: Appoint[S],
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        """Follow the partitions of `__groups` from now on.

        Args:
            shell: clocks and workers.
            partitions: says which of them are led here.
            new_state: makes an empty state for a replay.
            appoint: makes a coordinator, once its state is there.
            limits: of snapshots.
        """
        self._shell = shell
        self._partitions = partitions
        self._new_state = new_state
        self._appoint = appoint
        self._limits = limits
        self._seats: dict[int, _Seat] = {}
        self._stopped: BrokerError | None = None
        partitions.on_term = self._look

    def handlers(self) -> Mapping[ApiKey, Handler]:
        """One handler for each request about groups, but PrepareGroup and WatchEnds."""
        table: dict[ApiKey, Handler] = {
            key: partial(self._for_group, call) for key, call in _CALLS.items()
        }
        table[ApiKey.LIST_GROUPS] = self._list_groups
        return table

    def coordinators(self) -> Mapping[int, Coordinator]:
        """Those that decide, by partition of `__groups`."""
        return {
            number: seat.coordinator
            for number, seat in self._seats.items()
            if seat.coordinator is not None
        }

    def on_topics_changed(self) -> None:
        """Pass it on to all coordinators."""
        for coordinator in self.coordinators().values():
            coordinator.on_topics_changed()

    def stop(self, error: BrokerError) -> None:
        """Answer everybody who waits with `error`, and all requests to come. Idempotent."""
        self._stopped = error
        for number in list(self._seats):
            self._drop(number, error)

    # -- requests --------------------------------------------------------------------------

    def _for_group(
        self,
        call: Callable[[Coordinator], Callable[[Any, Reply], None]],
        request: Any,  # noqa: ANN401  every one of them names a group
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        del now_ms
        _refuse_frames(frames)
        check_group_id(request.group_id)
        number = coordinator_partition(request.group_id)
        try:
            call(self._find(number))(request, reply)
        except UnknownGroup as error:
            log, refusal = self._seats[number].log, error
            log.before_reply(log.end, lambda unknown: reply.fail(unknown or refusal))

    def _list_groups(
        self, request: ListGroupsRequest, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        del now_ms
        _refuse_frames(frames)
        self._find(request.partition).list_groups(request, reply)

    def _find(self, number: int) -> Coordinator:
        if self._stopped is not None:
            raise self._stopped
        partition = self._partitions.find(GROUPS_TOPIC, b"", number)
        seat = self._seats.get(number)
        if seat is not None and seat.partition is partition:
            if seat.coordinator is not None:
                return seat.coordinator
            if seat.failure is not None:
                raise seat.failure
            if (full := seat.log.lack_of_room()) is not None:
                # The opening of its term may have no room either.
                cause = f"partition {partition.key} has a new coordinator, which is not ready"
                raise CoordinatorNotReady(f"{cause}: {full.cause}", hint=full.hint)
        raise CoordinatorNotReady(
            f"partition {partition.key} has a new coordinator, which reads the state of its groups",
            hint="try again in a moment; clients of ringlog do so by themselves",
        )

    # -- terms -----------------------------------------------------------------------------

    def _look(self, partition: Partition) -> None:
        """Who leads a partition has changed, or it was closed."""
        if partition.key.topic != GROUPS_TOPIC or self._stopped is not None:
            return
        number = partition.key.partition
        leads = partition.is_leader and partition.closed_by is None
        seat = self._seats.get(number)
        if seat is not None:
            if leads and seat.partition is partition and seat.term == partition.leader_epoch:
                return
            self._drop(number, partition.closed_by or self._elsewhere(partition.key))
            self._announce(seat.partition, None)
        if leads:
            self._take_seat(number, partition)

    def _elsewhere(self, key: TopicPartition) -> BrokerError:
        """Where to ask instead; what is known of it in this moment may be old."""
        try:
            self._partitions.find(key.topic, b"", key.partition)
        except BrokerError as error:
            return error
        return NotLeader(f"partition {key} has a new coordinator", hint="look it up again")

    def _take_seat(self, number: int, partition: Partition, pause_ms: int = FIRST_PAUSE_MS) -> None:
        state = self._new_state()
        log = GroupLog(partition, self._shell, state, self._partitions, self._limits)
        seat = self._seats[number] = _Seat(partition, log)
        began_ms = self._shell.monotonic_ms()

        def again(error: BrokerError) -> None:
            if self._seats.get(number) is seat:
                self._drop(number, error)
                self._take_seat(number, partition, min(2 * pause_ms, LONGEST_PAUSE_MS))

        def replayed(error: BrokerError | None) -> None:
            if self._seats.get(number) is not seat:
                return
            self._announce(partition, error)
            if error is not None:
                seat.failure = error
                _log.error("partition %s has no coordinator: %s", partition.key, error)
                self._shell.call_at(self._shell.monotonic_ms() + pause_ms, partial(again, error))
                return
            seat.coordinator = self._appoint(number, log, state)
            _log.debug(
                "coordinator of partition %s in epoch %d: ready after %d ms",
                partition.key,
                seat.term,
                self._shell.monotonic_ms() - began_ms,
            )

        log.replay(replayed)

    def _announce(self, partition: Partition, failure: BrokerError | None) -> None:
        """Let all brokers know why a replay has failed, or that this is over (GH4)."""
        unserved = self._partitions.unserved
        if failure is not None:
            unserved[partition] = CoordinatorNotReady(failure.cause, hint=failure.hint)
        elif unserved.pop(partition, None) is None:
            return
        self._partitions.on_news(partition)

    def _drop(self, number: int, error: BrokerError) -> None:
        seat = self._seats.pop(number)
        seat.log.close()
        if seat.coordinator is not None:
            seat.coordinator.drop(error)


def _refuse_frames(frames: list[memoryview]) -> None:
    if frames:
        raise InvalidRequest("a request about groups has no payload frames")
