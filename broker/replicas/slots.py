"""The bookkeeping for each hosted replica, whether or not its log is open."""

from typing import NamedTuple
from uuid import UUID

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.peers.replica_states import ReconfigurationProgress
from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import BrokerError, Busy
from ringlog.registry.model import Assignment
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import Position


class LowestLag(NamedTuple):
    """The lowest lag that the slowest new replica has reached, and when it reached it."""

    attempt: tuple[int, int]
    """The leader epoch and assignment generation. Tracking restarts when either changes."""
    records: int
    since_ms: int


class ReplicaSlot:
    """A hosted replica: its open partition, or the reason why it is not open.

    A slot belongs to one partition of one topic UUID for its whole life.

    Attributes:
        assignment: The partition's current assignment in the registry.
        error: Why the partition is not open. Meaningful only while `partition` is None.
        discarded_end: The end position of a log that was open and is about to be discarded.
        is_dropped: Whether the broker has released the slot. A returning replica gets a new one.
        lagging: The brokers whose replicas the leader last found behind or unreachable.
        membership_report: The local leader's report on a membership that differs from the
            assignment.
        lowest_lag: The progress of new replicas, used by the leader to detect a stalled copy.
    """

    __slots__ = (
        "_broker_id",
        "assignment",
        "discarded_end",
        "error",
        "identity",
        "is_dropped",
        "lagging",
        "lowest_lag",
        "membership_report",
        "partition",
    )

    def __init__(
        self, identity: PartitionIdentity, *, assignment: Assignment, broker_id: int
    ) -> None:
        """`broker_id` is the id of this broker."""
        self.identity = identity
        self.assignment = assignment
        self._broker_id = broker_id
        self.discarded_end: Position | None = None
        self.is_dropped = False
        self.lagging: tuple[int, ...] = ()
        self.membership_report: ReconfigurationProgress | None = None
        self.lowest_lag: LowestLag | None = None
        self.partition: Partition | None = None
        self.error: BrokerError = Busy(
            f"partition {identity.topic_partition} is being opened", hint="try again in a moment"
        )

    @property
    def failure(self) -> BrokerError | None:
        """The reason why the replica is not open, or None if it is open."""
        return self.error if self.partition is None else self.partition.closed_by

    @property
    def known_leader(self) -> tuple[str | None, int] | None:
        """The leader's directory UUID (or None) and epoch. None if the replica is not open."""
        partition = self.partition
        if partition is None or partition.closed_by is not None:
            return None
        return partition.group.known_leader

    @property
    def replicas(self) -> tuple[int, ...]:
        """Ids of the assigned brokers, with the preferred leader first."""
        return self.assignment.replicas

    @property
    def directories(self) -> tuple[str, ...]:
        """Directory UUIDs of the assigned replicas, with the preferred leader first."""
        return self.assignment.directories

    @property
    def copy_bytes_per_second(self) -> int:
        """The plan's rate limit for copying to new replicas, or 0 if no move is active."""
        moving = self.assignment.moving
        return 0 if moving is None else moving.max_bytes_per_second

    @property
    def is_joining(self) -> bool:
        """Whether a reassignment is adding this broker to the replicas."""
        return self._broker_id not in self.assignment.replicas

    @property
    def is_replicated(self) -> bool:
        """Whether other replicas can restore lost data, both now and after any reassignment."""
        moving = self.assignment.moving
        is_last = self.is_joining and moving is not None and len(moving.target) == 1
        return len(self.assignment.holders) > 1 and not is_last and not self._is_sole_replica

    @property
    def _is_sole_replica(self) -> bool:
        return self.assignment.replicas == (self._broker_id,)


class HostedTopic:
    """A topic with replicas on this broker. `slots` maps partition numbers to those replicas."""

    __slots__ = ("bytes_in", "bytes_out", "name", "records_in", "settings", "slots", "topic_uuid")

    def __init__(self, name: str, topic_uuid: bytes, settings: TopicSettings) -> None:
        self.name = name
        self.topic_uuid = topic_uuid
        self.settings = settings
        self.slots: dict[int, ReplicaSlot] = {}
        # What clients have produced and fetched here. Replication is not counted.
        self.records_in = self.bytes_in = self.bytes_out = 0


def identity_of(name: str, topic_uuid: bytes, partition: int, created_ms: int) -> PartitionIdentity:
    """Return the identity of one partition of a topic."""
    return PartitionIdentity(
        topic=name, topic_uuid=UUID(bytes=topic_uuid), partition=partition, created_ms=created_ms
    )
