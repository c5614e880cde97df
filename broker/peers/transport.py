"""The sockets between brokers: one listener, and two outgoing links to each other broker.

Links are one-way. The reactor polls all sockets, and no method blocks. A broker that stops
responding is detected within `MISSED_HEARTBEATS` + 1 heartbeat intervals.

The internal clients of other brokers also connect to the listener. Their requests go to the same
dispatcher as those of clients, with the same permissions and flow control.

The listener's receive queue is unbounded (ZMQ_RCVHWM 0). libzmq 4.3.5 aborts the process if a
connection closes while its queue is full and a ping is pending (libzmq issues 4364 and 4767). With
a bound, a broker could crash after being paused for a few seconds, and anyone could crash it on
purpose. Other limits keep the queue small instead:

- Each broker's budget (`replication.peer_budget`) limits what it has in flight.
- A connection that has not sent a valid message is closed after `UNIDENTIFIED_MAX_BYTES`, checked
  every `UNIDENTIFIED_CHECK_MS`, or after `UNIDENTIFIED_HANDSHAKES` handshake timeouts. Such
  connections therefore cannot use much memory or lock brokers out.

Frames of up to `MAX_FRAME_BYTES` are accepted regardless of `max_message_bytes`, because a log may
contain batches written under a higher limit. A message that exceeds `MAX_FRAMES` or
`LARGEST_MESSAGE_BYTES` is discarded, a limited number of frames per event-loop iteration.
"""

from collections.abc import Sequence
from functools import partial

import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint, listen_failed
from ringlog.broker.network.authenticator import LISTENER_EVENTS, PEER, key_of
from ringlog.broker.network.connections import Connections, identifies_as_coordinator
from ringlog.broker.network.reactor import (
    ZERO_COPY_BYTES,
    Reactor,
    descriptor_of,
    monitor_events,
    open_monitor,
    send_response,
)
from ringlog.broker.peers.append_inbox import APPENDS_MS_PER_ITERATION, AppendInbox
from ringlog.broker.peers.link import LINGER_MS, MISSED_HEARTBEATS, PeerLink, set_options
from ringlog.broker.runtime.links import PeerEvents
from ringlog.broker.runtime.timers import HeapTimer
from ringlog.broker.security.keys import KeyRing
from ringlog.client.network.connections.zmq_transport import SILENT_MS, is_readable
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.client.runtime.credentials import CURVE_BYTES
from ringlog.storage.types import Buffer

MAX_PEER_CONNECTIONS = 448
"""Three for each other broker in a cluster of 128, and some for brokers that reconnect."""
REQUEST_FIRST_BYTE = b"\x95"
"""A request header is a MessagePack array of five items. Gossip has three, and Raft traffic two."""
SEND_QUEUE = 64
BULK_SEND_QUEUE = 4
"""Send queue length of a bulk link. Each message is about 1 MiB, or a single larger batch."""

MAX_FRAMES = 1024
"""Maximum number of frames in an incoming message. Brokers always send fewer."""

LARGEST_MESSAGE_BYTES = MAX_FRAME_BYTES + (3 << 20)
"""Maximum size of an incoming message: the largest batch, plus smaller ones and the headers."""

MESSAGES_PER_ITERATION = 64
BYTES_PER_ITERATION = 8 << 20
PEERS_MS_PER_ITERATION = 2 * APPENDS_MS_PER_ITERATION
"""The second half is only for heartbeats, votes, acks, gossip and the requests of brokers."""
SKIPPED_FRAMES_PER_ITERATION = 10_000

UNIDENTIFIED_HANDSHAKES = 3
UNIDENTIFIED_MAX_BYTES = 4 << 20
UNIDENTIFIED_CHECK_MS = 100


class PeerTransport:
    """The ZeroMQ implementation of `broker.runtime.links.Links`. Reactor thread only."""

    def __init__(self, reactor: Reactor, config: BrokerConfig, keys: KeyRing | None = None) -> None:
        self._keys = keys
        self._reactor = reactor
        self._config = config
        self._router = reactor.make_socket(zmq.ROUTER)
        self._monitor = open_monitor(self._router, LISTENER_EVENTS)
        self._events: PeerEvents | None = None
        self._links: dict[int, PeerLink] = {}
        self._bulk_links: dict[int, PeerLink] = {}
        self._skipping = False
        self._unidentified: dict[int, int] = {}
        """The accept time (ms) of each connection that has not yet sent a valid message."""
        self._timeout_timer: HeapTimer | None = None
        self._size_timer: HeapTimer | None = None
        self.connections = Connections(
            most=MAX_PEER_CONNECTIONS,
            silent_ms=(MISSED_HEARTBEATS + 2) * config.peer_heartbeat_interval_ms,
            slow_reader_ms=SILENT_MS,
            limited_by="peer listener",
        )
        """The incoming connections."""
        self.connections.on_closed = self._forget_client

    def bind(self, endpoint: Endpoint) -> Endpoint:
        """Bind the peer listener and return its address. Messages are read after `attach`.

        Raises:
            ListenFailed: The port is in use or privileged, or the address is not local.
        """
        set_options(self._router, self._config)
        if self._reactor.authenticator is not None:
            self._reactor.authenticator.protect(self._router, PEER)
            on_failure = partial(self._reactor.authenticator.login_failed, PEER)
            self.connections.limit_new(self._reactor, self._config.handshake_timeout_ms, on_failure)
        for option, value in (
            (zmq.ROUTER_MANDATORY, 1),
            (zmq.SNDHWM, self._config.send_queue),
            (zmq.RCVHWM, 0),  # a full queue can crash libzmq; see the module docstring
            (zmq.HEARTBEAT_TIMEOUT, 0),  # disabled: `Connections` closes silent connections
            (zmq.MAXMSGSIZE, MAX_FRAME_BYTES + (CURVE_BYTES if self._config.is_secured else 0)),
            (zmq.BACKLOG, MAX_PEER_CONNECTIONS),
            (zmq.IPV6, int(":" in endpoint.host)),
        ):
            self._router.setsockopt(option, value)
        try:
            self._router.bind(f"tcp://{Endpoint(endpoint.address, endpoint.port)}")
        except zmq.ZMQError as error:
            raise listen_failed(endpoint, error.errno, error.strerror, "--peer-listen") from error
        bound = self._router.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(bound, bytes)
        port = int(bound.rstrip(b"\0").rpartition(b":")[2])
        self.connections.port = port
        return Endpoint(endpoint.host, port)

    def attach(self, events: PeerEvents) -> None:
        """Start delivering link events and incoming messages to `events`."""
        assert self._events is None
        self._events = events
        self._appends = AppendInbox(self._reactor, events.on_message)
        self._reactor.watch(self._router, self._receive_some)
        self._reactor.watch(self._monitor, self.process_connection_events)
        self._check_timeouts()

    def close(self) -> None:
        """Close all sockets, allowing `LINGER_MS` for queued messages. Idempotent.

        Call this before closing the reactor.
        """
        if self._router.closed:
            return
        for timer in (self._timeout_timer, self._size_timer):
            if timer is not None:
                timer.cancel()
        for links in (self._links, self._bulk_links):
            for link in links.values():
                link.close(LINGER_MS)
            links.clear()
        self._reactor.unwatch(self._router)
        self._reactor.unwatch(self._monitor)
        self._router.disable_monitor()
        self._monitor.close(linger=0)
        self._router.close(linger=LINGER_MS)

    # -- outgoing links ----------------------------------------------------------------------

    def connect(self, broker_id: int, endpoint: str) -> None:
        """Open both links to `host:port`, and keep reconnecting until `disconnect`."""
        assert broker_id not in self._links
        assert self._events is not None
        events = self._events
        control = PeerLink(
            self._reactor,
            self._config,
            f"{broker_id}",
            send_queue=SEND_QUEUE,
            on_up=lambda: events.on_up(broker_id),
            on_down=lambda reason: events.on_down(broker_id, reason),
            keys=self._keys,
        )
        bulk = PeerLink(
            self._reactor,
            self._config,
            f"{broker_id}-bulk",
            send_queue=BULK_SEND_QUEUE,
            on_up=lambda: events.on_bulk_up(broker_id),
            on_down=lambda _: events.on_bulk_down(broker_id),
            keys=self._keys,
        )
        self._links[broker_id] = control
        self._bulk_links[broker_id] = bulk
        control.connect(endpoint)
        bulk.connect(endpoint)

    def disconnect(self, broker_id: int) -> None:
        """Close both links and stop reconnecting. Idempotent."""
        for links in (self._links, self._bulk_links):
            link = links.pop(broker_id, None)
            if link is not None:
                link.close()

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Send a message on the control link. Return False if the link is down or full."""
        link = self._links.get(broker_id)
        return link is not None and link.send(frames)

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Like `send`, but on the bulk link. The caller must not modify the frames afterwards."""
        link = self._bulk_links.get(broker_id)
        return link is not None and link.send(frames)

    # -- listening ---------------------------------------------------------------------------

    def _receive_some(self) -> None:
        left_bytes = BYTES_PER_ITERATION
        end_ms = self._reactor.monotonic_ms() + PEERS_MS_PER_ITERATION
        self._appends.begin_iteration()
        for _ in range(MESSAGES_PER_ITERATION):
            if self._skipping and not self._skip():
                return
            size_bytes = self._receive()
            if size_bytes is None:
                return
            left_bytes -= size_bytes
            if left_bytes <= 0 or self._reactor.monotonic_ms() >= end_ms:
                return

    def _receive(self) -> int | None:
        """Read and deliver one message. Return its size, or None if no message is available."""
        if not is_readable(self._router):
            return None
        # The sender's connection may have been accepted since the poll, so register it first.
        if is_readable(self._monitor):
            self.process_connection_events()
        connection = self._router.recv(zmq.NOBLOCK)
        # All frames of a message arrive together, so none of these calls blocks.
        frames: list[Buffer] = []
        size_bytes, descriptor, key = 0, -1, ""
        authenticator = self._reactor.authenticator
        more = True
        while more and len(frames) < MAX_FRAMES and size_bytes <= LARGEST_MESSAGE_BYTES:
            frame = self._router.recv(copy=False)
            more = frame.more
            if not frames:
                descriptor = descriptor_of(frame)
                key = "" if authenticator is None else key_of(frame)
            frame_bytes = len(frame)
            size_bytes += frame_bytes
            # Copy a small frame, so that keeping it does not pin ZeroMQ's receive buffer.
            frames.append(frame.buffer if frame_bytes >= ZERO_COPY_BYTES else frame.bytes)
        self._skipping = more
        if more or size_bytes > LARGEST_MESSAGE_BYTES:
            frames.clear()
        assert self._events is not None
        if authenticator is not None and not authenticator.is_broker(key):
            self.connections.close(descriptor)  # its key was removed from the key file
        elif frames and frames[0][:1] == REQUEST_FIRST_BYTE:
            self._on_request(connection, key, descriptor, frames)
        elif descriptor not in self._unidentified and self._appends.holds_back(connection, frames):
            self.connections.note_message(descriptor)
        elif self._events.on_message(connection, frames):
            self._unidentified.pop(descriptor, None)
            self.connections.note_message(descriptor)
        return size_bytes

    def _on_request(
        self, routing_id: bytes, key: str, descriptor: int, frames: Sequence[Buffer]
    ) -> None:
        """Serve an internal client. Any other client is ignored, and closed as unidentified."""
        header, *payload = (memoryview(frame) for frame in frames)
        # The two listeners choose routing IDs independently. The authorizer needs the key last.
        sender = b"peer" + routing_id + key.encode()
        if sender not in self._reactor.brokers:
            if identifies_as_coordinator(header):
                self.connections.register_peer(sender, descriptor)
            if not self.connections.is_connected(sender):  # another client, or it has closed
                return
            self._unidentified.pop(descriptor, None)
            self._reactor.brokers[sender] = partial(send_response, self._router, routing_id)
        if not self._reactor.dispatch(sender, header, payload):
            self.connections.close(descriptor)  # the broker is starting or failing

    def _forget_client(self, sender: bytes) -> None:
        del self._reactor.brokers[sender]

    def _skip(self) -> bool:
        """Discard frames of an oversized message. Return False if more remain to be discarded."""
        for _ in range(SKIPPED_FRAMES_PER_ITERATION):
            if not self._router.recv(copy=False).more:
                self._skipping = False
                return True
        return False

    def process_connection_events(self) -> None:
        """Process accept and disconnect events, and close connections over the limit.

        This may be called before `attach`.
        """
        now_ms = self._reactor.monotonic_ms()
        for event, descriptor in self.connections.handshakes.filter(monitor_events(self._monitor)):
            if event == zmq.EVENT_ACCEPTED:
                self._unidentified[descriptor] = now_ms
                self.connections.opened(descriptor, now_ms)
                if self._size_timer is None:
                    self._check_sizes()
            else:
                self._unidentified.pop(descriptor, None)
                self.connections.closed(descriptor)

    def _check_timeouts(self) -> None:
        """Close connections that are silent or have not identified themselves in time."""
        now_ms = self._reactor.monotonic_ms()
        handshake_ms = self._config.handshake_timeout_ms
        for descriptor, since_ms in list(self._unidentified.items()):
            if now_ms - since_ms >= UNIDENTIFIED_HANDSHAKES * handshake_ms:
                self._close_unidentified(descriptor)
        self.connections.close_silent(now_ms)
        self._timeout_timer = self._reactor.call_at(now_ms + handshake_ms, self._check_timeouts)

    def _check_sizes(self) -> None:
        """Close unidentified connections that have sent more than `UNIDENTIFIED_MAX_BYTES`."""
        self._size_timer = None
        for descriptor in list(self._unidentified):
            if self.connections.received_bytes(descriptor) > UNIDENTIFIED_MAX_BYTES:
                self._close_unidentified(descriptor)
        if self._unidentified:
            due_ms = self._reactor.monotonic_ms() + UNIDENTIFIED_CHECK_MS
            self._size_timer = self._reactor.call_at(due_ms, self._check_sizes)

    def _close_unidentified(self, descriptor: int) -> None:
        del self._unidentified[descriptor]
        self.connections.close_unidentified(descriptor, self._reactor.monotonic_ms())
