"""The client's cache of brokers, topics and partition leaders.

- Topic and partition lookups take constant time.
- A response replaces a topic's entry, with two exceptions for the same topic UUID: a partition
  never goes back to an older leader epoch, and the partition count never shrinks. A response with
  the same epoch does apply, even if it reports no leader, since that leader may be gone.
- A topic that a broker reports as unknown is removed.
- A cached non-retriable partition error fails a caller only if it was received after that caller
  first checked. An older error may describe damage that has since been repaired.
- A redirect applies if its epoch is newer. With an equal epoch it applies only if no leader is
  known, or if the cached leader is the broker that sent the redirect.
"""

from itertools import islice
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ringlog.client.errors import BrokerError, ErrorCode, ErrorInfo, UnknownPartition, error_from
from ringlog.client.network.paths import Paths
from ringlog.client.protocol.messages import MetadataResponse, TopicMetadata
from ringlog.client.protocol.mirror import Promotion
from ringlog.client.protocol.offset_gaps import Gaps

NO_LEADER = -1
NO_CONTROLLER = -1
NO_EPOCH = -1

MAX_MISSING = 1024
"""The most unknown topics to remember, unless a single response names more topics."""

_NUMBER = attrgetter("partition")


class PartitionView(msgspec.Struct, frozen=True, gc=False):
    """A partition's cached state. If `leader` is NO_LEADER, `error` gives the reason.

    Instances are not tracked by the garbage collector, because each client has one per partition.
    """

    leader: int
    leader_epoch: int
    replicas: tuple[int, ...]
    error: ErrorInfo | None = None
    gaps: Gaps = ()


class TopicView(NamedTuple):
    """A topic's cached state. `partitions` is indexed by partition number."""

    name: str
    topic_uuid: bytes
    partitions: tuple[PartitionView, ...]
    max_batch_bytes: int = 0
    """The topic's `max.message.bytes` as last reported, or 0 if unknown."""
    promotions: tuple[Promotion, ...] = ()


class BrokerView(NamedTuple):
    """A broker and its advertised address."""

    broker_id: int
    endpoint: str
    rack: str


class FreshnessCheck:
    """Tracks whether a topic's metadata has been refreshed since one caller first saw it."""

    __slots__ = ("_first", "_has_checked")

    def __init__(self) -> None:
        self._has_checked = False
        self._first: TopicView | None = None

    def is_fresh(self, view: TopicView | None) -> bool:
        """Return True if `view` was received after the first call to this method."""
        if not self._has_checked:
            self._has_checked, self._first = True, view
        return view is not self._first

    def reset(self) -> None:
        """Reset, so that the next view counts as the first."""
        self._has_checked = False


class MetadataCache:
    """The latest known metadata. One thread owns the cache, and its views are immutable."""

    __slots__ = (
        "_brokers",
        "_missing",
        "_topics",
        "_watchers",
        "cluster_id",
        "controller_id",
        "left_behind",
        "paths",
        "site_epoch",
        "site_moves",
    )

    def __init__(self) -> None:
        self.cluster_id = ""
        self.controller_id = NO_CONTROLLER
        self.site_epoch = 0
        """In a mirrored pair, the epoch of the logs that the client reads, or 0 if unknown."""
        self.site_moves = 0
        """How often the client has followed a promotion."""
        self.left_behind: dict[str, int] = {}
        """The partition counts on the former site, until this site is seen to have as many."""
        self.paths = Paths()
        self._brokers: dict[int, BrokerView] = {}
        self._topics: dict[str, TopicView] = {}
        self._missing: dict[str, ErrorInfo] = {}
        self._watchers: list[set[str]] = []

    def watch(self) -> set[str]:
        """Return a set to which the names of changed topics are added. The caller clears it."""
        self._watchers.append(set())
        return self._watchers[-1]

    @property
    def brokers(self) -> tuple[BrokerView, ...]:
        """All known brokers, sorted by id."""
        return tuple(self._brokers[broker_id] for broker_id in sorted(self._brokers))

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all cached topics."""
        return tuple(self._topics)

    def endpoint(self, broker_id: int) -> str | None:
        """Return the address at which to reach a broker, or None if the broker is unknown."""
        if address := self.paths.addresses.get(broker_id):
            return address
        broker = self._brokers.get(broker_id)
        return None if broker is None else broker.endpoint

    def advertiser(self, endpoint: str) -> int:
        """Return the id of the broker that advertises `endpoint`, or -1."""
        for broker in self._brokers.values():
            if broker.endpoint == endpoint:
                return broker.broker_id
        return -1

    def topic(self, name: str) -> TopicView | None:
        """Return the cached topic, or None."""
        return self._topics.get(name)

    def gaps(self, topic: str, partition: int) -> Gaps:
        """Return the offsets that a partition has left unused, as far as they are known."""
        view = self._topics.get(topic)
        is_known = view is not None and 0 <= partition < len(view.partitions)
        return view.partitions[partition].gaps if view and is_known else ()

    def missing(self, name: str) -> ErrorInfo | None:
        """Return the UNKNOWN_TOPIC error if the topic was last reported missing, or None."""
        return self._missing.get(name)

    def leader(self, topic: str, partition: int) -> int:
        """Return the broker id of a partition's leader, or NO_LEADER if unknown."""
        view = self._topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return NO_LEADER
        return view.partitions[partition].leader

    def leader_epoch(self, topic: str, partition: int) -> int:
        """Return a partition's leader epoch, or -1 if unknown."""
        view = self._topics.get(topic)
        if view is None or not 0 <= partition < len(view.partitions):
            return NO_EPOCH
        return view.partitions[partition].leader_epoch

    def replicas_in(self, rack: str, topic: str, partition: int) -> list[int]:
        """Return the known brokers in a rack that have a replica of a cached partition."""
        replicas = self._topics[topic].partitions[partition].replicas
        brokers = self._brokers
        return [one for one in replicas if one in brokers and brokers[one].rack == rack]

    def partition_error(self, topic: str, partition: int) -> BrokerError | None:
        """Return the error that explains why a partition has no leader, if one is known."""
        view = self._topics.get(topic)
        if view is None:
            return None
        if not 0 <= partition < len(view.partitions):
            return UnknownPartition(
                f"topic {topic!r} has no partition {partition}, it has {len(view.partitions)}",
                hint="partitions are numbered from 0; a recreated topic may have fewer",
            )
        row = view.partitions[partition]
        return error_from(row.error) if row.leader == NO_LEADER and row.error else None

    def confirmed_error(
        self, topic: str, partition: int, freshness: FreshnessCheck
    ) -> BrokerError | None:
        """Return a partition's non-retriable error, once fresh metadata has confirmed it."""
        is_fresh = freshness.is_fresh(self._topics.get(topic))
        error = self.partition_error(topic, partition)
        return error if is_fresh and error is not None and not error.retriable else None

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
        """Apply the redirect in a NOT_LEADER error, unless it is stale.

        Args:
            topic: The topic name.
            partition: The partition number.
            broker_id: The leader named in the error, or -1.
            endpoint: The leader's `host:port`, or an empty string.
            leader_epoch: The leader's epoch, or -1.
            refused_by: The id of the broker that returned the error.

        Returns:
            True if the request can be resent at once, because the cached leader is now a different
                broker with a known address.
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
            self._notify_watchers(topic)
        return row.leader not in {NO_LEADER, refused_by} and row.leader in self._brokers

    def redirect_controller(self, broker_id: int, endpoint: str, *, refused_by: int) -> bool:
        """Apply the redirect in a NOT_CONTROLLER error from broker `refused_by`.

        Returns:
            True if the cached controller is now a different broker with a known address.
        """
        if broker_id != NO_CONTROLLER:
            self._add_broker(broker_id, endpoint)
            self.controller_id = broker_id
        controller = self.controller_id
        return controller not in {NO_CONTROLLER, refused_by} and controller in self._brokers

    def apply(self, response: MetadataResponse) -> bool:
        """Apply a metadata response, and return True if anything changed."""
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

    def copy_brokers_from(self, other: MetadataCache) -> None:
        """Copy the cluster id and brokers from a cache that another thread may be using."""
        self.cluster_id = other.cluster_id
        self._brokers = {broker.broker_id: broker for broker in other.brokers}

    def move_to(self, cluster_id: str) -> None:
        """Forget everything about the current cluster, because a site has been promoted."""
        for name, view in list(self._topics.items()):
            self.left_behind[name] = max(len(view.partitions), self.left_behind.get(name, 0))
            self.forget(name)
        self._missing.clear()
        self.site_moves += bool(self.cluster_id)  # the first connection is not a move
        self._brokers, self.controller_id, self.cluster_id = {}, NO_CONTROLLER, cluster_id

    def forget(self, topic: str) -> None:
        """Remove everything cached about a topic, including that it is missing."""
        if topic in self._topics:
            self._notify_watchers(topic)
            del self._topics[topic]
        self._missing.pop(topic, None)

    def _notify_watchers(self, topic: str) -> None:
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
                if topic.name in self._topics:  # it was deleted on this site
                    self.left_behind.pop(topic.name, None)
                self.forget(topic.name)
                self._missing[topic.name] = topic.error
            return
        self._missing.pop(topic.name, None)
        old = self._topics.get(topic.name)
        same = old is not None and old.topic_uuid == topic.topic_uuid
        before = old.partitions if old is not None and same else ()
        partitions = [
            PartitionView(row.leader, row.leader_epoch, tuple(row.replicas), row.error, row.gaps)
            for row in sorted(topic.partitions, key=_NUMBER)
        ]
        for index, view in enumerate(before):
            if index >= len(partitions):
                partitions.append(view)
            elif view.leader_epoch > partitions[index].leader_epoch:
                partitions[index] = view
        if len(partitions) >= self.left_behind.get(topic.name, 0):
            self.left_behind.pop(topic.name, None)
        self._notify_watchers(topic.name)
        self._topics[topic.name] = TopicView(
            topic.name, topic.topic_uuid, tuple(partitions), topic.max_batch_bytes, topic.promotions
        )
