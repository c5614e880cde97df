"""Where a partition is served: what Metadata says, and where a request is sent instead.

Owns the judgement over registry and announcements. Must not know requests.

Invariants:
    RO1 A leader is named only if the broker that announced it can be reached from here, or the
        registry says that it lives.
    RO2 Where nobody leads, the answer says who holds the partition and why they do not serve.
    RO3 A leader that is named has an address, also one that lost its session and nothing else.
    RO4 An answer without a leader keeps the epoch last known, so that it is not taken for old.
    RO5 A topic is denied only while the registry answers: it may have been made since, and a
        client that believed in its absence would drop its records. Nor is one that is being made.
    RO6 The only replica of a partition leads it as long as it lives and is not held back by an
        error: nobody else can.
    RO7 Of what brokers have announced and what the replica of this broker knows, the higher epoch
        is believed. Where that replica knows of a newer epoch and not who leads it, nobody does.
    RO8 The error of one replica is not that of the partition while another may still lead.
    RO9 Of a replica to whose broker there is no link nothing is said but that: what it announced
        may be long past.
    RO10 A data directory that the assignment does not name came later, as a learner: in this
        version nobody gives it a vote.
    RO11 Who leads a topic's partitions is judged anew whenever any of the `Grounds` has changed,
        and only then: crowds ask for the same topic, and to judge takes 5 us a partition.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from ringlog.broker.peers.gossip import Mesh
from ringlog.broker.peers.replica_states import Holding, HoldingState
from ringlog.broker.replicas.disk_reports import no_space_on
from ringlog.broker.replicas.manager import unknown_topic
from ringlog.broker.runtime.memo import Kept
from ringlog.client.errors import (
    BrokerError,
    Busy,
    LeaderNotAvailable,
    NotController,
    NotLeader,
    RegistryLost,
    RegistryUnavailable,
    StaleTopic,
    UnknownPartition,
    UnknownTopic,
    error_from,
)
from ringlog.client.topic_info import FETCHED_ANEW, NO_SPACE, NOT_THERE
from ringlog.registry.interface import NOBODY, Membership, Registry
from ringlog.registry.model import BrokerInfo, TopicInfo, TopicState
from ringlog.storage.types import TopicPartition

NO_EPOCH = -1

LEADING = "leading"
FOLLOWING = "following"
"""Conditions of replicas that are as they should be."""
WAITING = "waiting"
"""It would follow, if somebody led."""
NO_LINK = "no link"
NO_VOTE = "learner, does not vote"


class Leader(NamedTuple):
    """Who leads a partition: `broker_id` NOBODY with an `error` that says why."""

    broker_id: int
    leader_epoch: int
    error: BrokerError | None = None


class Replica(Protocol):
    """The place of a partition on this broker."""

    @property
    def known_leader(self) -> tuple[str | None, int] | None:
        """(directory UUID of the leader, if known; its epoch); None: no replica is open."""


class Grounds(NamedTuple):
    """Everything that decides who leads the partitions of a topic (RO11), to be compared."""

    topic: TopicInfo
    members: Membership
    acquaintances: tuple[BrokerInfo, ...]
    linked: tuple[bool, ...]
    """Of each acquaintance and each member: whether it is."""
    rows_version: int
    replicas: tuple[tuple[str | None, int] | None, ...]
    """What the replicas on this broker know."""


class Routing:
    """One per broker, on the reactor thread."""

    def __init__(self, registry: Registry, mesh: Mesh, broker_id: int) -> None:
        self._registry = registry
        self._mesh = mesh
        self._broker_id = broker_id
        self.is_full: Callable[[int], bool] = lambda _: False
        """Whether a broker has announced that it has no space (`broker.cluster.member` sets it)."""
        self.acquaintances: Mapping[int, BrokerInfo] = {}
        """Who is registered, or was and still holds something (`broker.cluster.member` sets it)."""
        self.replicas_of: Callable[[bytes], Mapping[int, Replica]] = lambda _topic_uuid: {}
        """Replicas of a topic on this broker, by partition (`broker.cluster.member` sets it)."""
        self._judged: Kept[Grounds, Sequence[Leader]] = Kept()

    def brokers(self) -> list[BrokerInfo]:
        """Whom clients may be sent to: who is registered, or can be reached without being so."""
        return self._reachable(self._registry.membership())

    def _reachable(self, members: Membership) -> list[BrokerInfo]:
        listed = {broker.broker_id: broker for broker in members.brokers}
        reached = {
            broker_id: broker
            for broker_id, broker in self.acquaintances.items()
            if broker_id not in listed and self._mesh.is_connected(broker_id)
        }
        return [broker for _, broker in sorted({**listed, **reached}.items())]

    def leaders(self, topic: TopicInfo) -> Sequence[Leader]:
        """The leader of each partition, by number, without those that are still created."""
        members = self._registry.membership()
        grounds = self._grounds(topic, members)
        return self._judged.get(topic.name, grounds, lambda: self._judge(topic, members))

    def _grounds(self, topic: TopicInfo, members: Membership) -> Grounds:
        acquaintances = tuple(self.acquaintances.values())
        brokers = (*acquaintances, *members.brokers)
        return Grounds(
            topic,
            members,
            acquaintances,
            tuple(self.is_linked(broker.broker_id) for broker in brokers),
            self._mesh.rows_version,
            tuple(slot.known_leader for slot in self.replicas_of(topic.topic_uuid).values()),
        )

    def _judge(self, topic: TopicInfo, members: Membership) -> Sequence[Leader]:
        rows = self._mesh.rows_of(topic.topic_uuid)
        replicas = self.replicas_of(topic.topic_uuid)
        return [
            self._leader(topic, number, rows.get(number, {}), replicas.get(number), members)
            for number, assignment in enumerate(topic.partitions)
            if not assignment.creating
        ]

    def conditions(self, topic: TopicInfo, number: int, leader: int) -> tuple[str, ...]:
        """What each replica of a partition is doing, as told here; `leader` is who leads it."""
        rows = self._mesh.rows_of(topic.topic_uuid).get(number, {})
        members = self._registry.membership()
        return tuple(
            self._condition(topic, number, broker, rows.get(broker), leader, members)
            for broker in topic.partitions[number].replicas
        )

    def has_vote(self, topic: TopicInfo, number: int, broker_id: int) -> bool:
        """Whether a replica counts for a majority, as far as its broker is known (RO10)."""
        return self._has_vote(topic, number, broker_id, self._registry.membership())

    def _has_vote(self, topic: TopicInfo, number: int, broker_id: int, members: Membership) -> bool:
        row = topic.partitions[number]
        broker = self._known(members).get(broker_id)
        directory = "" if broker is None else broker.directory_id
        if len(row.replicas) == 1 or not row.directories or not directory:
            return True
        return directory in row.directories

    def is_replaced(self, key: TopicPartition, directory: str) -> bool:
        """Whether the broker that held a partition in a data directory has another one now."""
        topic = self._registry.view().topics.get(key.topic)
        if topic is None or key.partition >= len(topic.partitions):
            return False
        row = topic.partitions[key.partition]
        owner = dict(zip(row.directories, row.replicas, strict=False)).get(directory)
        broker = None if owner is None else self._known(self._registry.membership()).get(owner)
        return broker is not None and broker.directory_id not in {"", directory}

    def elsewhere(self, name: str, topic_uuid: bytes, partition: int) -> BrokerError:
        """The answer to a request for a partition that is not served by this broker."""
        topic = self._registry.view().topics.get(name)
        if topic is None or topic.state is not TopicState.ONLINE:
            return self.unknown(name)
        if topic_uuid and topic_uuid != topic.topic_uuid:
            return StaleTopic(
                f"topic {name!r} was deleted and made again", hint="look the topic up again"
            )
        count = sum(not row.creating for row in topic.partitions)
        if not 0 <= partition < count:
            return UnknownPartition(
                f"topic {name!r} has partitions 0 to {count - 1}, not {partition}",
                hint="look the topic up again",
            )
        rows = self._mesh.rows_of(topic.topic_uuid).get(partition, {})
        members = self._registry.membership()
        replica = self.replicas_of(topic.topic_uuid).get(partition)
        leader = self._leader(topic, partition, rows, replica, members)
        if leader.error is not None:
            return leader.error
        if leader.broker_id == self._broker_id:
            return Busy(
                f"partition {name}-{partition} is being opened", hint="try again in a moment"
            )
        endpoint = self._endpoint(leader.broker_id, members)
        return NotLeader(
            f"partition {name}-{partition} is led by broker {leader.broker_id} at {endpoint}",
            hint="ask there; clients of ringlog do so by themselves",
            broker_id=leader.broker_id,
            endpoint=endpoint,
            leader_epoch=leader.leader_epoch,
        )

    def unknown(self, name: str) -> BrokerError:
        """The answer about a name that no online topic has, as far as this broker knows (RO5)."""
        members = self._registry.membership()
        if members.connected:
            topic = self._registry.view().topics.get(name)
            if topic is None:
                return unknown_topic(name)
            if topic.state is TopicState.DELETING:
                return UnknownTopic(f"topic {name!r} is being deleted", hint="make it anew then")
            hint = "if it stays so, ringlog cluster status names the brokers that are away"
            if not topic.is_internal:
                hint += f", and ringlog topic delete {name} gives it up"
            return LeaderNotAvailable(f"topic {name!r} is still being made", hint=hint)
        return RegistryUnavailable(
            f"topic {name!r} is not known to broker {self._broker_id}, which cannot look it up: "
            f"{members.trouble}",
            hint=members.hint,
        )

    def administration(self) -> BrokerError | None:
        """Why topics cannot be changed through this broker; None: they can."""
        members = self._registry.membership()
        if not members.connected:
            kind = RegistryLost if members.is_lost else RegistryUnavailable
            return kind(members.trouble, hint=members.hint)
        if members.controller_id == self._broker_id:
            return None
        endpoint = self._endpoint(members.controller_id, members)
        if members.controller_id == NOBODY:
            return NotController(
                "the cluster has no controller at this moment", hint="try again in a moment"
            )
        return NotController(
            f"broker {members.controller_id} at {endpoint} administers the cluster",
            hint="ask there; clients of ringlog do so by themselves",
            broker_id=members.controller_id,
            endpoint=endpoint,
        )

    def is_linked(self, broker_id: int) -> bool:
        """Whether what a broker announces reaches this one."""
        return broker_id == self._broker_id or self._mesh.is_connected(broker_id)

    def is_alive(self, broker_id: int, members: Membership) -> bool:
        """Whether a broker can be reached from here, or a registry that answers lists it."""
        if self.is_linked(broker_id):
            return True
        return members.connected and any(row.broker_id == broker_id for row in members.brokers)

    def _leader(
        self,
        topic: TopicInfo,
        number: int,
        rows: Mapping[int, Holding],
        replica: Replica | None,
        members: Membership,
    ) -> Leader:
        replicas = topic.partitions[number].replicas
        last_epoch = max((row.leader_epoch for row in rows.values()), default=NO_EPOCH)
        leading = [
            (row.leader_epoch, broker)
            for broker, row in rows.items()
            if row.state is HoldingState.LEADING and self.is_alive(broker, members)
        ]
        epoch, broker = max(leading, default=(NO_EPOCH, NOBODY))
        known = None if replica is None else replica.known_leader
        if known is not None and known[1] > epoch:
            broker, epoch = self._broker_of(topic, number, known[0], members), known[1]
            last_epoch = max(last_epoch, epoch)
        if broker != NOBODY:
            return Leader(broker, epoch)
        words = [rows.get(replica) for replica in replicas if self.is_alive(replica, members)]
        errors = [
            word.error
            for word in words
            if word is not None
            and word.error is not None
            and word.state is not HoldingState.FOLLOWING
        ]
        if len(errors) == len(replicas):
            return Leader(NOBODY, last_epoch, error_from(errors[0]))
        if len(replicas) == 1 and words and _is_coming(words[0]):
            # Nobody else can lead it; its word is on the way (RO6).
            return Leader(replicas[0], last_epoch)
        return Leader(NOBODY, last_epoch, self._nobody_leads(topic, number, rows, members))

    def _broker_of(
        self, topic: TopicInfo, number: int, directory: str | None, members: Membership
    ) -> int:
        """The broker that can be reached and has a data directory; NOBODY: none is known."""
        if not directory:
            return NOBODY
        row = topic.partitions[number]
        assigned = dict(zip(row.directories, row.replicas, strict=False))
        registered = {row.directory_id: number for number, row in self._known(members).items()}
        broker = registered.get(directory, assigned.get(directory, NOBODY))
        return broker if self.is_alive(broker, members) else NOBODY

    def _known(self, members: Membership) -> dict[int, BrokerInfo]:
        """Who is registered, and who was and still holds something, by id."""
        listed = {broker.broker_id: broker for broker in members.brokers}
        return {**self.acquaintances, **listed}

    def _nobody_leads(
        self, topic: TopicInfo, number: int, rows: Mapping[int, Holding], members: Membership
    ) -> LeaderNotAvailable:
        replicas = topic.partitions[number].replicas
        conditions = [
            self._condition(topic, number, broker, rows.get(broker), NOBODY, members)
            for broker in replicas
        ]
        told = ", ".join(
            f"broker {broker} ({condition})"
            for broker, condition in zip(replicas, conditions, strict=True)
        )
        if full := [one for one in replicas if self.is_linked(one) and self.is_full(one)]:
            told += f"; {no_space_on(full)}"  # a vote has to be stored
        back = "that broker is back" if len(replicas) == 1 else "a majority of them can vote"
        return LeaderNotAvailable(
            f"nobody leads partition {topic.name}-{number}; it is held by {told}",
            hint=f"it serves again when {back}; ringlog cluster status shows all",
        )

    def _condition(
        self,
        topic: TopicInfo,
        number: int,
        broker: int,
        row: Holding | None,
        leader: int,
        members: Membership,
    ) -> str:
        if not self.is_alive(broker, members):
            return NOT_THERE
        if not self.is_linked(broker):
            heard = row is not None or broker == leader
            endpoint = self._endpoint(broker, members)
            return NO_LINK if heard else f"not heard of; registered at {endpoint}"
        if broker == leader:
            return LEADING
        if row is not None and row.error is not None:
            is_open = row.state is HoldingState.FOLLOWING
            return row.error.cause if is_open else f"does not serve: {row.error.cause}"
        if row is None or row.state not in {HoldingState.FOLLOWING, HoldingState.LEADING}:
            return "starting"
        if not self._has_vote(topic, number, broker, members):
            return NO_VOTE
        is_full = self.is_full(broker) and not topic.is_internal
        led = FETCHED_ANEW if row.is_being_filled else NO_SPACE if is_full else FOLLOWING
        return WAITING if leader == NOBODY else led

    def _endpoint(self, broker_id: int, members: Membership) -> str:
        brokers = self._reachable(members)
        return next((row.endpoint for row in brokers if row.broker_id == broker_id), "")


def _is_coming(word: Holding | None) -> bool:
    return word is None or word.state in {HoldingState.READY, HoldingState.FOLLOWING}
