"""Encrypts the listeners with CURVE, and decides whose handshake succeeds (ZAP, RFC 27).

ZeroMQ accepts any key if no ZAP handler is bound, unless ZAP_ENFORCE_DOMAIN is set. With that
option, nobody can connect without this handler. It runs on the reactor thread, so it cannot stop
while the broker keeps serving.

The client listener accepts the keys of users and of the built-in users. The peer listener accepts
only broker keys. ZeroMQ attaches the accepted key to each frame, and only that identifies a sender,
because a client can choose any routing ID.
"""

from collections.abc import Callable, Iterable, Iterator

import zmq
from zmq.utils import z85

from ringlog.broker.config.broker import ConfigError
from ringlog.broker.security.authorizer import Authorizer
from ringlog.broker.security.keys import KeyRing
from ringlog.client.network.connections.zmq_transport import is_readable
from ringlog.client.runtime.credentials import BROKER

CLIENT, PEER = "client", "peer"
"""The names of the listeners, which are also their ZAP domains."""

REQUESTS_PER_ITERATION = 64
MIN_ZMQ_VERSION = (4, 3, 3)
"""Older versions of libzmq have known holes in their handshake."""

_ACCEPTED, _UNKNOWN_KEY, _UNAVAILABLE = b"200", b"400", b"500"

LISTENER_EVENTS = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
"""Failed accepts are not monitored, because ZeroMQ retries them 100,000 times a second."""

UNKNOWN_ADDRESS = "unknown"

_REASONS: dict[int, str] = {
    zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH: "the client did not use a key",
    zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC: "the client expected a different broker key",
}

OnFailure = Callable[[str, str], None]
"""Takes an IP address and a reason."""


class Authenticator:
    """The ZAP handler of both listeners. Reactor thread only."""

    def __init__(self, handler: zmq.Socket[bytes], keys: KeyRing) -> None:
        """Bind `handler`, a REP socket in the listeners' context."""
        self.socket = handler
        self._keys = keys
        self.authorizer: Authorizer | None = None
        """Set once the users are known. Until then, clients are told to try again."""
        self._secret_key = z85.encode(bytes.fromhex(keys.credentials.secret_key))
        handler.bind("inproc://zeromq.zap.01")

    def protect(self, listener: zmq.Socket[bytes], name: str) -> None:
        """Make a listener require an accepted key. Call this before binding it.

        Raises:
            ConfigError: The installed libzmq cannot do that safely.
        """
        try:
            if zmq.zmq_version_info() < MIN_ZMQ_VERSION:
                raise zmq.ZMQError(zmq.ENOTSUP)
            listener.setsockopt(zmq.CURVE_SERVER, 1)
            listener.setsockopt(zmq.CURVE_SECRETKEY, self._secret_key)
            listener.setsockopt(zmq.ZAP_DOMAIN, name.encode())
            listener.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        except zmq.ZMQError as error:
            raise ConfigError(
                f"broker_key: libzmq {zmq.zmq_version()} cannot enforce keys: {error}",
                hint="install pyzmq from its wheel, which includes a suitable libzmq",
            ) from error

    def is_broker(self, key: str) -> bool:
        """Return True if the key file trusts this public key as a broker's."""
        return self._keys.superuser(key) == BROKER

    def serve(self) -> None:
        """Answer the handshakes that are waiting."""
        for _ in range(REQUESTS_PER_ITERATION):
            if not is_readable(self.socket):
                return
            version, number, domain, address, _, mechanism, *rest = self.socket.recv_multipart()
            key = rest[0].hex() if mechanism == b"CURVE" else ""
            status = self._verdict(domain.decode(), address.decode(), key)
            self.socket.send_multipart([version, number, status, b"", key.encode(), b""])

    def login_failed(self, listener: str, address: str, reason: str) -> None:
        """Write a failed handshake to the audit log, which exists once the users are known."""
        if self.authorizer is not None:
            self.authorizer.audit.login_failed(listener, address.removeprefix("::ffff:"), reason)

    def _verdict(self, listener: str, address: str, key: str) -> bytes:
        if self.is_broker(key):
            return _ACCEPTED
        if self.authorizer is None:
            return _UNAVAILABLE
        if listener == PEER:
            return self._refuse(listener, address, f"key {key} is not a broker's key")
        if self.authorizer.name_of(key) is not None:
            return _ACCEPTED
        if self.authorizer.state().access.error:
            self._refuse(listener, address, "the users cannot be read")
            return _UNAVAILABLE
        return self._refuse(listener, address, f"key {key} belongs to no user")

    def _refuse(self, listener: str, address: str, reason: str) -> bytes:
        self.login_failed(listener, address, reason)
        return _UNKNOWN_KEY


class FailedHandshakes:
    """Reports the handshakes that fail before ZeroMQ asks about a key. Reactor thread only.

    ZeroMQ's event does not name the connection, but the next one is that connection's disconnect.
    By then its descriptor is closed, so the address is read when it is accepted. A connection that
    only closes, such as a port check, is not a failed login.
    """

    def __init__(self, address_of: Callable[[int], str]) -> None:
        self.on_failure: OnFailure | None = None
        """Set if the listener requires keys."""
        self._address_of = address_of
        self._addresses: dict[int, str] = {}
        self._reason = ""

    def filter(self, events: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """Report the failures among all unread events, and yield the accepts and disconnects."""
        # If a connection has closed already, its descriptor may be another client's by now. So an
        # address counts only if no disconnect for it is among these events.
        unconfirmed: dict[int, str] = {}
        for event, value in events:
            if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                self._reason = _REASONS.get(value, "the handshake was malformed")
                continue
            if self.on_failure is not None:
                if event == zmq.EVENT_ACCEPTED:
                    unconfirmed[value] = self._address_of(value)
                else:
                    unconfirmed.pop(value, None)
                    address = self._addresses.pop(value, UNKNOWN_ADDRESS)
                    if self._reason:
                        self.on_failure(address, self._reason)
                        self._reason = ""
            yield event, value
        self._addresses.update(unconfirmed)


def key_of(frame: zmq.Frame) -> str:
    """Return the public key that a frame's connection was accepted with, or "" if it has none."""
    try:
        return str(frame.get("User-Id"))
    except zmq.ZMQError:
        return ""
