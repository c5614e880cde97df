"""One outgoing link to another broker, which reconnects automatically.

    resolving -> connecting -> up -> closed or timed out -> backoff -> resolving ...

No method blocks. Host names are resolved on a separate thread, and `send` returns False when the
link cannot accept a message.

Each connection attempt uses a new DEALER socket, so that messages queued for one connection are
never sent on the next. The link is up only after the ZeroMQ handshake, because the kernel completes
the TCP handshake even for a broker that has hung. After a failed attempt, the next one uses the
next of the trusted broker keys.
"""

import errno
import ipaddress
import socket
import threading
from collections.abc import Callable, Sequence

import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint, parse_endpoint
from ringlog.broker.network.reactor import ZERO_COPY_BYTES, Reactor, monitor_events, open_monitor
from ringlog.broker.peers.messages import MAX_MESSAGE_BYTES
from ringlog.broker.runtime.timers import HeapTimer
from ringlog.broker.security.keys import KeyRing
from ringlog.client.network.connections.probe import ip_of
from ringlog.client.network.connections.zmq_transport import NOBLOCK, NOBLOCK_SNDMORE, send_copy
from ringlog.storage.types import Buffer

MISSED_HEARTBEATS = 2

INITIAL_BACKOFF_MS = 100
MAX_BACKOFF_MS = 1000

LINGER_MS = 200

_OTHER_KEYS = "or its key settings differ from this broker's"
_CLOSE_REASONS: dict[int, str] = {
    zmq.EVENT_DISCONNECTED: "the connection was closed or timed out",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: (
        f"something listens there, but no ringlog broker answers, {_OTHER_KEYS}"
    ),
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: (
        f"the process listening there is not a ringlog broker, {_OTHER_KEYS}"
    ),
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "authentication failed: it does not trust this broker's key",
    zmq.EVENT_CLOSED: "the connection was refused or the host is unreachable",
}
_NO_DESCRIPTOR = "this broker has run out of file descriptors (ulimit -n)"


class PeerLink:
    """The control link or the bulk link to one broker. Reactor thread only."""

    __slots__ = (
        "_attempts",
        "_closed",
        "_config",
        "_dealer",
        "_endpoint",
        "_key_number",
        "_keys",
        "_monitor",
        "_name",
        "_on_down",
        "_on_up",
        "_reactor",
        "_send_queue",
        "_timer",
        "up",
    )  # fmt: skip

    def __init__(
        self,
        reactor: Reactor,
        config: BrokerConfig,
        name: str,
        *,
        send_queue: int,
        on_up: Callable[[], None],
        on_down: Callable[[str], None],
        keys: KeyRing | None = None,
    ) -> None:
        """Create the link without connecting it.

        Args:
            reactor: The event loop.
            config: The source of the handshake and heartbeat timeouts.
            name: The suffix for the name of the resolver thread.
            send_queue: The maximum number of messages that ZeroMQ queues for the link.
            on_up: Called when a new connection is ready for its first message.
            on_down: Called with the reason when a connection closes or an attempt fails.
            keys: This broker's keys, if it has any.
        """
        self._reactor = reactor
        self._config = config
        self._name = name
        self._keys = keys
        self._key_number = 0
        self._send_queue = send_queue
        self._on_up = on_up
        self._on_down = on_down
        self._endpoint = ""
        self._attempts = 0
        """The number of failures since the link was last up."""
        self._dealer: zmq.Socket[bytes] | None = None
        self._monitor: zmq.Socket[bytes] | None = None
        self._timer: HeapTimer | None = None
        self._closed = False
        self.up = False

    def connect(self, endpoint: str) -> None:
        """Connect to `host:port`, and keep reconnecting until `close`. Call this only once."""
        self._endpoint = endpoint
        self._resolve()

    def close(self, linger_ms: int = 0) -> None:
        """Close the link without calling `on_down`, allowing `linger_ms` for queued messages."""
        self._closed = True
        self._disconnect(linger_ms)

    def send(self, frames: Sequence[Buffer]) -> bool:
        """Send a message. Return False if the link is down or its queue is full.

        Large frames are not copied, so the caller must not modify them afterwards.
        """
        if self._dealer is None or not self.up:
            return False
        last = len(frames) - 1
        try:
            for place, frame in enumerate(frames):
                # Only the first frame can be refused, so a message is never partly sent.
                flags = NOBLOCK if place == last else NOBLOCK_SNDMORE
                if len(frame) < ZERO_COPY_BYTES:
                    send_copy(self._dealer, frame, flags)
                else:
                    self._dealer.send(frame, flags, copy=False)
        except zmq.Again:
            return False
        return True

    # -- connecting --------------------------------------------------------------------------

    def _resolve(self) -> None:
        """Resolve the endpoint and connect. DNS lookups can be slow, so they run on a thread."""
        self._timer = None
        try:
            endpoint = parse_endpoint(self._endpoint, listener=False)
        except ValueError as error:
            reason = str(error)
            self._timer = self._reactor.call_at(
                self._reactor.monotonic_ms(), lambda: self._fail(reason)
            )
            return
        if _is_address(endpoint.address):
            self._connect_to(Endpoint(endpoint.address, endpoint.port))
            return

        def look_up() -> None:
            found, reason = _addresses(endpoint)
            self._reactor.post(lambda: self._resolved(found, reason))

        threading.Thread(target=look_up, name=f"ringlog-resolve-{self._name}", daemon=True).start()

    def _resolved(self, found: Sequence[Endpoint], reason: str) -> None:
        if self._closed:
            return
        if found:
            self._connect_to(found[self._attempts % len(found)])
        else:
            self._fail(reason)

    def _connect_to(self, address: Endpoint) -> None:
        # ZeroMQ reports the result of an attempt within two handshake timeouts, unless it could not
        # create the TCP socket. No result after three therefore means that we are out of file
        # descriptors.
        wait_ms = 3 * self._config.handshake_timeout_ms
        try:
            self._make_dealer(address)
        except zmq.ZMQError as error:
            if error.errno not in {errno.EMFILE, errno.ENFILE}:
                raise
            wait_ms = 0
        due_ms = self._reactor.monotonic_ms() + wait_ms
        self._timer = self._reactor.call_at(due_ms, lambda: self._fail(_NO_DESCRIPTOR))

    def _make_dealer(self, address: Endpoint) -> None:
        dealer = self._dealer = self._reactor.make_socket(zmq.DEALER)
        set_options(dealer, self._config)
        for option, value in (
            (zmq.IMMEDIATE, 1),
            (zmq.SNDHWM, self._send_queue),
            (zmq.RCVHWM, 1),  # nothing is received on this socket
            (zmq.MAXMSGSIZE, MAX_MESSAGE_BYTES),
            (zmq.RECONNECT_IVL, -1),
            (zmq.CONNECT_TIMEOUT, self._config.handshake_timeout_ms),
            (zmq.IPV6, int(":" in address.host)),
        ):
            dealer.setsockopt(option, value)
        if self._keys is not None:
            credentials = self._keys.credentials
            trusted = credentials.broker_keys
            for name, key in credentials.client_options(trusted[self._key_number % len(trusted)]):
                dealer.setsockopt(name, key)
        mask = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        for event in _CLOSE_REASONS:
            mask |= event
        self._monitor = open_monitor(dealer, mask)
        self._reactor.watch(self._monitor, self._on_monitor_events)
        dealer.connect(f"tcp://{address}")

    def _on_monitor_events(self) -> None:
        """Handle the socket monitor's pending events."""
        assert self._monitor is not None
        for event, _ in monitor_events(self._monitor):
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._cancel_timer()
                self.up = True
                self._attempts = 0
                self._on_up()
            elif event in _CLOSE_REASONS:
                self._fail(_CLOSE_REASONS[event])

    def _fail(self, reason: str) -> None:
        """Close the socket, schedule a retry with exponential backoff and call `on_down`."""
        if self.up:
            reason = _CLOSE_REASONS[zmq.EVENT_DISCONNECTED]
        else:
            self._key_number += 1
        self._disconnect(0)
        pause_ms = min(MAX_BACKOFF_MS, INITIAL_BACKOFF_MS << min(self._attempts, 8))
        self._attempts += 1
        due_ms = self._reactor.monotonic_ms() + pause_ms
        self._timer = self._reactor.call_at(due_ms, self._resolve)
        self._on_down(reason)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _disconnect(self, linger_ms: int) -> None:
        self.up = False
        self._cancel_timer()
        if self._dealer is not None and self._monitor is not None:
            self._reactor.unwatch(self._monitor)
            self._dealer.disable_monitor()
            self._monitor.close(linger=0)
        if self._dealer is not None:
            self._dealer.close(linger=linger_ms)
        self._dealer = self._monitor = None


def set_options(sock: zmq.Socket[bytes], config: BrokerConfig) -> None:
    """Set the socket options that all broker-to-broker sockets share."""
    heartbeat_ms = config.peer_heartbeat_interval_ms
    for option, value in (
        (zmq.HANDSHAKE_IVL, config.handshake_timeout_ms),
        (zmq.HEARTBEAT_IVL, heartbeat_ms),
        (zmq.HEARTBEAT_TIMEOUT, MISSED_HEARTBEATS * heartbeat_ms),
        (zmq.LINGER, LINGER_MS),
    ):
        sock.setsockopt(option, value)


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _addresses(endpoint: Endpoint) -> tuple[list[Endpoint], str]:
    """Resolve a host name. Return its addresses, and the reason to report if there are none."""
    try:
        found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return [], f"the name {endpoint.host!r} does not resolve ({error})"
    return [Endpoint(ip_of(place), endpoint.port) for *_, place in found], "the name has no address"
