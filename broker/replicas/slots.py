"""The places of partitions on this broker, by topic.

Owns the two shapes. Must not know who opens, serves or closes anything (`broker.replicas.manager`).

Invariants:
    SL1 A slot is of one partition of one topic UUID for ever; only what is in it changes.
"""

from typing import NamedTuple
from uuid import UUID

from ringlog.broker.config.topic import TopicSettings
from ringlog.broker.peers.replica_states import MembersNews
from ringlog.broker.replicas.partition import Partition
from ringlog.client.errors import BrokerError, Busy
from ringlog.registry.model import Assignment
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import Position


class Nearest(NamedTuple):
    """The fewest records that the emptiest of the new replicas lacked, and since when."""

    aim: tuple[int, int]
    """Leader epoch and generation of the assignment: another one begins anew."""
    records: int
    since_ms: int


class Slot:
    """The place of one partition: open, or why not. `error` counts only while it is not open.

    Attributes:
        assignment: who holds it, as the registry says now.
        given_up_end: of a log that was open here, and is to be given up; else None.
        is_dropped: whether this broker has let go of it; a replica that comes back gets another.
        news: what the leader here says of members that the registry does not name yet.
        nearest: how far new replicas have come, while this broker leads; see
        `broker.replicas.reconfiguration`.
    """

    __slots__ = (
        "_broker_id",
        "assignment",
        "error",
        "given_up_end",
        "identity",
        "is_dropped",
        "nearest",
        "news",
        "partition",
    )

    def __init__(
        self, identity: PartitionIdentity, *, assignment: Assignment, broker_id: int
    ) -> None:
        """`broker_id` is this broker."""
        self.identity = identity
        self.assignment = assignment
        self._broker_id = broker_id
        self.given_up_end: Position | None = None
        self.is_dropped = False
        self.news: MembersNews | None = None
        self.nearest: Nearest | None = None
        self.partition: Partition | None = None
        self.error: BrokerError = Busy(
            f"partition {identity.topic_partition} is being opened", hint="try again in a moment"
        )

    @property
    def failure(self) -> BrokerError | None:
        """Why it serves nothing, or None."""
        return self.error if self.partition is None else self.partition.closed_by

    @property
    def known_leader(self) -> tuple[str | None, int] | None:
        """(directory UUID of the leader, if known; its epoch); None: no replica is open."""
        partition = self.partition
        if partition is None or partition.closed_by is not None:
            return None
        return partition.group.known_leader

    @property
    def replicas(self) -> tuple[int, ...]:
        """Ids of the brokers that hold it, the preferred leader first."""
        return self.assignment.replicas

    @property
    def directories(self) -> tuple[str, ...]:
        """UUIDs of the data directories that hold it, that of the preferred leader first."""
        return self.assignment.directories

    @property
    def copy_bytes_per_second(self) -> int:
        """Most that its new replicas are sent, as the plan says; 0: no plan does."""
        moving = self.assignment.moving
        return 0 if moving is None else moving.max_bytes_per_second

    @property
    def is_joining(self) -> bool:
        """Whether this broker is to hold it, and others do so far."""
        return self._broker_id not in self.assignment.replicas

    @property
    def is_replicated(self) -> bool:
        """Whether what is lost here is to be had from others, now and when a move has ended."""
        moving = self.assignment.moving
        is_last = self.is_joining and moving is not None and len(moving.target) == 1
        return len(self.assignment.holders) > 1 and not is_last and not self._is_only

    @property
    def _is_only(self) -> bool:
        return self.assignment.replicas == (self._broker_id,)


class HostedTopic:
    """A topic of which this broker serves partitions: `slots`, by number."""

    __slots__ = ("name", "settings", "slots", "topic_uuid")

    def __init__(self, name: str, topic_uuid: bytes, settings: TopicSettings) -> None:
        self.name = name
        self.topic_uuid = topic_uuid
        self.settings = settings
        self.slots: dict[int, Slot] = {}


def identity_of(name: str, topic_uuid: bytes, partition: int, created_ms: int) -> PartitionIdentity:
    """Identity of partition `partition` of a topic."""
    return PartitionIdentity(
        topic=name, topic_uuid=UUID(bytes=topic_uuid), partition=partition, created_ms=created_ms
    )
