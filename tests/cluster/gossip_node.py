"""A broker reduced to its gossip and Raft transport, which runs on a thread or as a process.

`python -m tests.cluster.gossip_node ID DIRECTORY` announces one replica state, writes its address
to `DIRECTORY/ID`, and connects to the other addresses in that directory until it is killed. Its
replica of partition 0 of `TOPIC` responds to every heartbeat and append.
"""

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.network.reactor import Reactor
from ringlog.broker.peers.gossip import Gossip, PeerIdentity
from ringlog.broker.peers.raft_transport import RaftTransport
from ringlog.broker.peers.replica_states import ReplicaState, ReplicaStatus
from ringlog.broker.peers.transport import PeerTransport
from ringlog.registry.model import BrokerInfo
from ringlog.replication.messages import (
    Accepted,
    Append,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Payload,
)
from ringlog.storage.types import Offset, Position

CLUSTER_ID = "c" * 32
TOPIC = bytes(range(16))
FOLLOW_MS = 20

LOOPBACK = Endpoint("127.0.0.1", 0)


def leading(partition: int, epoch: int = 1) -> ReplicaState:
    return ReplicaState(TOPIC, partition, ReplicaStatus.LEADING, epoch)


class EchoReplica:
    """A `broker.peers.raft_transport.Replica` that acknowledges every heartbeat and append."""

    def __init__(self, links: RaftTransport) -> None:
        self._links = links

    def on_message(self, sender: str, message: Message, payload: Payload) -> None:
        answer: Message
        match message:
            case Heartbeat(term, commit):
                answer = HeartbeatAnswer(term, commit, 0)
            case Append():
                size_bytes = sum(map(len, payload))
                answer = Accepted(message.term, Position(Offset(size_bytes), 0), 0)
            case _:
                return
        self._links.send(sender, TOPIC, 0, answer)

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        """Ignore peer state changes."""


class GossipNode:
    """The reactor, peer sockets and gossip of one broker."""

    def __init__(
        self,
        broker_id: int,
        *,
        boot_id: str = "boot",
        directory_id: str = "",
        cluster_id: str = CLUSTER_ID,
        listen: Endpoint = LOOPBACK,
        **settings: object,
    ) -> None:
        values: dict[str, object] = {"digest_interval_ms": 200, **settings}
        self.config = BrokerConfig(**values)  # type: ignore[arg-type]  # checked by BrokerConfig
        self.broker_id = broker_id
        self.boot_id = boot_id
        self.directory_id = directory_id or f"directory-{broker_id}"
        self.reactor = Reactor(self.config)
        self.reactor.on_broken = self._broken
        self.peers = PeerTransport(self.reactor, self.config)
        self.endpoint = self.peers.bind(listen)
        self.requested_topics: list[str] = []
        self.changes = 0
        self.broken: list[Exception] = []
        identity = PeerIdentity(cluster_id, broker_id, boot_id, self.directory_id, "test")
        self.replica_links = RaftTransport(
            broker_id, self.directory_id, links=self.peers, shell=self.reactor
        )
        self.gossip = Gossip(
            identity,
            links=self.peers,
            replicas=self.replica_links,
            shell=self.reactor,
            digest_interval_ms=self.config.digest_interval_ms,
            on_change=self._changed,
            on_topics_requested=self._on_topics_requested,
        )
        self.peers.attach(self.gossip)
        self._thread = threading.Thread(target=self.reactor.run, daemon=True)

    @property
    def info(self) -> BrokerInfo:
        """The broker's entry as the registry would list it."""
        return BrokerInfo(
            self.broker_id,
            "",
            peer_endpoint=str(self.endpoint),
            boot_id=self.boot_id,
            directory_id=self.directory_id,
        )

    def start(self) -> None:
        self._thread.start()

    def call[T](self, call: Callable[[], T]) -> T:
        """Run `call` on the reactor thread and return its result."""
        done = threading.Event()
        results: list[T] = []

        def run() -> None:
            results.append(call())
            done.set()

        self.reactor.post(run)
        assert done.wait(20), self.broken
        return results[0]

    def stop(self) -> None:
        """Stop the reactor and close the sockets, as in a clean shutdown."""
        self.gossip.close()
        if self._thread.is_alive():
            self.reactor.post(self.reactor.end)
            self._thread.join(20)
        self.peers.close()
        self.reactor.close()
        assert self.broken == []

    def set_brokers(self, brokers: Sequence[BrokerInfo]) -> None:
        """Set the list of brokers, as a registry update would."""
        self.replica_links.set_brokers(brokers)
        self.gossip.set_peers(brokers)

    def sees(self, other: GossipNode) -> bool:
        return self.call(lambda: self.gossip.is_connected(other.broker_id))

    def replica_states(self) -> dict[int, dict[int, ReplicaState]]:
        """Return the known replica states of `TOPIC`, by partition and broker id."""
        return self.call(
            lambda: {number: dict(rows) for number, rows in self.gossip.states_of(TOPIC).items()}
        )

    def _changed(self) -> None:
        self.changes += 1

    def _on_topics_requested(self, names: Sequence[str]) -> None:
        self.requested_topics.extend(names)

    def _broken(self, error: Exception) -> None:
        self.broken.append(error)


@contextlib.contextmanager
def running(*nodes: GossipNode, list_each_other: bool = True) -> Iterator[None]:
    """Run the nodes on background threads. By default, each node is given all nodes as peers."""
    try:
        if list_each_other:
            for node in nodes:
                node.set_brokers([other.info for other in nodes])
        for node in nodes:
            node.start()
        yield
    finally:
        for node in nodes:
            node.stop()


def follow(node: GossipNode, directory: Path) -> None:
    """Periodically set the node's peers to the addresses found in `directory`."""
    infos = [
        BrokerInfo(
            int(path.name),
            "",
            peer_endpoint=path.read_text(encoding="utf-8"),
            directory_id=f"directory-{path.name}",
        )
        for path in directory.iterdir()
        if path.name.isdigit() and path.name != str(node.broker_id)
    ]
    node.set_brokers(infos)
    node.reactor.call_at(node.reactor.monotonic_ms() + FOLLOW_MS, lambda: follow(node, directory))


def main() -> None:
    broker_id, directory = int(sys.argv[1]), Path(sys.argv[2])
    node = GossipNode(broker_id, boot_id=f"process-{broker_id}")
    node.gossip.set_state(leading(broker_id))
    node.replica_links.register(TOPIC, 0, EchoReplica(node.replica_links))
    half_written = directory / f"{broker_id}.new"
    half_written.write_text(str(node.endpoint), encoding="utf-8")
    half_written.rename(directory / str(broker_id))
    follow(node, directory)
    node.reactor.run()


if __name__ == "__main__":
    main()
