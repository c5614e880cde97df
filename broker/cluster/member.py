"""Wire together the registry, gossip, topic lifecycle and controller of one broker.

A standalone broker is a cluster of one.

- Registry changes are applied on the reactor thread, and a burst of them is applied once.
- A change is applied to local replicas first, then gossiped, then passed to the controller. Other
  brokers therefore never see this broker report a version that it has not applied.
- Connections outlive ZooKeeper sessions. A broker stays a peer while it is registered or has
  assigned replicas, so an expired session does not interrupt gossip.
"""

from collections.abc import Callable, Mapping, Sequence

from ringlog import __version__
from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.controller import Controller
from ringlog.broker.cluster.reassignment import Mover
from ringlog.broker.cluster.reassignment_status import MoveRoom, MovesUnderWay
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.cluster.topic_lifecycle import Hosting
from ringlog.broker.peers.gossip import Mesh, PeerIdentity
from ringlog.broker.peers.raft_transport import ReplicaLinks
from ringlog.broker.replicas.disk_reports import SpaceNews
from ringlog.broker.replicas.manager import Partitions
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState


class Cluster:
    """This broker's control plane components. Runs on the reactor thread."""

    def __init__(
        self,
        context: Context,
        partitions: Partitions,
        replica_links: ReplicaLinks,
        on_change: Callable[[], None],
    ) -> None:
        """`on_change` is called when topics, leaders or brokers change, beginning with `start`."""
        self._registry = context.registry
        self._shell = context.shell
        self._on_change = on_change
        self._replica_links = replica_links
        self.mesh = self._make_mesh(context)
        context.links.attach(self.mesh)
        self.space = SpaceNews(self.mesh, partitions.space, context.broker_id)
        self.room = MoveRoom(self.mesh, self.space)
        self.routing = Routing(context.registry, self.mesh, context.broker_id)
        self.routing.is_full = self.space.is_full
        self.moves = MovesUnderWay(self.mesh, self.space, self.routing)
        partitions.elsewhere = self.routing.elsewhere
        partitions.damaged_logs.mender.is_replaced = self.routing.is_replaced
        self._hosting = Hosting(
            context.shell,
            partitions,
            self.mesh,
            broker_id=context.broker_id,
            voter=context.directory_id,
        )
        self.routing.replicas_of = self._hosting.slots_of
        self.controller = Controller(
            context.shell, context.registry, self.mesh, context.broker_id, self._hosting.retry
        )
        self.mover = Mover(
            context.shell,
            context.registry,
            self.mesh,
            self.room,
            context.broker_id,
            at_once=context.config.moves_at_once,
        )
        self.on_wish: Callable[[Sequence[str]], None] = lambda _names: None
        """Called with the topic names that another broker asks this one to auto-create."""
        self._known: dict[int, BrokerInfo] = {}
        self._following = False
        self._stopped = False

    def _make_mesh(self, context: Context) -> Mesh:
        return Mesh(
            PeerIdentity(
                context.cluster_id,
                context.broker_id,
                context.boot_id,
                context.directory_id,
                __version__,
            ),
            links=context.links,
            replicas=self._replica_links,
            shell=context.shell,
            digest_interval_ms=context.config.digest_interval_ms,
            on_change=self._look,
            on_wish=self._wished,
        )

    def start(self, on_done: Callable[[Exception | None], None]) -> None:
        """Open the assigned partitions, then start following registry changes."""
        self._hosting.start(self._registry.view(), on_done)
        self._registry.subscribe(self._changed)
        self._changed()

    def stop(self, on_idle: Callable[[], None]) -> None:
        """Stop following the registry. `on_idle` is called once no topic operation is running."""
        self._stopped = True
        self.controller.stop()
        self.mover.stop()
        self.mesh.close()
        self._hosting.when_idle(on_idle)

    @property
    def acquaintances(self) -> Mapping[int, BrokerInfo]:
        """The brokers that are registered, or once were and still have replicas, by id."""
        return self._known

    def _changed(self) -> None:
        """Schedule `_follow` after a registry change. May be called from any thread."""
        if not self._following:
            self._following = True
            self._shell.post(self._follow)

    def _follow(self) -> None:
        self._following = False  # reset before reading, so that a later change posts again
        if self._stopped:
            return
        failure = self._registry.failure()
        if failure is not None:
            self._shell.fatal(failure)
            return
        view, members = self._registry.view(), self._registry.membership()
        self._meet(view, members)
        acquaintances = list(self._known.values())
        self._replica_links.set_brokers(acquaintances)
        self.mesh.set_peers(acquaintances)
        self.routing.acquaintances = self._known
        self._hosting.follow(view)
        self.mesh.saw_version(view.version)
        self.controller.follow(view, members)
        self.mover.follow(view, members)
        self._on_change()

    def _look(self) -> None:
        """Advance the controller and reassignments after gossiped state has changed."""
        if not self._stopped:
            self.controller.look()
            self.mover.look()
            self._on_change()

    def _wished(self, names: Sequence[str]) -> None:
        self.on_wish(names)

    def _meet(self, view: RegistryState, members: Membership) -> None:
        """Add newly registered brokers, and forget unregistered ones that have no replicas."""
        known = self._known
        known.update((broker.broker_id, broker) for broker in members.brokers)
        strangers = known.keys() - {broker.broker_id for broker in members.brokers}
        for broker_id in strangers - view.holders() if strangers else ():
            del known[broker_id]
