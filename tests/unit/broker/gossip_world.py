"""Test harness that connects `Gossip` instances through a faulty network on virtual time.

The network gives fewer guarantees than TCP. It can drop, duplicate and reorder messages on an open
connection, and it delivers messages that were sent on a connection that has since closed.
"""

import random
from collections.abc import Callable, Sequence

from ringlog.broker.peers.gossip import RAFT_FIRST_BYTE, Gossip, PeerIdentity
from ringlog.broker.peers.messages import Message, decode
from ringlog.broker.peers.replica_states import Key, ReplicaState
from ringlog.registry.model import BrokerInfo
from ringlog.storage.types import Buffer
from tests.unit.broker.replica_bench import Clock

CLUSTER_ID = "cluster"
INTERVAL_MS = 1000
MAX_DELAY_MS = 700


def topic(number: int) -> bytes:
    return bytes([number]) * 16


class Faults:
    """Probabilities that a message is dropped, duplicated, delayed or refused by a full queue."""

    def __init__(
        self, *, loss: float = 0, double: float = 0, delay: float = 0, full: float = 0
    ) -> None:
        self.loss = loss
        self.double = double
        self.delay = delay
        self.full = full


class RecordingReplicaEvents:
    """A `ReplicaEvents` implementation that records link events and received Raft frames."""

    def __init__(self) -> None:
        self.links: list[tuple[str, int]] = []
        self.frames: list[tuple[int, str, list[Buffer]]] = []

    def on_up(self, broker_id: int) -> None:
        self.links.append(("up", broker_id))

    def on_down(self, broker_id: int) -> None:
        self.links.append(("down", broker_id))

    def on_bulk_up(self, broker_id: int) -> None:
        self.links.append(("bulk up", broker_id))

    def on_bulk_down(self, broker_id: int) -> None:
        self.links.append(("bulk down", broker_id))

    def on_frames(self, broker_id: int, directory_id: str, frames: Sequence[Buffer]) -> None:
        self.frames.append((broker_id, directory_id, list(frames)))


class Node:
    """One broker's `Gossip`, its fake `PeerLinks` and the actual states of its replicas."""

    def __init__(self, world: World, broker_id: int, boot: int) -> None:
        self._world = world
        self.broker_id = broker_id
        self.boot = boot
        self.alive = True
        self.actual_states: dict[Key, ReplicaState] = {}
        self.version = -1
        self.changes = 0
        self.requested_topics: list[str] = []
        self.dialled: dict[int, str] = {}
        self.connections: dict[int, bytes] = {}
        """The connection id that the receiver sees for each open control link, by broker id."""
        self.bulk: dict[int, bytes] = {}
        """The connection id that the receiver sees for each open bulk link, by broker id."""
        self.sent: list[tuple[int, Message]] = []
        self.replica_events = RecordingReplicaEvents()
        identity = PeerIdentity(
            CLUSTER_ID, broker_id, self.boot_id, f"directory-{broker_id}", "test"
        )
        self.gossip = Gossip(
            identity,
            links=self,
            replicas=self.replica_events,
            shell=world,
            digest_interval_ms=INTERVAL_MS,
            on_change=self._changed,
            on_topics_requested=self.requested_topics.extend,
        )

    @property
    def boot_id(self) -> str:
        return f"boot-{self.boot}"

    @property
    def info(self) -> BrokerInfo:
        return BrokerInfo(
            self.broker_id,
            "",
            peer_endpoint=f"host-{self.broker_id}:1",
            boot_id=self.boot_id,
            directory_id=f"directory-{self.broker_id}",
        )

    def set_state(self, state: ReplicaState) -> None:
        self.actual_states[state.key] = state
        self._world.remember(self)
        self.gossip.set_state(state)

    def remove_state(self, key: Key) -> None:
        self.actual_states.pop(key, None)
        self._world.remember(self)
        self.gossip.remove_state(*key)

    def set_registry_version(self, version: int) -> None:
        self.version = version
        self.gossip.set_registry_version(version)

    def known_states(self, broker_id: int) -> dict[Key, ReplicaState]:
        """Return the replica states of another broker as known to this broker."""
        return dict(self.gossip._table.of(broker_id).states)

    # PeerLinks

    def connect(self, broker_id: int, endpoint: str) -> None:
        assert broker_id not in self.dialled
        self.dialled[broker_id] = endpoint

    def disconnect(self, broker_id: int) -> None:
        del self.dialled[broker_id]
        self.connections.pop(broker_id, None)
        self.bulk.pop(broker_id, None)

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        assert self.alive
        if broker_id not in self.connections or self._world.chance(self._world.faults.full):
            return False
        if frames[0][:1] != RAFT_FIRST_BYTE:
            self.sent.append((broker_id, decode(frames)))
        self._world.transmit(broker_id, self.connections[broker_id], list(frames))
        return True

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        if broker_id not in self.bulk or self._world.chance(self._world.faults.full):
            return False
        self._world.transmit(broker_id, self.bulk[broker_id], list(frames))
        return True

    def _changed(self) -> None:
        self.changes += 1


class World(Clock):
    """A set of nodes, the network between them and their shared virtual clock."""

    def __init__(self, size: int = 3, seed: int = 0) -> None:
        super().__init__(now_ms=1_000_000)
        self.rng = random.Random(seed)
        self.faults = Faults()
        self._boots = 0
        self._connections = 0
        self.identified_connections: set[bytes] = set()
        """Connections with an accepted message. The real transport times out all others."""
        self.history: dict[int, list[dict[Key, ReplicaState]]] = {}
        """Every set of replica states that each broker has had, oldest first, by broker id."""
        self.after_message: Callable[[Node], None] = lambda _node: None
        self.nodes: list[Node] = []
        for broker_id in range(size):
            self.nodes.append(self._boot(broker_id))

    def settle(self) -> None:
        """Run all timers and deliveries that are due now."""
        self.advance(0)

    # Registry

    def list_all(self) -> None:
        """Give every node the current broker list, as the registry would."""
        for node in self.nodes:
            node.gossip.set_peers([other.info for other in self.nodes])

    # Network

    def chance(self, share: float) -> bool:
        return share > 0 and self.rng.random() < share

    def connect(self, one: int, other: int) -> None:
        """Bring up the control link from `one` to `other` if `one` is trying to connect."""
        node = self.nodes[one]
        if other in node.dialled and other not in node.connections:
            self._connections += 1
            node.connections[other] = self._connections.to_bytes(4, "big")
            node.gossip.on_up(other)

    def cut(self, one: int, other: int) -> None:
        """Take down the control link from `one` to `other`."""
        node = self.nodes[one]
        if node.connections.pop(other, None) is not None:
            node.gossip.on_down(other, "cut")

    def connect_bulk(self, one: int, other: int) -> None:
        """Bring up the bulk link from `one` to `other` if `one` is trying to connect."""
        node = self.nodes[one]
        if other in node.dialled and other not in node.bulk:
            self._connections += 1
            node.bulk[other] = self._connections.to_bytes(4, "big")
            node.gossip.on_bulk_up(other)

    def cut_bulk(self, one: int, other: int) -> None:
        """Take down the bulk link from `one` to `other`."""
        node = self.nodes[one]
        if node.bulk.pop(other, None) is not None:
            node.gossip.on_bulk_down(other)

    def connect_all(self) -> None:
        for one in range(len(self.nodes)):
            for other in range(len(self.nodes)):
                if one != other:
                    self.connect(one, other)

    def cut_all(self) -> None:
        for one in range(len(self.nodes)):
            for other in range(len(self.nodes)):
                self.cut(one, other)

    def transmit(self, receiver: int, connection: bytes, frames: list[Buffer]) -> None:
        """Schedule the delivery of a message, subject to the configured faults."""
        if self.chance(self.faults.loss):
            return
        for _ in range(2 if self.chance(self.faults.double) else 1):
            delay_ms = 0
            if self.chance(self.faults.delay):
                delay_ms = self.rng.randrange(MAX_DELAY_MS)

            def arrive() -> None:
                # Deliver even if the receiver has restarted and does not know this connection.
                node = self.nodes[receiver]
                if node.gossip.on_message(connection, frames):
                    self.identified_connections.add(connection)
                self.after_message(node)

            self.call_at(self.now_ms + delay_ms, arrive)

    # Brokers

    def restart(self, broker_id: int) -> Node:
        """Kill a broker and restart it with its previous peer list."""
        before = self.nodes[broker_id]
        before.alive = False
        before.gossip.close()
        for other in range(len(self.nodes)):
            self.cut(other, broker_id)
        node = self.nodes[broker_id] = self._boot(broker_id)
        node.gossip.set_peers([peer.info for peer in before.gossip._peers.values()])
        return node

    def remember(self, node: Node) -> None:
        self.history.setdefault(node.broker_id, []).append(dict(node.actual_states))

    def _boot(self, broker_id: int) -> Node:
        self._boots += 1
        node = Node(self, broker_id, self._boots)
        self.remember(node)
        return node


def joined(size: int = 3, seed: int = 0) -> World:
    """Return a world in which all brokers know each other and all control links are up."""
    world = World(size, seed)
    world.list_all()
    world.connect_all()
    world.settle()
    return world
