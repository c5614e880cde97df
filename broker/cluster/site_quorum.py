"""Decides whether a primary site has lost its quorum, as one of its brokers sees it.

Each partition has its own quorum. A failover gives up the records that were not copied yet, so the
site counts as lost only if most of its mirrored partitions are. Partitions with one replica do not
count, because any restart interrupts them.

A broker that is merely cut off from the others comes to the same result. That causes no failover,
since the others go on renewing their leases.
"""

from ringlog.broker.cluster.routing import Routing
from ringlog.broker.runtime.memo import Memo
from ringlog.client.protocol.mirror import SITE_TOPIC, lineage_of
from ringlog.registry.model import BrokerInfo, RegistryState, TopicInfo


class SiteQuorum:
    """Caches the decision until the topics or the links change. Reactor thread only."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._cache: Memo[tuple[int, list[BrokerInfo]], bool] = Memo()

    def is_lost(self, view: RegistryState) -> bool:
        """Return True if this broker reaches no majority of most mirrored partitions."""
        routing = self._routing
        linked = [one for one in routing.brokers() if routing.is_connected(one.broker_id)]
        return self._cache.get("site", (view.version, linked), lambda: self._decide(view))

    def _decide(self, view: RegistryState) -> bool:
        mirrored = [topic for topic in view.topics.values() if lineage_of(topic.config)]
        majorities = [found for topic in mirrored for found in self._majorities(topic)]
        if not majorities and SITE_TOPIC in view.topics:
            majorities = self._majorities(view.topics[SITE_TOPIC])
        return majorities.count(False) > len(majorities) // 2

    def _majorities(self, topic: TopicInfo) -> list[bool]:
        """Return for each replicated partition whether most replicas are linked and can vote."""
        routing = self._routing
        found = []
        for number, row in enumerate(topic.partitions):
            if len(row.replicas) > 1 and not row.creating:
                voters = sum(
                    routing.is_connected(broker) and routing.has_vote(topic, number, broker)
                    for broker in row.replicas
                )
                found.append(voters > len(row.replicas) // 2)
        return found
