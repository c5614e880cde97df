"""Who leads what, as far as this client knows.

Owns the cache of brokers and topics. Must not know connections or requests: the
session asks for metadata and applies the answers.

Invariants:
    D1  Lookups cost O(1), whatever the number of topics.
    D2  An answer replaces a topic whole; a leader of an older epoch never replaces a newer one
        of the same topic UUID. An answer of the same epoch does, also by saying that nobody
        leads: the leader of that epoch may have gone. Nor do partitions go: an answer
        with fewer is older.
    D3  A topic that a broker says does not exist is forgotten, so nothing is routed by a ghost.
    D4  What the cache says against a partition is believed when a broker said it after somebody
        came to ask: an older word may be about damage that was repaired since.
    D5  A redirect counts when its epoch is newer. Of the same epoch it counts where nobody is
        known to lead, or when the leader known here is the very broker that refused: in one
        epoch one broker leads, and who denies it for itself knows best.
    D6  Whoever watches is told of every topic whose view is replaced or dropped.
"""

from itertools import islice
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ringlog.client.errors import BrokerError, ErrorCode, ErrorInfo, UnknownPartition, error_from
from ringlog.client.protocol.messages import MetadataResponse, TopicMetadata

NO_LEADER = -1
NO_CONTROLLER = -1
NO_EPOCH = -1

MAX_MISSING = 1024
"""Topics that are remembered not to exist, unless one answer names more: names may be anybody's."""

_NUMBER = attrgetter("partition")


class PartitionView(msgspec.Struct, frozen=True, gc=False):
    """One partition: `leader` is a broker id, or NO_LEADER with `error` saying why.

    Kept from the garbage collector: each client of a process has one for each partition.
    """

    leader: int
    leader_epoch: int
    replicas: tuple[int, ...]
    error: ErrorInfo | None = None


class TopicView(NamedTuple):
    """One topic; partition p is `partitions[p]`."""

    name: str
    topic_uuid: bytes
    partitions: tuple[PartitionView, ...]
    max_batch_bytes: int = 0
    """Its `max.message.bytes`, which may have been altered since; 0: not told."""


class BrokerView(NamedTuple):
    """One broker and the address it advertises."""

    broker_id: int
    endpoint: str
    rack: str


class SecondLook:
    """One user's way to D4: the first view it meets is not believed, the next one is."""

    __slots__ = ("_first", "_has_looked")

    def __init__(self) -> None:
        self._has_looked = False
        self._first: TopicView | None = None

    def believes(self, view: TopicView | None) -> bool:
        """Whether `view` was learned after the first call."""
        if not self._has_looked:
            self._has_looked, self._first = True, view
        return view is not self._first

    def forget(self) -> None:
        """Begin anew."""
        self._has_looked = False


class MetadataCache:
    """The newest metadata. One thread owns it; views it hands out are immutable."""

    __slots__ = ("_brokers", "_missing", "_topics", "_watchers", "cluster_id", "controller_id")

    def __init__(self) -> None:
        self.cluster_id = ""
        self.controller_id = NO_CONTROLLER
        self._brokers: dict[int, BrokerView] = {}
        self._topics: dict[str, TopicView] = {}
        self._missing: dict[str, ErrorInfo] = {}
        self._watchers: list[set[str]] = []

    def watch(self) -> set[str]:
        """A set that gets the names of topics that change (D6); the caller empties it."""
        self._watchers.append(set())
        return self._watchers[-1]

    @property
    def brokers(self) -> tuple[BrokerView, ...]:
        """Every broker known, by id."""
        return tuple(self._brokers[broker_id] for broker_id in sorted(self._brokers))

    @property
    def names(self) -> tuple[str, ...]:
        """Every topic known."""
        return tuple(self._topics)

    def endpoint(self, broker_id: int) -> str | None:
        """The address a broker advertises."""
        broker = self._brokers.get(broker_id)
        return None if broker is None else broker.endpoint

    def advertiser(self, endpoint: str) -> int:
        """Id of the broker that advertises an address, or -1."""
        for broker in self._brokers.values():
            if broker.endpoint == endpoint:
                return broker.broker_id
        return -1

    def topic(self, name: str) -> TopicView | None:
        """A topic, when known."""
        return self._topics.get(name)

    def missing(self, name: str) -> ErrorInfo | None:
        """What the newest answer said about a topic that does not exist; None: it may exist."""
        return self._missing.get(name)

    def leader(self, topic: str, partition: int) -> int:
        """Broker id of a partition's leader, or NO_LEADER when unknown."""
        view = self._topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return NO_LEADER
        return view.partitions[partition].leader

    def leader_epoch(self, topic: str, partition: int) -> int:
        """Epoch of a partition's leader, or -1 when unknown."""
        view = self._topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return NO_EPOCH
        return view.partitions[partition].leader_epoch

    def trouble(self, topic: str, partition: int) -> BrokerError | None:
        """Why a partition has no leader, as a broker said it; None when nobody has said."""
        view = self._topics.get(topic)
        if view is None:
            return None
        if not 0 <= partition < len(view.partitions):
            return UnknownPartition(
                f"topic {topic!r} has no partition {partition}, it has {len(view.partitions)}",
                hint="partitions count from 0; a topic that was made again may have fewer",
            )
        row = view.partitions[partition]
        return error_from(row.error) if row.leader == NO_LEADER and row.error else None

    def refusal(self, topic: str, partition: int, look: SecondLook) -> BrokerError | None:
        """The trouble of a partition when waiting does not mend it, and it is believed (D4)."""
        believed = look.believes(self._topics.get(topic))
        error = self.trouble(topic, partition)
        return error if believed and error is not None and not error.retriable else None

    def redirect(
        self,
        topic: str,
        partition: int,
        broker_id: int,
        endpoint: str,
        leader_epoch: int,
        *,
        refused_by: int,
    ) -> bool:
        """Take over what a broker that does not lead a partition says of who does (D5).

        Args:
            topic: name.
            partition: number.
            broker_id: the leader, or -1 when the broker does not know.
            endpoint: `host:port` of the leader, or empty.
            leader_epoch: the epoch in which it leads, or -1.
            refused_by: id of the broker that says so.

        Returns:
            Whether the leader now known is another broker than `refused_by`, with an address:
            whether there is somewhere to go at once.
        """
        view = self._topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return False
        row = view.partitions[partition]
        is_newer = leader_epoch > row.leader_epoch
        is_open = leader_epoch == row.leader_epoch and row.leader in {NO_LEADER, refused_by}
        if broker_id != NO_LEADER and (is_newer or is_open):
            self._add_broker(broker_id, endpoint)
            row = PartitionView(broker_id, leader_epoch, row.replicas)
            rows = (*view.partitions[:partition], row, *view.partitions[partition + 1 :])
            self._topics[topic] = view._replace(partitions=rows)
            self._tell(topic)
        return row.leader not in {NO_LEADER, refused_by} and row.leader in self._brokers

    def redirect_controller(self, broker_id: int, endpoint: str, *, refused_by: int) -> bool:
        """Take over who is the controller, from a broker that is not.

        Returns:
            Whether the controller now known is another broker than `refused_by`, with an address.
        """
        if broker_id != NO_CONTROLLER:
            self._add_broker(broker_id, endpoint)
            self.controller_id = broker_id
        controller = self.controller_id
        return controller not in {NO_CONTROLLER, refused_by} and controller in self._brokers

    def apply(self, response: MetadataResponse) -> bool:
        """Take over an answer. Returns whether it said anything new."""
        before = (self.controller_id, self._brokers)
        is_new = response.cluster_id != self.cluster_id
        self.cluster_id = response.cluster_id
        self.controller_id = response.controller_id
        if response.brokers:
            self._brokers = {
                broker.broker_id: BrokerView(broker.broker_id, broker.endpoint, broker.rack)
                for broker in response.brokers
            }
        for topic in response.topics:
            old = self._topics.get(topic.name), self._missing.get(topic.name)
            self._apply_topic(topic)
            is_new |= old != (self._topics.get(topic.name), self._missing.get(topic.name))
        beyond = len(self._missing) - max(MAX_MISSING, len(response.topics))
        for name in list(islice(self._missing, max(0, beyond))):
            del self._missing[name]
        return is_new or before != (self.controller_id, self._brokers)

    def begin_with(self, other: "MetadataCache") -> None:
        """Know the cluster and the brokers of another, whose thread may be at work."""
        self.cluster_id = other.cluster_id
        self._brokers = {broker.broker_id: broker for broker in other.brokers}

    def forget(self, topic: str) -> None:
        """Drop what is known of a topic, also that it is missing; the next lookup asks again."""
        if topic in self._topics:
            self._tell(topic)
            del self._topics[topic]
        self._missing.pop(topic, None)

    def _tell(self, topic: str) -> None:
        for names in self._watchers:
            names.add(topic)

    def _add_broker(self, broker_id: int, endpoint: str) -> None:
        known = self._brokers.get(broker_id)
        if endpoint and (known is None or known.endpoint != endpoint):
            rack = "" if known is None else known.rack
            self._brokers = {**self._brokers, broker_id: BrokerView(broker_id, endpoint, rack)}

    def _apply_topic(self, topic: TopicMetadata) -> None:
        if topic.error is not None:
            if topic.error.code == ErrorCode.UNKNOWN_TOPIC:
                self.forget(topic.name)
                self._missing[topic.name] = topic.error
            return
        self._missing.pop(topic.name, None)
        old = self._topics.get(topic.name)
        same = old is not None and old.topic_uuid == topic.topic_uuid
        before = old.partitions if old is not None and same else ()
        partitions = [
            PartitionView(row.leader, row.leader_epoch, tuple(row.replicas), row.error)
            for row in sorted(topic.partitions, key=_NUMBER)
        ]
        for index, view in enumerate(before):
            if index >= len(partitions):
                partitions.append(view)
            elif view.leader_epoch > partitions[index].leader_epoch:
                partitions[index] = view
        self._tell(topic.name)
        self._topics[topic.name] = TopicView(
            topic.name, topic.topic_uuid, tuple(partitions), topic.max_batch_bytes
        )
