"""Wire together the registry, gossip, topic lifecycle and controller of one broker.

A standalone broker is a cluster of one.

- Registry changes are applied on the reactor thread, and a burst of them is applied once.
- A change is applied to local replicas first, then gossiped, then passed to the controller. Other
  brokers therefore never see this broker report a version that it has not applied. The exception is
  a broker whose disk is stalled or full: its replicas wait until the change is saved.
- Connections outlive ZooKeeper sessions. A broker stays a peer while it is registered or has
  assigned replicas, so an expired session does not interrupt gossip.
"""

from collections.abc import Callable, Mapping, Sequence

from ringlog import __version__
from ringlog.broker.cluster.balancer import Balancer
from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.controller import Controller
from ringlog.broker.cluster.peer_registries import PeerRegistries
from ringlog.broker.cluster.reassignment import Reassigner
from ringlog.broker.cluster.reassignment_status import MoveChecker, MoveMonitor
from ringlog.broker.cluster.relay import Relay
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.cluster.topic_lifecycle import TopicLifecycle
from ringlog.broker.peers.gossip import Gossip, PeerIdentity
from ringlog.broker.peers.raft_transport import RaftTransport
from ringlog.broker.replicas.disk_reports import DiskReports
from ringlog.broker.replicas.manager import PartitionManager
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState


class Cluster:
    """This broker's control plane components. Runs on the reactor thread."""

    def __init__(
        self,
        context: Context,
        partitions: PartitionManager,
        replica_links: RaftTransport,
        on_change: Callable[[], None],
    ) -> None:
        """`on_change` is called when topics, leaders or brokers change, beginning with `start`."""
        self._registry = context.registry
        self._runtime = context.runtime
        self._on_change = on_change
        self._replica_links = replica_links
        self.gossip = self._make_gossip(context)
        context.links.attach(self.gossip)
        self.space = DiskReports(self.gossip, partitions.space, context.broker_id)
        self.routing = Routing(context.registry, self.gossip, context.broker_id)
        self.relay = Relay(context, self.routing, self.gossip)
        self.peer_registries = PeerRegistries(context, self.routing, self.gossip)
        self.move_space = MoveChecker(self.gossip, self.space, self.routing.is_connected)
        self.routing.is_full = self.space.is_full
        self.moves = MoveMonitor(self.gossip, self.space, self.routing)
        partitions.routing_error = self.routing.routing_error
        partitions.damage_handler.repairer.is_replaced = self.routing.is_replaced
        self._lifecycle = TopicLifecycle(
            context.runtime,
            partitions,
            self.gossip,
            broker_id=context.broker_id,
            voter=context.directory_id,
        )
        self.routing.replicas_of = self._lifecycle.slots_of
        self.controller = Controller(
            context.runtime, context.registry, self.gossip, context.broker_id, self._lifecycle.retry
        )
        self.controller.is_withdrawn = self.is_withdrawn
        self.move_space.is_withdrawn = self.is_withdrawn
        self.reassigner = Reassigner(
            context.runtime,
            context.registry,
            self.gossip,
            self.move_space,
            context.broker_id,
            at_once=context.config.moves_at_once,
        )
        self.balancer = Balancer(context, self.routing, self.reassigner, self.move_space)
        self.on_topics_requested: Callable[[Sequence[str]], None] = lambda _names: None
        """Called with the topic names that another broker asks this one to auto-create."""
        self._known: dict[int, BrokerInfo] = {}
        self._following = False
        self._stopped = False

    def _make_gossip(self, context: Context) -> Gossip:
        return Gossip(
            PeerIdentity(
                context.cluster_id,
                context.broker_id,
                context.boot_id,
                context.directory_id,
                __version__,
            ),
            links=context.links,
            replicas=self._replica_links,
            shell=context.runtime,
            digest_interval_ms=context.config.digest_interval_ms,
            on_change=self._on_gossip,
            on_topics_requested=self._topics_requested,
        )

    def start(self, on_done: Callable[[Exception | None], None]) -> None:
        """Open the assigned partitions, then start following registry changes."""
        self._lifecycle.start(self._registry.view(), on_done)
        self._registry.subscribe(self._changed)
        self._changed()

    def stop(self, on_idle: Callable[[], None]) -> None:
        """Stop following the registry. `on_idle` is called once no topic operation is running."""
        self._stopped = True
        self.controller.stop()
        self.reassigner.stop()
        self.balancer.stop()
        self.relay.stop()
        self.peer_registries.stop()
        self.gossip.close()
        self._lifecycle.when_idle(on_idle)

    @property
    def known_brokers(self) -> Mapping[int, BrokerInfo]:
        """The brokers that are registered, or once were and still have replicas, by id."""
        return self._known

    def is_withdrawn(self, broker_id: int) -> bool:
        """Return True if a broker has given up its roles because its disk is stalled."""
        return broker_id in self.routing.withdrawn

    def _changed(self) -> None:
        """Schedule `_follow` after a registry change. May be called from any thread."""
        if not self._following:
            self._following = True
            self._runtime.post(self._follow)

    def _follow(self) -> None:
        self._following = False  # reset before reading, so that a later change posts again
        if self._stopped:
            return
        failure = self._registry.failure()
        if failure is not None:
            self._runtime.fatal(failure)
            return
        view, members = self._registry.view(), self._registry.membership()
        self._update_known_brokers(view, members)
        known_brokers = list(self._known.values())
        self._replica_links.set_brokers(known_brokers)
        self.gossip.set_peers(known_brokers)
        self.routing.known_brokers = self._known
        self.relay.follow()
        self.peer_registries.follow()
        # Files must never be ahead of the state from which this broker would restart.
        stored = self._registry.stored_view()
        self._lifecycle.follow(stored if stored.version < view.version else view)
        self.gossip.set_registry_version(view.version)
        self.controller.follow(view, members)
        self.reassigner.follow(view, members)
        self.balancer.follow()
        self._on_change()

    def _on_gossip(self) -> None:
        """Advance the controller and reassignments after gossiped state has changed."""
        if not self._stopped:
            self.routing.withdrawn = self.space.withdrawn()
            self.relay.follow()
            self.controller.poll()
            self.reassigner.poll()
            self._on_change()

    def _topics_requested(self, names: Sequence[str]) -> None:
        self.on_topics_requested(names)

    def _update_known_brokers(self, view: RegistryState, members: Membership) -> None:
        """Add newly registered brokers, and forget unregistered ones that have no replicas.

        Before the first topic exists, having none does not show that a broker has left for good.
        """
        known = self._known
        known.update((broker.broker_id, broker) for broker in members.brokers)
        unregistered = known.keys() - {broker.broker_id for broker in members.brokers}
        for broker_id in unregistered - view.holders() if unregistered and view.topics else ():
            del known[broker_id]
