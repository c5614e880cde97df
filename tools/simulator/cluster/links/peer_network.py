"""Simulated connections between brokers, modelled on ZeroMQ sockets.

Each connection has a unique id and ends when either broker process exits. The broker that opened a
connection is notified once when it ends, and reconnects after a backoff. Send queues are bounded.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.peers.link import INITIAL_BACKOFF_MS, MAX_BACKOFF_MS
from ringlog.broker.peers.transport import BULK_SEND_QUEUE, SEND_QUEUE
from ringlog.broker.runtime.links import PeerEvents
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.cluster.links.network import Frames, Network, Pipe
from ringlog.tools.simulator.cluster.process import Process
from ringlog.tools.simulator.scheduler import Action

HEARTBEAT_TIMEOUT_US = (1_000_000, 1_500_000)
"""The range of times after which a silent connection between brokers is considered dead."""

KERNEL_MESSAGES = 8
"""The number of messages that the TCP buffers hold in addition to ZeroMQ's queue."""


class Listener(Protocol):
    """The interface of a broker that other brokers connect to."""

    name: str
    peer_events: PeerEvents | None
    """The receiver of incoming messages, or None if the broker is not listening."""
    paused_us: int

    def deliver(self, kind: Kind, action: Action, argument: object) -> None:
        """Run `action(argument)` as an event of the broker process."""


class PeerNetwork:
    """All connections between the brokers of a cluster."""

    def __init__(self, network: Network, rng: random.Random) -> None:
        self.network = network
        self.rng = rng
        self.listeners: dict[int, Process] = {}
        self.links: list[OutboundLink] = []
        self._connections = 0
        self.on_sent: Callable[[Process, int, Sequence[Buffer]], None] = lambda *_: None
        """Called with the sender, receiver id and frames of each message that a broker sends."""

    def new_connection(self) -> bytes:
        """Return a connection id that has not been used before."""
        self._connections += 1
        return self._connections.to_bytes(5, "big")

    def on_broker_exit(self, name: str, *, is_silent: bool) -> None:
        """End all connections to and from a broker that has died.

        If `is_silent` is true, the machine died too, and peers notice only after a timeout.
        """
        for link in list(self.links):
            if link.owner.name == name:
                link.close(self.rng.randrange(self.network.latency_us * 2))
            elif link.to_name == name:
                wait = self.rng.randrange(*HEARTBEAT_TIMEOUT_US) if is_silent else None
                link.disconnect(wait, "the broker died")

    def start_timeouts(self, name: str) -> None:
        """Start heartbeat timeouts on the connections of a broker that is paused or cut off."""
        for link in list(self.links):
            if name in {link.owner.name, link.to_name}:
                link.start_timeout()

    def drop(self, name: str) -> None:
        """Reset one random connection of a broker."""
        links = [ln for ln in self.links if ln.pipe and name in {ln.owner.name, ln.to_name}]
        if links:
            self.rng.choice(links).disconnect(None, "reset")


class OutboundLink:
    """An outgoing socket from one broker to another, which reconnects automatically."""

    __slots__ = (
        "_attempts",
        "_net",
        "_on_down",
        "_on_up",
        "_queue_limit",
        "closed",
        "owner",
        "pipe",
        "to",
        "to_name",
        "token",
    )  # fmt: skip

    def __init__(
        self,
        net: PeerNetwork,
        owner: Process,
        to: int,
        queue_limit: int,
        on_up: Callable[[], None],
        on_down: Callable[[str], None],
    ) -> None:
        self._net = net
        self._queue_limit = queue_limit
        self._on_up = on_up
        self._on_down = on_down
        self._attempts = 0
        self.owner = owner
        self.to = to
        self.to_name = f"b{to}"
        self.pipe: Pipe | None = None
        self.closed = False
        self.token = 0
        """A token for the pending connect or disconnect event. Other tokens are stale."""
        net.links.append(self)

    def connect(self) -> None:
        """Start a connection attempt."""
        network = self._net.network
        delay_us = 3 * network.delay_us((self.owner.name, self.to_name))
        self.owner.later(delay_us, Kind.LINK, self._try_connect, self.token)

    def send(self, frames: Sequence[Buffer]) -> bool:
        """Send one message. Return False if the link is down or its queue is full."""
        pipe = self.pipe
        if pipe is None or pipe.in_flight >= self._queue_limit + KERNEL_MESSAGES:
            return False
        pipe.send(frames)
        return True

    def disconnect(self, wait_us: int | None, reason: str) -> None:
        """Break the connection, and notify the owner after `wait_us`.

        If `wait_us` is None, the owner is notified after one network delay.
        """
        pipe = self.pipe
        if pipe is None or pipe.closed_us >= 0:
            return
        pipe.close(self._net.rng.randrange(self._net.network.latency_us * 2))
        if wait_us is None:
            wait_us = self._net.network.delay_us((self.to_name, self.owner.name))
        self.token += 1
        self.owner.later(wait_us, Kind.LINK, partial(self._ended, reason), self.token)

    def close(self, in_us: int) -> None:
        """Close the link for good. Messages in flight may arrive for another `in_us`."""
        self.closed = True
        self.token += 1
        if self in self._net.links:
            self._net.links.remove(self)
        if self.pipe is not None:
            self.pipe.close(in_us)
            self.pipe = None

    def start_timeout(self) -> None:
        """Schedule a check that breaks the connection if heartbeats have timed out."""
        if self.pipe is not None:
            wait_us = self._net.rng.randrange(*HEARTBEAT_TIMEOUT_US)
            self._net.network.events.after(wait_us, self._check_timeout, (self.pipe, wait_us))

    def _check_timeout(self, watched: tuple[Pipe, int]) -> None:
        pipe, wait_us = watched
        if pipe is not self.pipe or self.closed:
            return
        network, peer = self._net.network, self._net.listeners[self.to]
        since = network.cut_since_us(self.owner.name, self.to_name)
        pauses = [p.paused_us for p in (peer, self.owner) if p.paused_us >= 0]
        since = min([since, *pauses] if since >= 0 else pauses, default=-1)
        if 0 <= since <= network.events.now_us - wait_us:
            self.disconnect(1, "connection timed out")

    def _ended(self, reason: str, token: int) -> None:
        if token != self.token or self.closed:
            return
        self.pipe = None
        self._fail(reason)

    def _try_connect(self, token: int) -> None:
        if token != self.token or self.closed or self.pipe is not None:
            return
        net, peer = self._net, self._net.listeners[self.to]
        is_cut = net.network.is_cut(self.owner.name, self.to_name)
        if is_cut or peer.paused_us >= 0:
            self.token += 1
            wait_us = net.rng.randrange(200_000, 3_000_000)
            self.owner.later(
                wait_us, Kind.LINK, partial(self._ended, "connect timed out"), self.token
            )
            return
        events: PeerEvents | None = getattr(peer, "peer_events", None)
        if events is None:
            self._fail("connection refused")
            return
        connection = net.new_connection()
        generation = peer.generation

        def arrived(frames: Frames) -> None:
            if peer.generation == generation:
                peer.deliver(Kind.MESSAGE, read, frames)

        def read(frames: Frames) -> None:
            pipe.mark_read()
            events.on_message(connection, frames)

        pipe = self.pipe = Pipe(net.network, (self.owner.name, self.to_name), arrived)
        self._attempts = 0
        self._on_up()

    def _fail(self, reason: str) -> None:
        pause_ms = min(MAX_BACKOFF_MS, INITIAL_BACKOFF_MS << min(self._attempts, 8))
        self._attempts += 1
        self.token += 1
        self.owner.later(pause_ms * 1000, Kind.LINK, self._try_connect, self.token)
        self._on_down(reason)


class SimulatedPeerLinks:
    """The peer connections of one broker process. Implements `broker.runtime.links.Links`."""

    def __init__(self, net: PeerNetwork, owner: Process) -> None:
        self._net = net
        self._owner = owner
        self._control: dict[int, OutboundLink] = {}
        self._bulk: dict[int, OutboundLink] = {}
        self.events: PeerEvents | None = None

    def attach(self, events: PeerEvents) -> None:
        """Set the receiver of connection events and incoming messages."""
        self.events = events

    def connect(self, broker_id: int, endpoint: str) -> None:
        """Open a control connection and a bulk connection to a broker."""
        assert endpoint == f"b{broker_id}:5556", endpoint
        events = self.events
        assert events is not None
        control = OutboundLink(
            self._net,
            self._owner,
            broker_id,
            SEND_QUEUE,
            partial(events.on_up, broker_id),
            partial(events.on_down, broker_id),
        )
        bulk = OutboundLink(
            self._net,
            self._owner,
            broker_id,
            BULK_SEND_QUEUE,
            partial(events.on_bulk_up, broker_id),
            lambda _: events.on_bulk_down(broker_id),
        )
        self._control[broker_id], self._bulk[broker_id] = control, bulk
        control.connect()
        bulk.connect()

    def disconnect(self, broker_id: int) -> None:
        """Close both connections to a broker."""
        for links in (self._control, self._bulk):
            link = links.pop(broker_id, None)
            if link is not None:
                link.close(0)

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Send on the control connection. Return False if it is down or full."""
        return self._send(self._control, broker_id, frames)

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Send on the bulk connection. Return False if it is down or full."""
        return self._send(self._bulk, broker_id, frames)

    def _send(
        self, links: dict[int, OutboundLink], broker_id: int, frames: Sequence[Buffer]
    ) -> bool:
        link = links.get(broker_id)
        if link is None or not link.send(frames):
            return False
        self._owner.events.record_output(frames[0], f"-> b{broker_id} {len(frames)} frames")
        self._net.on_sent(self._owner, broker_id, frames)
        return True
