"""A second connection to a broker, on which a thread or task waits for its own request.

Only one may use it at a time. After any failure or interruption it is never used again, so a
half-written message or a late response does no harm. Connecting never blocks.

ZeroMQ passes each message through its own thread in each direction. So it is used only for
encryption, and `PlainConnection` writes the few bytes of a DEALER itself (ZMTP 3.1, RFC 37).
"""

import contextlib
import errno
import socket
import struct
from collections.abc import Awaitable, Mapping

import zmq

from ringlog import __version__
from ringlog.client.network.connections.zmq_transport import (
    NOBLOCK,
    NOBLOCK_SNDMORE,
    READABLE,
    Transport,
    TransportFactory,
    is_readable,
    send_copy,
)
from ringlog.client.network.cross_platform import HAS_DIRECT_CONNECTIONS, poll_function
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.network_client import NetworkClient
from ringlog.client.network.poller import new_poller
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.runtime.steps import SocketSteps, Wait

CHECK_MS = 1_000
IDLE_MS = 60_000
"""How long an unused connection is kept."""
PAUSE_MS = 10_000
"""How long a connection that was refused or too slow is kept, which delays the next attempt."""

_READ_BYTES = 4096
_MORE, _LONG, _COMMAND = 1, 2, 4
_LONG_PREFIX = struct.Struct(">BQ")
_GREETING = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(64, b"\0")
_READY = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER"
_PING = b"\x04PING"
_PONG = b"\x04PONG"


class DirectConnection:
    """Carries one request at a time. Subclasses move the bytes, and raise when they cannot."""

    def __init__(self, version: int) -> None:
        self.version = version
        """The version of the Produce API."""
        self.expires_ms = monotonic_ms() + IDLE_MS
        """When the owner should close it."""
        self.check_ms = 0
        """From when the owner should `check` it, which answers the broker's pings."""
        self._is_intact = True
        self._has_worked = False

    def check(self, now_ms: int) -> bool:
        """Handle what has arrived, without waiting. Return True if a request can be sent."""
        if not self._is_intact:
            return False
        if now_ms < self.check_ms:
            return True  # a system call would let another thread take the GIL before the request
        # In case of an interruption, after which it is replaced at once.
        expires_ms = self.expires_ms
        self.expires_ms = 0
        self._is_intact = False
        try:
            is_ready = self._check()
        except (OSError, zmq.ZMQError) as error:
            self._on_error(error)
            return False
        self._is_intact = True
        self.expires_ms = expires_ms
        self.check_ms = now_ms + CHECK_MS if is_ready else 0
        return is_ready

    def request(
        self, header: bytes, payload: bytes, until_ms: int, wait: Wait | None
    ) -> SocketSteps[bytes | None]:
        """Return the response's header, or None if it does not arrive by `until_ms`.

        Without `wait`, this blocks and never yields. With it, it always yields, so that a task that
        sends in a loop lets the other tasks run.
        """
        self._is_intact = False
        self.expires_ms = 0  # as in `check`
        try:
            self._send(header, payload)
            while (left_ms := until_ms - monotonic_ms()) > 0:
                if wait is not None:
                    yield from self._readable(wait, left_ms).__await__()
                if (response := self._receive(left_ms if wait is None else 0)) is not None:
                    self.expires_ms = until_ms + IDLE_MS
                    self._has_worked = True
                    self._is_intact = True
                    return response
            self.give_up()
        except (OSError, zmq.ZMQError) as error:
            self._on_error(error)
        return None

    def give_up(self) -> None:
        """Stop using this connection, and delay the next one."""
        self._is_intact = False
        self.expires_ms = monotonic_ms() + PAUSE_MS

    def close(self) -> None:
        """Close the sockets."""
        raise NotImplementedError

    def _on_error(self, error: OSError | zmq.ZMQError) -> None:
        if error.errno is None:
            raise error  # from a signal handler, such as the TimeoutError of an alarm
        # A broker at `max_connections` closes each new connection, so do not open one per record.
        self.expires_ms = 0 if self._has_worked else monotonic_ms() + PAUSE_MS

    def _check(self) -> bool:
        raise NotImplementedError

    def _send(self, header: bytes, payload: bytes) -> None:
        raise NotImplementedError

    def _readable(self, wait: Wait, timeout_ms: int) -> Awaitable[None]:
        """Wait until `_receive` may find something."""
        raise NotImplementedError

    def _receive(self, timeout_ms: int) -> bytes | None:
        """Return the response, or None, which may happen before the timeout."""
        raise NotImplementedError


class EncryptedConnection(DirectConnection):
    """A ZeroMQ socket with keys. It is ready once the broker has answered `handshake`."""

    def __init__(self, version: int, transport: Transport, handshake: bytes) -> None:
        super().__init__(version)
        self._transport = transport
        self._is_accepted = False
        self._poller = new_poller()
        self._poller.register(transport.dealer, READABLE)
        self._poller.register(transport.monitor, READABLE)
        transport.send([handshake])

    def close(self) -> None:
        """Close the sockets."""
        try:
            self._transport.close(0)
        except zmq.ContextTerminated:  # the client has stopped, and waits for these sockets
            self._transport.monitor.close(0)
            self._transport.dealer.close(0)

    def _check(self) -> bool:
        transport = self._transport
        if is_readable(transport.monitor) and any(transport.disconnect_reasons()):
            raise _closed()
        if not self._is_accepted and transport.has_message():
            transport.dealer.recv(NOBLOCK)  # the usual connection has checked the same response
            self._is_accepted = True
        return self._is_accepted

    def _send(self, header: bytes, payload: bytes) -> None:
        send_copy(self._transport.dealer, header, NOBLOCK_SNDMORE)
        send_copy(self._transport.dealer, payload, NOBLOCK)

    def _readable(self, wait: Wait, timeout_ms: int) -> Awaitable[None]:
        transport = self._transport
        # The descriptors are edge-triggered, and report only what arrives after this look.
        has_input = transport.has_message() or is_readable(transport.monitor)
        return wait(transport.descriptors(), 0 if has_input else timeout_ms)

    def _receive(self, timeout_ms: int) -> bytes | None:
        if self._transport.dealer in dict(self._poller.poll(timeout_ms)):
            return self._transport.dealer.recv(NOBLOCK)
        self._check()
        return None


class PlainConnection(DirectConnection):
    """A non-blocking TCP socket. It is ready once the broker has answered `handshake`."""

    def __init__(self, version: int, endpoint: str, handshake: bytes) -> None:
        """Start connecting to `tcp://IP:PORT`. Raises OSError."""
        super().__init__(version)
        host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
        self._received = b""
        self._handshake = handshake
        self._has_greeted = False
        self._is_ready = False
        self._is_accepted = False
        self._socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._socket.settimeout(0)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect_ex((host.strip("[]"), int(port)))  # the first read reports a failure
        self._poll = poll_function(self._socket.fileno())

    def close(self) -> None:
        """Close the connection, even if a forked child has a copy of its descriptor."""
        with self._socket, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _check(self) -> bool:
        if not self._has_greeted:
            with contextlib.suppress(BlockingIOError):  # it is still connecting
                self._socket.send(_GREETING + _command(_READY))
                self._has_greeted = True
        if self._receive(0) is not None:
            if self._is_ready:
                raise OSError(errno.EPROTO, "a response has no request")
            self._is_ready = True  # the usual connection has checked the same response
        return self._is_ready

    def _send(self, header: bytes, payload: bytes) -> None:
        first = _LONG_PREFIX.pack(_LONG | _MORE, len(header))
        last = _LONG_PREFIX.pack(_LONG, len(payload))
        self._socket.sendall(b"".join((first, header, last, payload)))  # it fits the empty buffer

    def _readable(self, wait: Wait, timeout_ms: int) -> Awaitable[None]:
        return wait([self._socket.fileno()], timeout_ms)

    def _receive(self, timeout_ms: int) -> bytes | None:
        if not self._poll(timeout_ms):
            return None
        if not (data := self._socket.recv(_READ_BYTES)):
            raise _closed()
        self._received += data
        response = None
        while self._received and (frame := self._take_frame()) is not None:
            flags, body = frame
            if not self._is_accepted:
                if not body.startswith(b"\x05READY"):
                    raise _closed()
                self._is_accepted = True
                self._socket.sendall(
                    _LONG_PREFIX.pack(_LONG, len(self._handshake)) + self._handshake
                )
            elif not flags & _COMMAND:
                response = body
            elif body.startswith(_PING):
                self._socket.sendall(_command(_PONG))
        return response

    def _take_frame(self) -> tuple[int, bytes] | None:
        """Remove the next frame's flags and body, if it is complete."""
        data = self._received if self._is_accepted else self._received[len(_GREETING) :]
        start = _LONG_PREFIX.size if data and data[0] & _LONG else 2
        end = start + int.from_bytes(data[1:start])
        if len(data) < end:
            return None
        self._received = data[end:]
        return data[0], data[start:end]


def connect_directly(
    broker_id: int,
    network: NetworkClient,
    transports: Mapping[str, Transport],
    factory: TransportFactory,
    client_id: str,
) -> DirectConnection | None:
    """Open a second connection to a connected broker, if possible. The caller must close it."""
    if not HAS_DIRECT_CONNECTIONS:
        return None
    usual = network.ready_broker(broker_id)
    if usual is None or (transport := transports.get(usual.address)) is None:
        return None
    if transport.keys and usual.may_limit_connections:
        return None  # it could lock out another client of the same user
    version = usual.version_of(ApiKey.PRODUCE, __version__)
    handshake = usual.handshake_request(client_id, __version__, is_optional=True)
    try:
        if not transport.keys:
            return PlainConnection(version, transport.endpoint, handshake)
        second = factory.connect(transport.endpoint, transport.keys)
    except OSError:
        return None
    return EncryptedConnection(version, second, handshake)


def _command(body: bytes) -> bytes:
    return bytes((_COMMAND, len(body))) + body


def _closed() -> OSError:
    return OSError(errno.ECONNRESET, "the broker has closed the connection")
