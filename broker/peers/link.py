"""One link that is dialled to another broker, through all its connections.

Owns a DEALER, its monitor and the pause between two attempts. Must not know what is sent, which
links there should be, or what listens (`broker.peers.transport`).

    dial -> resolving -> connecting -> up -> (closed, or silent) -> a pause -> resolving ...

Invariants:
    DL1 Nothing here waits: names are resolved on threads of their own, and `send` says False.
    DL2 A DEALER stands for one connection. It is `up` from the end of ZeroMQ's handshake, not from
        TCP's, which the kernel of a hanging broker goes through too; when the connection ends it is
        closed, so that nothing sent before is ever taken for a part of the next one.

Source: zmq_setsockopt(3), zmq_socket_monitor(3).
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
from ringlog.client.network.dial import ip_of
from ringlog.client.network.zmq_transport import AT_ONCE, AT_ONCE_AND_MORE
from ringlog.storage.types import Buffer

MISSED_HEARTBEATS = 2

FIRST_PAUSE_MS = 100
LONGEST_PAUSE_MS = 1000

LINGER_MS = 200

_ENDED: dict[int, str] = {
    zmq.EVENT_DISCONNECTED: "the connection was closed, or nothing came on it for too long",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "something listens there, but no ringlog broker answers",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "what listens there is no ringlog broker",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "this broker is refused there (authentication)",
    zmq.EVENT_CLOSED: "nothing listens there, or it cannot be reached",
}
_NO_DESCRIPTOR = "this broker has no descriptor left for a connection (ulimit -n)"


class PeerLink:
    """One of the two links to a broker. Reactor thread."""

    __slots__ = (
        "_attempts", "_closed", "_config", "_dealer", "_endpoint", "_monitor", "_name", "_on_down",
        "_on_up", "_pause", "_reactor", "_send_queue", "up",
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
    ) -> None:
        """Dial nothing yet.

        Args:
            reactor: watches the monitor and calls back.
            config: times of handshake and heartbeats.
            name: of the thread that resolves.
            send_queue: messages that ZeroMQ holds for the peer.
            on_up: the link can be written to, and nothing was sent on it yet.
            on_down: the link has ended, or could not be made; it is dialled again.
        """
        self._reactor = reactor
        self._config = config
        self._name = name
        self._send_queue = send_queue
        self._on_up = on_up
        self._on_down = on_down
        self._endpoint = ""
        self._attempts = 0
        """Since it was last up."""
        self._dealer: zmq.Socket[bytes] | None = None
        self._monitor: zmq.Socket[bytes] | None = None
        self._pause: HeapTimer | None = None
        self._closed = False
        self.up = False

    def dial(self, endpoint: str) -> None:
        """Connect to `host:port` and go on trying until `close`. Once."""
        self._endpoint = endpoint
        self._resolve()

    def close(self, linger_ms: int = 0) -> None:
        """End the link and no longer try; what was sent gets `linger_ms`. No event follows."""
        self._closed = True
        self._disconnect(linger_ms)

    def send(self, frames: Sequence[Buffer]) -> bool:
        """Send one message; False: the link is down or takes no more now.

        Large frames are not copied: they are not to change any more.
        """
        if self._dealer is None or not self.up:
            return False
        last = len(frames) - 1
        try:
            for place, frame in enumerate(frames):
                # The first frame is taken or refused with the whole message.
                flags = AT_ONCE if place == last else AT_ONCE_AND_MORE
                self._dealer.send(frame, flags, copy=len(frame) < ZERO_COPY_BYTES)
        except zmq.Again:
            return False
        return True

    # -- dialling ----------------------------------------------------------------------------

    def _resolve(self) -> None:
        """Find the address to dial. A name may take long, so that is done on a thread."""
        self._pause = None
        try:
            endpoint = parse_endpoint(self._endpoint, listener=False)
        except ValueError as error:
            reason = str(error)
            self._pause = self._reactor.call_at(
                self._reactor.monotonic_ms(), lambda: self._fail(reason)
            )
            return
        if _is_address(endpoint.address):
            self._connect(Endpoint(endpoint.address, endpoint.port))
            return

        def look_up() -> None:
            found, reason = _addresses(endpoint)
            self._reactor.post(lambda: self._resolved(found, reason))

        threading.Thread(target=look_up, name=f"ringlog-resolve-{self._name}", daemon=True).start()

    def _resolved(self, found: Sequence[Endpoint], reason: str) -> None:
        if self._closed:
            return
        if found:
            self._connect(found[self._attempts % len(found)])
        else:
            self._fail(reason)

    def _connect(self, address: Endpoint) -> None:
        # ZeroMQ ends an attempt within two of these times, and says so, unless it could not even
        # make its TCP socket.
        wait_ms = 3 * self._config.handshake_timeout_ms
        try:
            self._make_dealer(address)
        except zmq.ZMQError as error:
            if error.errno not in {errno.EMFILE, errno.ENFILE}:
                raise
            wait_ms = 0
        due_ms = self._reactor.monotonic_ms() + wait_ms
        self._pause = self._reactor.call_at(due_ms, lambda: self._fail(_NO_DESCRIPTOR))

    def _make_dealer(self, address: Endpoint) -> None:
        dealer = self._dealer = self._reactor.make_socket(zmq.DEALER)
        set_options(dealer, self._config)
        for option, value in (
            (zmq.IMMEDIATE, 1),
            (zmq.SNDHWM, self._send_queue),
            (zmq.RCVHWM, 1),  # nothing comes that way
            (zmq.MAXMSGSIZE, MAX_MESSAGE_BYTES),
            (zmq.RECONNECT_IVL, -1),
            (zmq.CONNECT_TIMEOUT, self._config.handshake_timeout_ms),
            (zmq.IPV6, int(":" in address.host)),
        ):
            dealer.setsockopt(option, value)
        mask = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        for event in _ENDED:
            mask |= event
        self._monitor = open_monitor(dealer, mask)
        self._reactor.watch(self._monitor, self._look)
        dealer.connect(f"tcp://{address}")

    def _look(self) -> None:
        """Read what the monitor has to say."""
        assert self._monitor is not None
        for event, _ in monitor_events(self._monitor):
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._end_pause()
                self.up = True
                self._attempts = 0
                self._on_up()
            elif event in _ENDED:
                self._fail(_ENDED[event])

    def _fail(self, reason: str) -> None:
        """The connection has ended or was never made: say so, and try again after a pause."""
        if self.up:
            reason = _ENDED[zmq.EVENT_DISCONNECTED]
        self._disconnect(0)
        pause_ms = min(LONGEST_PAUSE_MS, FIRST_PAUSE_MS << min(self._attempts, 8))
        self._attempts += 1
        due_ms = self._reactor.monotonic_ms() + pause_ms
        self._pause = self._reactor.call_at(due_ms, self._resolve)
        self._on_down(reason)

    def _end_pause(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None

    def _disconnect(self, linger_ms: int) -> None:
        self.up = False
        self._end_pause()
        if self._dealer is not None and self._monitor is not None:
            self._reactor.unwatch(self._monitor)
            self._dealer.disable_monitor()
            self._monitor.close(linger=0)
        if self._dealer is not None:
            self._dealer.close(linger=linger_ms)
        self._dealer = self._monitor = None


def set_options(made: "zmq.Socket[bytes]", config: BrokerConfig) -> None:
    """What every socket between brokers has in common."""
    heartbeat_ms = config.peer_heartbeat_interval_ms
    for option, value in (
        (zmq.HANDSHAKE_IVL, config.handshake_timeout_ms),
        (zmq.HEARTBEAT_IVL, heartbeat_ms),
        (zmq.HEARTBEAT_TIMEOUT, MISSED_HEARTBEATS * heartbeat_ms),
        (zmq.LINGER, LINGER_MS),
    ):
        made.setsockopt(option, value)


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _addresses(endpoint: Endpoint) -> tuple[list[Endpoint], str]:
    """Addresses of a name, or none and the reason."""
    try:
        found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return [], f"the name {endpoint.host!r} does not resolve ({error})"
    return [Endpoint(ip_of(place), endpoint.port) for *_, place in found], "it has no address"
