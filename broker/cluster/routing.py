"""Determine partition leaders from the registry and gossip, for metadata and redirects.

- A broker is named as leader only if it is reachable from here or is registered. It is always given
  with its address, even if it has lost its ZooKeeper session.
- If gossip and the local replica disagree, the higher epoch wins. If the local replica knows a
  newer epoch but not its leader, the partition has no leader.
- A sole replica counts as the leader while its broker is alive and reports no error.
- Without a leader, the error lists the replicas and their conditions. The last known epoch is kept,
  so that clients do not discard the response as stale.
- A replica's own error is returned for the partition only if no other replica can lead.
- The gossiped state of a disconnected broker is not shown, because it may be outdated.
- A data directory that the assignment does not list is a learner that joined later.
- A topic is reported as unknown only if the registry is available and the topic is not being
  created. A producer drops its records for an unknown topic.

Leaders are cached per topic until one of the `LeaderInputs` changes, because many clients request
the same topic and the computation takes about 5 microseconds per partition.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from ringlog.broker.peers.gossip import Gossip
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
from ringlog.broker.replicas.disk_reports import no_space_on
from ringlog.broker.replicas.manager import unknown_topic
from ringlog.broker.runtime.memo import Memo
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
from ringlog.registry.errors import RegistryRefused
from ringlog.registry.interface import NO_BROKER, Membership, Registry
from ringlog.registry.model import Assignment, BrokerInfo, TopicInfo, TopicState
from ringlog.storage.shell import shell_command
from ringlog.storage.types import TopicPartition

NO_EPOCH = -1

LEADING = "leading"
FOLLOWING = "following"
"""The conditions of healthy replicas. All condition labels appear in CLI and JSON output."""
WAITING = "waiting"
"""The condition of a healthy replica whose partition has no leader."""
NO_LINK = "no link"
NO_VOTE = "learner, does not vote"


class Leader(NamedTuple):
    """A partition's leader. Without one, `broker_id` is NOBODY and `error` gives the reason."""

    broker_id: int
    leader_epoch: int
    error: BrokerError | None = None


class Replica(Protocol):
    """A partition's replica on this broker."""

    @property
    def known_leader(self) -> tuple[str | None, int] | None:
        """The leader's directory UUID (or None) and epoch. None if the replica is not open."""


class LeaderInputs(NamedTuple):
    """Everything that determines a topic's leaders. Used to validate the cached result."""

    topic: TopicInfo
    members: Membership
    known_brokers: tuple[BrokerInfo, ...]
    connected: tuple[bool, ...]
    """Whether each known broker, and then each registered broker, is connected."""
    states_version: int
    replicas: tuple[tuple[str | None, int] | None, ...]
    """The leader and epoch according to each local replica."""


class Routing:
    """This broker's view of the leaders and the controller. Runs on the reactor thread."""

    def __init__(self, registry: Registry, gossip: Gossip, broker_id: int) -> None:
        self._registry = registry
        self._gossip = gossip
        self._broker_id = broker_id
        self.is_full: Callable[[int], bool] = lambda _: False
        """Returns True if the given broker reports a full disk. Set by `Cluster`."""
        self.withdrawn: frozenset[int] = frozenset()
        """The brokers that gave up their roles because of their disk. Set by `Cluster`."""
        self.wrong_address: RegistryRefused | None = None
        """Set while other brokers have their registry at another address than this broker."""
        self.known_brokers: Mapping[int, BrokerInfo] = {}
        """The brokers that are registered, or once were and still have replicas. Set by `Cluster`.
        """
        self.replicas_of: Callable[[bytes], Mapping[int, Replica]] = lambda _topic_uuid: {}
        """Returns the local replicas of a topic UUID, by partition. Set by `Cluster`."""
        self._leader_cache: Memo[LeaderInputs, Sequence[Leader]] = Memo(
            lambda: len(registry.view().topics)
        )

    def brokers(self) -> list[BrokerInfo]:
        """Return the brokers that clients may use: those that are registered or connected."""
        return self._reachable(self._registry.membership())

    def in_service(self) -> tuple[BrokerInfo, ...]:
        """Return the registered brokers that have not withdrawn. Safe on any thread."""
        brokers = self._registry.membership().brokers
        return tuple(one for one in brokers if one.broker_id not in self.withdrawn)

    def registrations(self) -> dict[int, BrokerInfo]:
        """Return the latest registration of each broker, by id, even if the broker is down."""
        return self._known(self._registry.membership())

    def _reachable(self, members: Membership) -> list[BrokerInfo]:
        listed = {broker.broker_id: broker for broker in members.brokers}
        reached = {
            broker_id: broker
            for broker_id, broker in self.known_brokers.items()
            if broker_id not in listed and self._gossip.is_connected(broker_id)
        }
        return [broker for _, broker in sorted({**listed, **reached}.items())]

    def leaders(self, topic: TopicInfo) -> Sequence[Leader]:
        """Return the leader of each partition, in order, except those still being created."""
        members = self._registry.membership()
        inputs = self._leader_inputs(topic, members)
        return self._leader_cache.get(
            topic.name, inputs, lambda: self._compute_leaders(topic, members)
        )

    def _leader_inputs(self, topic: TopicInfo, members: Membership) -> LeaderInputs:
        known_brokers = tuple(self.known_brokers.values())
        brokers = (*known_brokers, *members.brokers)
        return LeaderInputs(
            topic,
            members,
            known_brokers,
            tuple(self.is_connected(broker.broker_id) for broker in brokers),
            self._gossip.states_version,
            tuple(slot.known_leader for slot in self.replicas_of(topic.topic_uuid).values()),
        )

    def _compute_leaders(self, topic: TopicInfo, members: Membership) -> Sequence[Leader]:
        states = self._gossip.states_of(topic.topic_uuid)
        replicas = self.replicas_of(topic.topic_uuid)
        return [
            self._leader(topic, number, states.get(number, {}), replicas.get(number), members)
            for number, assignment in enumerate(topic.partitions)
            if not assignment.creating
        ]

    def conditions(self, topic: TopicInfo, number: int, leader: int) -> tuple[str, ...]:
        """Return the condition label of each replica of a partition led by broker `leader`."""
        states = self._gossip.states_of(topic.topic_uuid).get(number, {})
        members = self._registry.membership()
        return tuple(
            self._condition(topic, number, broker, states.get(broker), leader, members)
            for broker in topic.partitions[number].replicas
        )

    def in_sync(self, topic: TopicInfo, number: int, leader: int) -> list[int]:
        """Return a partition's brokers, except where the replica is known to lag or be closed."""
        states = self._gossip.states_of(topic.topic_uuid).get(number, {})
        behind = set(states[leader].lagging if leader in states else ())
        for broker, row in states.items():
            if broker != leader and (row.is_being_filled or row.state is ReplicaStatus.DOWN):
                behind.add(broker)
        return [broker for broker in topic.partitions[number].replicas if broker not in behind]

    def has_vote(self, topic: TopicInfo, number: int, broker_id: int) -> bool:
        """Return False if the broker is known to have a new data directory that cannot vote yet."""
        return self._has_vote(topic, number, broker_id, self._registry.membership())

    def _has_vote(self, topic: TopicInfo, number: int, broker_id: int, members: Membership) -> bool:
        row = topic.partitions[number]
        return len(row.replicas) == 1 or self._has_assigned_directory(row, broker_id, members)

    def _has_assigned_directory(self, row: Assignment, broker_id: int, members: Membership) -> bool:
        broker = self._known(members).get(broker_id)
        directory = "" if broker is None else broker.directory_id
        if not row.directories or not directory:
            return True
        return directory in row.directories

    def is_replaced(self, key: TopicPartition, directory: str) -> bool:
        """Return True if the broker assigned with this directory UUID now has a different one."""
        topic = self._registry.view().topics.get(key.topic)
        if topic is None or key.partition >= len(topic.partitions):
            return False
        row = topic.partitions[key.partition]
        owner = dict(zip(row.directories, row.replicas, strict=False)).get(directory)
        broker = None if owner is None else self._known(self._registry.membership()).get(owner)
        return broker is not None and broker.directory_id not in {"", directory}

    def routing_error(self, name: str, topic_uuid: bytes, partition: int) -> BrokerError:
        """Return the error, possibly a redirect, for a partition that this broker does not lead."""
        topic = self._registry.view().topics.get(name)
        if topic is None or topic.state is not TopicState.ONLINE:
            return self.unknown_topic_error(name)
        if topic_uuid and topic_uuid != topic.topic_uuid:
            return StaleTopic(
                f"topic {name!r} was deleted and recreated", hint="refresh the topic's metadata"
            )
        count = sum(not row.creating for row in topic.partitions)
        if not 0 <= partition < count:
            return UnknownPartition(
                f"topic {name!r} has partitions 0 to {count - 1}, not {partition}",
                hint="refresh the topic's metadata",
            )
        states = self._gossip.states_of(topic.topic_uuid).get(partition, {})
        members = self._registry.membership()
        replica = self.replicas_of(topic.topic_uuid).get(partition)
        leader = self._leader(topic, partition, states, replica, members)
        if leader.error is not None:
            return leader.error
        if leader.broker_id == self._broker_id:
            return Busy(
                f"partition {name}-{partition} is being opened", hint="try again in a moment"
            )
        endpoint = self._endpoint(leader.broker_id, members)
        return NotLeader(
            f"partition {name}-{partition} is led by broker {leader.broker_id} at {endpoint}",
            hint="send the request to that broker; ringlog clients do so automatically",
            broker_id=leader.broker_id,
            endpoint=endpoint,
            leader_epoch=leader.leader_epoch,
        )

    def unknown_topic_error(self, name: str) -> BrokerError:
        """Return the error for a topic that is not online, as far as this broker knows."""
        members = self._registry.membership()
        if members.connected:
            topic = self._registry.view().topics.get(name)
            if topic is None:
                return unknown_topic(name)
            if topic.state is TopicState.DELETING:
                return UnknownTopic(
                    f"topic {name!r} is being deleted", hint="create it again once it is gone"
                )
            hint = "if this persists, ringlog cluster status shows which brokers are down"
            if not topic.is_internal:
                hint += f", and {shell_command('ringlog topic delete', name)} cancels the creation"
            return LeaderNotAvailable(f"topic {name!r} is still being created", hint=hint)
        trouble, hint = self.registry_trouble(members)
        return RegistryUnavailable(
            f"topic {name!r} is not known to broker {self._broker_id}, which cannot look it up: "
            f"{trouble}",
            hint=hint,
        )

    def registry_trouble(self, members: Membership) -> tuple[str, str]:
        """Return why the registry cannot be used, and the next step."""
        if members.is_lost and self.wrong_address is not None:
            return str(self.wrong_address), self.wrong_address.hint
        return members.trouble, members.hint

    def brokers_behind(self, version: int) -> list[int]:
        """Return the other brokers that have not announced this registry version or a later one."""
        others = {*self.registrations(), *self._registry.view().replica_holders()}
        others.discard(self._broker_id)
        return sorted(one for one in others if self._gossip.version_seen(one) < version)

    def better_informed(self) -> int | None:
        """Return a broker with newer metadata, if this one cannot get that from the registry.

        A request that is passed on to that broker cannot circle, because versions only rise along
        the way. A higher version in another history is not newer: it lacks this broker's topics.
        """
        members = self._registry.membership()
        if members.connected or members.has_diverged:
            return None
        version_of = self._gossip.version_seen
        peers = [one for one in self.known_brokers if self._gossip.is_connected(one)]
        newest = max(peers, key=version_of, default=None)
        if newest is not None and version_of(newest) > self._registry.view().version:
            return newest
        # The others accept no gossip from a broker that is unregistered and holds no replicas.
        return None if members.objector_id == NO_BROKER else members.objector_id

    def controller_error(self) -> BrokerError | None:
        """Return the reason why this broker cannot act as controller, or None if it can."""
        members = self._registry.membership()
        if not members.connected:
            kind = RegistryLost if members.is_lost else RegistryUnavailable
            trouble, hint = self.registry_trouble(members)
            return kind(trouble, hint=hint)
        if members.controller_id == self._broker_id:
            return None
        endpoint = self._endpoint(members.controller_id, members)
        if members.controller_id == NO_BROKER:
            return NotController(
                "the cluster currently has no controller", hint="try again in a moment"
            )
        return NotController(
            f"broker {members.controller_id} at {endpoint} is the controller",
            hint="send the request to that broker; ringlog clients do so automatically",
            broker_id=members.controller_id,
            endpoint=endpoint,
        )

    def is_connected(self, broker_id: int) -> bool:
        """Return True for this broker and for brokers with a gossip connection to it."""
        return broker_id == self._broker_id or self._gossip.is_connected(broker_id)

    def is_alive(self, broker_id: int, members: Membership) -> bool:
        """Return True if the broker is connected, or is listed by an available registry."""
        if self.is_connected(broker_id):
            return True
        return members.connected and any(row.broker_id == broker_id for row in members.brokers)

    def _leader(
        self,
        topic: TopicInfo,
        number: int,
        states: Mapping[int, ReplicaState],
        replica: Replica | None,
        members: Membership,
    ) -> Leader:
        replicas = topic.partitions[number].replicas
        last_epoch = max((row.leader_epoch for row in states.values()), default=NO_EPOCH)
        leading = [
            (row.leader_epoch, broker)
            for broker, row in states.items()
            if row.state is ReplicaStatus.LEADING and self.is_alive(broker, members)
        ]
        epoch, broker = max(leading, default=(NO_EPOCH, NO_BROKER))
        known = None if replica is None else replica.known_leader
        if known is not None and known[1] > epoch:
            broker, epoch = self._broker_of(topic, number, known[0], members), known[1]
            last_epoch = max(last_epoch, epoch)
        if broker != NO_BROKER:
            return Leader(broker, epoch)
        live_states = [
            states.get(replica) for replica in replicas if self.is_alive(replica, members)
        ]
        errors = [
            state.error
            for state in live_states
            if state is not None
            and state.error is not None
            and state.state is not ReplicaStatus.FOLLOWING
        ]
        if len(errors) == len(replicas):
            return Leader(NO_BROKER, last_epoch, error_from(errors[0]))
        row = topic.partitions[number]
        is_sole = len(replicas) == 1 and self._has_assigned_directory(row, replicas[0], members)
        if is_sole and live_states and _is_about_to_lead(live_states[0]):
            # A sole replica is about to lead, even though its gossip does not say so yet.
            return Leader(replicas[0], last_epoch)
        return Leader(NO_BROKER, last_epoch, self._no_leader_error(topic, number, states, members))

    def _broker_of(
        self, topic: TopicInfo, number: int, directory: str | None, members: Membership
    ) -> int:
        """Return the id of the live broker with this directory UUID, or NOBODY."""
        if not directory:
            return NO_BROKER
        row = topic.partitions[number]
        assigned = dict(zip(row.directories, row.replicas, strict=False))
        registered = {row.directory_id: number for number, row in self._known(members).items()}
        broker = registered.get(directory, assigned.get(directory, NO_BROKER))
        return broker if self.is_alive(broker, members) else NO_BROKER

    def _known(self, members: Membership) -> dict[int, BrokerInfo]:
        """Return the brokers that are registered, or once were and still have replicas, by id."""
        listed = {broker.broker_id: broker for broker in members.brokers}
        return {**self.known_brokers, **listed}

    def _no_leader_error(
        self, topic: TopicInfo, number: int, states: Mapping[int, ReplicaState], members: Membership
    ) -> LeaderNotAvailable:
        replicas = topic.partitions[number].replicas
        conditions = [
            self._condition(topic, number, broker, states.get(broker), NO_BROKER, members)
            for broker in replicas
        ]
        listed = ", ".join(
            f"broker {broker} ({condition})"
            for broker, condition in zip(replicas, conditions, strict=True)
        )
        if full := [one for one in replicas if self.is_connected(one) and self.is_full(one)]:
            listed += f"; {no_space_on(full)}"  # voting needs disk space
        back = (
            "that broker is back" if len(replicas) == 1 else "a majority of the replicas can vote"
        )
        return LeaderNotAvailable(
            f"partition {topic.name}-{number} has no leader; its replicas are on {listed}",
            hint=f"it is available again when {back}; see ringlog cluster status",
        )

    def _condition(
        self,
        topic: TopicInfo,
        number: int,
        broker: int,
        row: ReplicaState | None,
        leader: int,
        members: Membership,
    ) -> str:
        if not self.is_alive(broker, members):
            return NOT_THERE
        if not self.is_connected(broker):
            heard = row is not None or broker == leader
            endpoint = self._endpoint(broker, members)
            return NO_LINK if heard else f"not heard of; registered at {endpoint}"
        if broker == leader:
            return LEADING
        if row is not None and row.error is not None:
            is_open = row.state is ReplicaStatus.FOLLOWING
            return row.error.cause if is_open else f"does not serve: {row.error.cause}"
        if row is None or row.state not in {ReplicaStatus.FOLLOWING, ReplicaStatus.LEADING}:
            return "starting"
        if not self._has_vote(topic, number, broker, members):
            return NO_VOTE
        is_full = self.is_full(broker) and not topic.is_internal
        led = FETCHED_ANEW if row.is_being_filled else NO_SPACE if is_full else FOLLOWING
        return WAITING if leader == NO_BROKER else led

    def _endpoint(self, broker_id: int, members: Membership) -> str:
        brokers = self._reachable(members)
        return next((row.endpoint for row in brokers if row.broker_id == broker_id), "")


def _is_about_to_lead(state: ReplicaState | None) -> bool:
    if state is None:
        return True
    return state.error is None and state.state in {ReplicaStatus.READY, ReplicaStatus.FOLLOWING}
