"""The sockets between brokers: one that listens, and two dialled to each other broker.

Owns the ROUTER of `peer_listen`, its monitor, and which links there are; all are polled by the
reactor. Must not know what brokers say (`broker.peers.gossip`), or which of them there should be.

What is dialled is only written to, what listens is only read, so no reply is ever sent.

Invariants:
    PS1 Nothing here waits: see DL1.
    PS2 A link stands for one connection at a time: see DL2.
    PS3 A broker that no longer answers is noticed within `MISSED_HEARTBEATS` + 1 heartbeats.
    PS4 The ROUTER's receive queue has no bound (ZMQ_RCVHWM 0): libzmq 4.3.5 aborts the process when
        a connection whose queue is full ends, and a ping is due on it or behind what it has read:
        a broker that was stopped for seconds would not survive its waking, and any stranger could
        kill one. So what waits unread is what brokers have under way to this one (Raft's windows),
        and what strangers send between two looks (PS5).
    PS5 A connection on which nothing sensible was said is ended once `UNPROVEN_BYTES` have come on
        it, looked for each `UNPROVEN_LOOK_MS`, and after `UNPROVEN_HANDSHAKES` handshake timeouts
        whatever came. So strangers do not keep brokers out, and hold no more than 4 MiB each and
        what the network brings in a tenth of a second.
    PS6 A frame has at most `MAX_FRAME_BYTES`, whatever `max_message_bytes` is here and now: a log
        holds what its leaders took at their time. A message with more than `MAX_FRAMES` frames or
        `LARGEST_MESSAGE_BYTES` is read without being kept, a bounded number of frames per turn.

Source: zmq_setsockopt(3), zmq_socket_monitor(3); libzmq issues 4364 and 4767 for PS4.
"""

from collections.abc import Sequence

import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint, listen_failed
from ringlog.broker.network.connections import Connections
from ringlog.broker.network.reactor import (
    ZERO_COPY_BYTES,
    Reactor,
    descriptor_of,
    monitor_events,
    open_monitor,
)
from ringlog.broker.peers.link import LINGER_MS, MISSED_HEARTBEATS, PeerLink, set_options
from ringlog.broker.runtime.links import PeerEvents
from ringlog.broker.runtime.timers import HeapTimer
from ringlog.client.network.zmq_transport import is_readable
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.storage.types import Buffer

MAX_PEER_CONNECTIONS = 128
SEND_QUEUE = 64
BULK_SEND_QUEUE = 4
"""Messages of about a megabyte, or of one larger batch."""

MAX_FRAMES = 1024
"""Frames of a message that are handed on; a broker sends fewer."""

LARGEST_MESSAGE_BYTES = MAX_FRAME_BYTES + (3 << 20)
"""Its frames together: the largest batch, small ones before it, and the words about them."""

MESSAGES_PER_TURN = 64
BYTES_PER_TURN = 8 << 20
SKIPPED_FRAMES_PER_TURN = 10_000

UNPROVEN_HANDSHAKES = 3
UNPROVEN_BYTES = 4 << 20
UNPROVEN_LOOK_MS = 100


class Peers:
    """All sockets to and from other brokers (`broker.runtime.links.Links`). Reactor thread."""

    def __init__(self, reactor: Reactor, config: BrokerConfig) -> None:
        self._reactor = reactor
        self._config = config
        self._router = reactor.make_socket(zmq.ROUTER)
        self._monitor = open_monitor(self._router, zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        self._events: PeerEvents | None = None
        self._links: dict[int, PeerLink] = {}
        self._bulk_links: dict[int, PeerLink] = {}
        self._skipping = False
        self._unproven: dict[int, int] = {}
        """Descriptors of incoming connections that have said nothing sensible: since when (ms)."""
        self._guard: HeapTimer | None = None
        self._size_guard: HeapTimer | None = None
        self.connections = Connections(
            most=MAX_PEER_CONNECTIONS,
            silent_ms=(MISSED_HEARTBEATS + 2) * config.peer_heartbeat_interval_ms,
            limited_by="brokers' connections",
        )
        """Incoming ones."""

    def bind(self, endpoint: Endpoint) -> Endpoint:
        """Listen; nothing is read before `attach`. Gives the address bound.

        Raises:
            ListenFailed: the port is taken, the address is not this machine's, no permission.
        """
        set_options(self._router, self._config)
        for option, value in (
            (zmq.RCVHWM, 0),  # PS4
            (zmq.HEARTBEAT_TIMEOUT, 0),  # none: `connections` ends silent ones (CN2)
            (zmq.MAXMSGSIZE, MAX_FRAME_BYTES),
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
        """Begin to read, and tell `events` from here on."""
        assert self._events is None
        self._events = events
        self._reactor.watch(self._router, self._receive_some)
        self._reactor.watch(self._monitor, self.count_connections)
        self._guard_connections()

    def close(self) -> None:
        """Close every socket; what was sent gets `LINGER_MS`. Before the reactor's. Idempotent."""
        if self._router.closed:
            return
        for timer in (self._guard, self._size_guard):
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
        self._router.close(linger=0)

    # -- links: the mesh's side --------------------------------------------------------------

    def dial(self, broker_id: int, endpoint: str) -> None:
        """Make both links to `host:port` and go on trying until `hang_up`."""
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
        )
        bulk = PeerLink(
            self._reactor,
            self._config,
            f"{broker_id}-bulk",
            send_queue=BULK_SEND_QUEUE,
            on_up=lambda: events.on_bulk_up(broker_id),
            on_down=lambda _: events.on_bulk_down(broker_id),
        )
        self._links[broker_id] = control
        self._bulk_links[broker_id] = bulk
        control.dial(endpoint)
        bulk.dial(endpoint)

    def hang_up(self, broker_id: int) -> None:
        """End both links and no longer try. Idempotent."""
        for links in (self._links, self._bulk_links):
            link = links.pop(broker_id, None)
            if link is not None:
                link.close()

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Send one message on the control link; False: it is down or takes no more now."""
        link = self._links.get(broker_id)
        return link is not None and link.send(frames)

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """As `send`, on the bulk link. The frames are not to change any more."""
        link = self._bulk_links.get(broker_id)
        return link is not None and link.send(frames)

    # -- listening ---------------------------------------------------------------------------

    def _receive_some(self) -> None:
        left_bytes = BYTES_PER_TURN
        for _ in range(MESSAGES_PER_TURN):
            if self._skipping and not self._skip():
                return
            size_bytes = self._receive()
            if size_bytes is None:
                return
            left_bytes -= size_bytes
            if left_bytes <= 0:
                return

    def _receive(self) -> int | None:
        """Read one message and hand it on; its size, or None: there is none."""
        if not is_readable(self._router):
            return None
        # Whoever speaks was accepted before, which may have been told since this turn began.
        if is_readable(self._monitor):
            self.count_connections()
        connection = self._router.recv(zmq.NOBLOCK)
        # All frames of a message arrive together, so none of these calls waits.
        frames: list[Buffer] = []
        size_bytes, descriptor = 0, -1
        more = True
        while more and len(frames) < MAX_FRAMES and size_bytes <= LARGEST_MESSAGE_BYTES:
            frame = self._router.recv(copy=False)
            more, descriptor = frame.more, descriptor_of(frame)
            size_bytes += len(frame.buffer)
            # A small one is copied, so that what ZeroMQ has received with it is not kept.
            is_large = len(frame.buffer) >= ZERO_COPY_BYTES
            frames.append(frame.buffer if is_large else bytes(frame.buffer))
        self._skipping = more
        if more or size_bytes > LARGEST_MESSAGE_BYTES:
            frames.clear()
        assert self._events is not None
        if self._events.on_message(connection, frames):
            self._unproven.pop(descriptor, None)
        return size_bytes

    def _skip(self) -> bool:
        """Read on without keeping. False: the message goes on in the next turn."""
        for _ in range(SKIPPED_FRAMES_PER_TURN):
            if not self._router.recv(copy=False).more:
                self._skipping = False
                return True
        return False

    def count_connections(self) -> None:
        """Take in which have begun and ended, and end those over the cap. Also before `attach`."""
        now_ms = self._reactor.monotonic_ms()
        for event, descriptor in monitor_events(self._monitor):
            if event == zmq.EVENT_ACCEPTED:
                self._unproven[descriptor] = now_ms
                self.connections.opened(descriptor, now_ms)
                if self._size_guard is None:
                    self._guard_size()
            else:
                self._unproven.pop(descriptor, None)
                self.connections.closed(descriptor)

    def _guard_connections(self) -> None:
        """End connections of strangers that had their time, and those that are silent."""
        now_ms = self._reactor.monotonic_ms()
        handshake_ms = self._config.handshake_timeout_ms
        for descriptor, since_ms in list(self._unproven.items()):
            if now_ms - since_ms >= UNPROVEN_HANDSHAKES * handshake_ms:
                self._end_stranger(descriptor)
        self.connections.end_silent(now_ms)
        self._guard = self._reactor.call_at(now_ms + handshake_ms, self._guard_connections)

    def _guard_size(self) -> None:
        """End connections of strangers that have sent much."""
        self._size_guard = None
        for descriptor in list(self._unproven):
            if self.connections.received_bytes(descriptor) > UNPROVEN_BYTES:
                self._end_stranger(descriptor)
        if self._unproven:
            due_ms = self._reactor.monotonic_ms() + UNPROVEN_LOOK_MS
            self._size_guard = self._reactor.call_at(due_ms, self._guard_size)

    def _end_stranger(self, descriptor: int) -> None:
        del self._unproven[descriptor]
        self.connections.end_stranger(descriptor, self._reactor.monotonic_ms())
