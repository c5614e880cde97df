"""One topic's replicas on this broker, and the states that are gossiped for them."""

from typing import Final

import msgspec

from ringlog.broker.config.topic import parse_settings
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus, rounded_up
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import HostedTopic, ReplicaSlot, identity_of
from ringlog.client.errors import BrokerError, LeaderNotAvailable
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.registry.placement.assign import placeholder_directory
from ringlog.storage.shell import shell_command
from ringlog.storage.state.partition_identity import PartitionIdentity

DEFAULTS: Final = parse_settings({}, replication_factor=1)

NO_EPOCH: Final = -1


class LocalTopic:
    """The local state of one topic, managed by `TopicLifecycle`.

    Attributes:
        slots: Replicas that are open or being opened. Only those in `hosted.slots` are served.
        failed: Partitions that could not be created, with their errors.
        leftovers: Partitions whose directories are here but that are assigned to other brokers.
        removed: Partitions that moved to other brokers. A damaged one still has its files here.
        settings_error: Why this version cannot parse the topic's settings, or None.
        is_missing_logged: Whether the topic's absence from the registry has been logged.
    """

    __slots__ = (
        "_broker_id",
        "_voter",
        "busy",
        "failed",
        "gone",
        "hosted",
        "is_missing_logged",
        "leftovers",
        "removed",
        "settings_error",
        "slots",
        "topic",
    )  # fmt: skip

    def __init__(self, topic: TopicInfo, broker_id: int, voter: str) -> None:
        """`voter` is the UUID of this broker's data directory."""
        self._broker_id = broker_id
        self._voter = voter
        self.topic = topic
        self.hosted = HostedTopic(topic.name, topic.topic_uuid, DEFAULTS)
        self.settings_error: BrokerError | None = None
        self.slots: dict[int, ReplicaSlot] = {}
        self.failed: dict[int, BrokerError] = {}
        self.leftovers: set[int] = set()
        self.removed: set[int] = set()
        self.busy = False
        self.gone = False
        self.is_missing_logged = False

    def assigned_partitions(self) -> list[int]:
        """Return the partitions assigned to this broker, including those that are moving here."""
        return [n for n, row in enumerate(self.topic.partitions) if self._broker_id in row.holders]

    def partitions_to_remove(self) -> list[int]:
        """Return the local partitions that are no longer assigned to this broker."""
        others = (self.slots.keys() | self.leftovers).difference(self.assigned_partitions())
        return sorted(number for number in others if not self._has_newer_assignment(number))

    def _has_newer_assignment(self, number: int) -> bool:
        """Return True if the open replica knows a newer assignment than the registry does."""
        slot = self.slots.get(number)
        if slot is None or slot.partition is None:
            return False
        known = slot.partition.group.configuration.generation
        return known > self.topic.partitions[number].generation

    def follow(self, topic: TopicInfo) -> list[ReplicaSlot]:
        """Apply the topic's new registry state, and return the slots whose assignment changed."""
        self.topic = topic
        changed = []
        for number, slot in self.slots.items():
            assignment = self._assignment(number)
            if slot.assignment != assignment:
                slot.assignment = assignment
                changed.append(slot)
        return changed

    def is_creating(self, number: int) -> bool:
        """Return True if the partition is being created, so a missing directory is expected."""
        state = self.topic.state
        return state is TopicState.CREATING or self.topic.partitions[number].creating

    def created_slots(self) -> dict[int, ReplicaSlot]:
        """Return the slots of the partitions that the registry no longer marks as being created."""
        rows = self.topic.partitions
        return {number: slot for number, slot in self.slots.items() if not rows[number].creating}

    def new_slot(self, number: int) -> ReplicaSlot:
        """Return a new, unopened slot for a partition."""
        return ReplicaSlot(
            self.identity(number), assignment=self._assignment(number), broker_id=self._broker_id
        )

    def identity(self, number: int) -> PartitionIdentity:
        """Return the identity of a partition of this topic."""
        topic = self.topic
        return identity_of(topic.name, topic.topic_uuid, number, topic.created_ms)

    def _assignment(self, number: int) -> Assignment:
        row = self.topic.partitions[number]
        if row.directories or row.replicas != (self._broker_id,):
            return row
        return msgspec.structs.replace(row, directories=(self._voter,))

    def replica_state(
        self, number: int, slot: ReplicaSlot, loss: BrokerError | None = None
    ) -> ReplicaState:
        """Return the replica state to gossip for a slot.

        `loss` describes data that the replica cannot read although its log is open.
        """
        error = slot.failure
        info = error.info() if error is not None else None
        state, epoch, report, size_bytes = ReplicaStatus.DOWN, NO_EPOCH, None, 0
        is_restricted = False
        if self._is_for_former_directory(number):
            return self.failed_state(number, _former_directory_error(self._broker_id))
        if self.is_creating(number):
            state = ReplicaStatus.READY
        elif slot.partition is not None and error is None:
            state, epoch = _role(slot.partition)
            if state is ReplicaStatus.LEADING:
                report, size_bytes = (
                    slot.membership_report,
                    rounded_up(slot.partition.log.size_bytes),
                )
                info = None if loss is None else loss.info()
            elif slot.partition.group.blocks_election:
                info = _cannot_vote_error(self.topic.name).info()
            else:
                is_restricted = slot.partition.group.is_restricted
        return ReplicaState(
            self.topic.topic_uuid,
            number,
            state,
            epoch,
            info,
            report,
            size_bytes,
            is_restricted,
            lagging=slot.lagging if state is ReplicaStatus.LEADING else (),
        )

    def _is_for_former_directory(self, number: int) -> bool:
        """Return True if a new topic names a data directory that this broker no longer has.

        The disk was replaced after the controller had read the brokers. The replica could not vote,
        so a sole one would never lead. Failing makes the controller undo the creation.
        """
        if self.topic.state is not TopicState.CREATING:
            return False
        row = self.topic.partitions[number]
        named = dict(zip(row.replicas, row.directories, strict=False)).get(self._broker_id)
        return named not in {None, self._voter, placeholder_directory(self._broker_id)}

    def failed_state(self, number: int, error: BrokerError) -> ReplicaState:
        """Return the state to gossip after a failed creation or for invalid topic settings."""
        state = ReplicaStatus.FAILED if self.is_creating(number) else ReplicaStatus.DOWN
        return ReplicaState(self.topic.topic_uuid, number, state, NO_EPOCH, error.info())


def _role(partition: Partition) -> tuple[ReplicaStatus, int]:
    if partition.is_leader:
        return ReplicaStatus.LEADING, partition.leader_epoch
    return ReplicaStatus.FOLLOWING, NO_EPOCH


def _former_directory_error(broker_id: int) -> BrokerError:
    return LeaderNotAvailable(
        f"broker {broker_id} got a new data directory while the topic was being created",
        hint="create the topic again",
    )


def _cannot_vote_error(topic: str) -> BrokerError:
    return LeaderNotAvailable(
        "cannot vote until a leader has restored its log; if all brokers are up, "
        + shell_command("ringlog cluster recover", topic)
        + " lets the most up-to-date replica lead"
    )
