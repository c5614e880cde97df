"""One topic's partitions on this broker, and what is announced of them.

Owns the shape and the row of each partition. Must not know who opens or announces anything
(`broker.cluster.topic_lifecycle`).

Invariants:
    TS1 A row says LEADING only of a replica that leads, in its present term.
"""

from typing import Final

import msgspec

from ringlog.broker.config.topic import parse_settings
from ringlog.broker.peers.replica_states import Holding, HoldingState, rounded_up
from ringlog.broker.replicas.partition import Partition
from ringlog.broker.replicas.slots import HostedTopic, Slot, identity_of
from ringlog.client.errors import BrokerError, LeaderNotAvailable
from ringlog.registry.model import Assignment, TopicInfo, TopicState
from ringlog.storage.state.partition_identity import PartitionIdentity

DEFAULTS: Final = parse_settings({}, replication_factor=1)

NO_EPOCH: Final = -1


class TopicShare:
    """Owned by `broker.cluster.topic_lifecycle`.

    Attributes:
        slots: made or open, or on the way there; served are those of them in `hosted.slots`.
        failed: partitions that could not be made.
        leftovers: partitions that were here at the start, and are assigned to others.
        left: partitions that went to others; the files of a damaged one are still here.
        unreadable: what is wrong with the topic's settings, as this version reads them.
        is_missed: whether it was told that the registry does not list it.
    """

    __slots__ = (
        "_broker_id", "_voter", "busy", "failed", "gone", "hosted", "is_missed", "left",
        "leftovers", "slots", "topic", "unreadable",
    )  # fmt: skip

    def __init__(self, topic: TopicInfo, broker_id: int, voter: str) -> None:
        """Hold nothing yet. `voter` is the directory UUID of this broker."""
        self._broker_id = broker_id
        self._voter = voter
        self.topic = topic
        self.hosted = HostedTopic(topic.name, topic.topic_uuid, DEFAULTS)
        self.unreadable: BrokerError | None = None
        self.slots: dict[int, Slot] = {}
        self.failed: dict[int, BrokerError] = {}
        self.leftovers: set[int] = set()
        self.left: set[int] = set()
        self.busy = False
        self.gone = False
        self.is_missed = False

    def numbers(self) -> list[int]:
        """Partitions that the broker holds, or is to hold."""
        return [n for n, row in enumerate(self.topic.partitions) if self._broker_id in row.holders]

    def to_leave(self) -> list[int]:
        """Partitions that are here, and assigned to others since."""
        others = (self.slots.keys() | self.leftovers).difference(self.numbers())
        return sorted(number for number in others if not self._knows_better(number))

    def _knows_better(self, number: int) -> bool:
        """Whether an open replica knows a newer assignment than the registry."""
        slot = self.slots.get(number)
        if slot is None or slot.partition is None:
            return False
        known = slot.partition.group.configuration.generation
        return known > self.topic.partitions[number].generation

    def follow(self, topic: TopicInfo) -> list[Slot]:
        """Go by what the registry says now; the slots whose assignment is another."""
        self.topic = topic
        changed = []
        for number, slot in self.slots.items():
            assignment = self._assignment(number)
            if slot.assignment != assignment:
                slot.assignment = assignment
                changed.append(slot)
        return changed

    def is_creating(self, number: int) -> bool:
        """Whether a missing directory of the partition may be made."""
        state = self.topic.state
        return state is TopicState.CREATING or self.topic.partitions[number].creating

    def made_slots(self) -> dict[int, Slot]:
        """Those that the registry does not hold as being made any more."""
        rows = self.topic.partitions
        return {number: slot for number, slot in self.slots.items() if not rows[number].creating}

    def slot(self, number: int) -> Slot:
        """A fresh slot for a partition."""
        return Slot(
            self.identity(number), assignment=self._assignment(number), broker_id=self._broker_id
        )

    def identity(self, number: int) -> PartitionIdentity:
        """Which partition it is."""
        topic = self.topic
        return identity_of(topic.name, topic.topic_uuid, number, topic.created_ms)

    def _assignment(self, number: int) -> Assignment:
        row = self.topic.partitions[number]
        if row.directories or row.replicas != (self._broker_id,):
            return row
        return msgspec.structs.replace(row, directories=(self._voter,))

    def row(self, number: int, slot: Slot, loss: BrokerError | None = None) -> Holding:
        """What is announced of a partition that is made, or was to be opened.

        `loss`: what cannot be read of it, though it is open.
        """
        error = slot.failure
        info = error.info() if error is not None else None
        state, epoch, news, size_bytes = HoldingState.DOWN, NO_EPOCH, None, 0
        filling = False
        if self.is_creating(number):
            state = HoldingState.READY
        elif slot.partition is not None and error is None:
            state, epoch = _role(slot.partition)
            if state is HoldingState.LEADING:
                news, size_bytes = slot.news, rounded_up(slot.partition.log.size_bytes)
                info = None if loss is None else loss.info()
            elif slot.partition.group.holds_up_election:
                info = _no_vote(self.topic.name).info()
            else:
                filling = slot.partition.group.is_being_filled
        return Holding(self.topic.topic_uuid, number, state, epoch, info, news, size_bytes, filling)

    def failed_row(self, number: int, error: BrokerError) -> Holding:
        """What is announced of a partition that could not be made, or whose topic is no use."""
        state = HoldingState.FAILED if self.is_creating(number) else HoldingState.DOWN
        return Holding(self.topic.topic_uuid, number, state, NO_EPOCH, error.info())


def _role(partition: Partition) -> tuple[HoldingState, int]:
    if partition.is_leader:
        return HoldingState.LEADING, partition.leader_epoch
    return HoldingState.FOLLOWING, NO_EPOCH


def _no_vote(topic: str) -> BrokerError:
    return LeaderNotAvailable(
        "gives no vote before a leader has filled it; if no broker is away, ringlog cluster "
        f"recover {topic} lets the newest replica lead"
    )
