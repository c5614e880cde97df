"""Simulated connections from clients to brokers, modelled on DEALER and ROUTER sockets.

A connection ends when its broker process exits, and later replies on it raise `PeerGone`. The
client is notified once when a connection ends.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from ringlog.broker.network.flow_control import PeerBlocked, PeerGone
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.links.network import Frames, Network, Pipe
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action

IDLE_TIMEOUT_US = (1_500_000, 4_000_000)
"""The range of times after which a client closes a silent connection."""

MAX_UNREAD_REPLIES = 8 + 8
"""The number of unread replies that ZeroMQ and the kernel buffer for a connection."""


class ClientListener(Protocol):
    """The interface of a broker that clients connect to."""

    name: str
    generation: int
    paused_us: int

    @property
    def is_serving(self) -> bool:
        """Whether the broker accepts connections and requests."""

    def on_request(self, peer: bytes, frames: Frames) -> None:
        """Handle a request from a client."""

    def deliver(self, kind: Kind, action: Action, argument: object) -> None:
        """Run `action(argument)` as an event of the broker process."""


class Connection:
    """An established connection, with one pipe for each direction."""

    __slots__ = ("broker", "client", "generation", "peer", "to_broker", "to_client")

    def __init__(
        self,
        net: ClientNetwork,
        client: Process,
        broker: ClientListener,
        peer: bytes,
        read: Callable[[Frames], None],
    ) -> None:
        self.client = client
        self.broker = broker
        self.generation = broker.generation
        self.peer = peer
        self.to_broker = Pipe(net.network, (client.name, broker.name), self._on_request_arrived)
        self.to_client = Pipe(
            net.network, (broker.name, client.name), self._response_receiver(read)
        )

    def _on_request_arrived(self, frames: Frames) -> None:
        if self.broker.generation == self.generation:
            self.broker.deliver(Kind.MESSAGE, self._read, frames)

    def _read(self, frames: Frames) -> None:
        self.to_broker.mark_read()
        self.broker.on_request(self.peer, frames)

    def _response_receiver(self, read: Callable[[Frames], None]) -> Callable[[Frames], None]:
        def happen(frames: Frames) -> None:
            self.to_client.mark_read()
            read(frames)

        return lambda frames: self.client.deliver(Kind.MESSAGE, happen, frames)


class ClientNetwork:
    """All connections between clients and brokers."""

    def __init__(self, network: Network, rng: random.Random) -> None:
        self.network = network
        self.rng = rng
        self.brokers: dict[str, ClientListener] = {}
        """The brokers by listen address."""
        self.responses: Counter[str] = Counter()
        """The responses that clients have read, by kind."""
        self.lost_pulse_share = 0.0
        """The share of pulses that clients miss, as if the broker had skipped them."""
        self._connections: dict[bytes, tuple[Connection, Callable[[str], None]]] = {}
        self._count = 0

    def connect(
        self,
        client: Process,
        address: str,
        read: Callable[[Frames], None],
        on_open: Callable[[Connection], None],
        on_close: Callable[[str], None],
    ) -> None:
        """Start connecting a client to the broker at `address`.

        The result is reported as an event of the client: `on_open` is called on success and
        `on_close` on failure. Neither is called if the broker is paused or unreachable.
        """
        broker = self.brokers[address]
        direction = (client.name, broker.name)

        def arrive(_: object) -> None:
            if self.network.is_cut(*direction) or broker.paused_us >= 0:
                return  # no response, so the client's connect timeout ends the attempt
            if not broker.is_serving:
                on_close("connection refused")
                return
            self._count += 1
            peer = b"peer%d" % self._count
            connection = Connection(self, client, broker, peer, read)
            self._connections[peer] = (connection, on_close)
            on_open(connection)

        client.later(3 * self.network.delay_us(direction), Kind.LINK, arrive)

    def reply(self, peer: bytes, frames: Sequence[Buffer]) -> None:
        """Send a broker's reply. Implements `broker.network.flow_control.Transmit`."""
        found = self._connections.get(peer)
        if found is None:
            raise PeerGone
        if found[0].to_client.in_flight >= MAX_UNREAD_REPLIES:
            raise PeerBlocked
        found[0].to_client.send(frames)

    def loses_pulse(self) -> bool:
        """Decide whether a client misses the pulse that has arrived, and count it."""
        is_lost = self.lost_pulse_share > 0 and self.rng.random() < self.lost_pulse_share
        self.responses["lost pulse" if is_lost else "pulse"] += 1
        return is_lost

    def close(self, connection: Connection) -> None:
        """Close a connection from the client side."""
        if self._connections.pop(connection.peer, None) is not None:
            connection.to_broker.close(0)
            connection.to_client.close(0)

    def on_client_exit(self, client: Process) -> None:
        """Close all connections of a client process that has exited."""
        for connection, _ in list(self._connections.values()):
            if connection.client is client:
                del self._connections[connection.peer]
                # The client's last requests may still reach the broker.
                connection.to_broker.close(self.rng.randrange(1 + self.network.latency_us * 2))
                connection.to_client.close(0)

    def on_broker_exit(self, name: str, *, is_silent: bool) -> None:
        """End all connections to a broker that has died.

        If `is_silent` is true, the machine died too, and clients notice only after a timeout.
        """
        for connection, _ in list(self._connections.values()):
            if connection.broker.name == name:
                wait_us = self.rng.randrange(*IDLE_TIMEOUT_US) if is_silent else None
                self._end(connection, wait_us, "the broker died")

    def start_timeouts(self, name: str) -> None:
        """Start timeouts on the connections of a process that is paused or cut off.

        A connection is closed if the fault still lasts when its timeout expires.
        """
        for connection, _ in list(self._connections.values()):
            if name in {connection.broker.name, connection.client.name}:
                wait_us = self.rng.randrange(*IDLE_TIMEOUT_US)
                self.network.events.after(wait_us, self._check_timeout, (connection, wait_us))

    def _check_timeout(self, watched: tuple[Connection, int]) -> None:
        connection, wait_us = watched
        if connection.peer not in self._connections:
            return
        now_us = self.network.events.now_us
        since = self.network.cut_since_us(connection.client.name, connection.broker.name)
        if since < 0:
            since = connection.broker.paused_us
        if 0 <= since <= now_us - wait_us:
            self._end(connection, 1, "connection timed out")

    def _end(self, connection: Connection, wait_us: int | None, reason: str) -> None:
        found = self._connections.pop(connection.peer, None)
        if found is None:
            return
        tail_us = self.rng.randrange(self.network.latency_us * 2)
        connection.to_broker.close(tail_us)
        connection.to_client.close(tail_us)
        if wait_us is None:
            wait_us = tail_us + 1
        connection.client.later(wait_us, Kind.LINK, found[1], reason)
