"""ZooKeeper connection settings, and a kazoo handler that controls its sockets and TLS.

The handler allocates all its file descriptors up front, except for the connection itself. A process
that runs out of descriptors therefore keeps its session, and a client that has been created can
always be started. The handlers in kazoo 2.11 instead open an epoll descriptor for each `select`
call.
"""

import contextlib
import logging
import selectors
import socket
import ssl
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec
from kazoo.handlers.threading import SequentialThreadingHandler

from ringlog.storage.portable import Wakeup

CONNECT_TIMEOUT_S: Final = 3.0
MIN_HANDSHAKE_TIMEOUT_MS: Final = 2000
_UNRESPONSIVE: Final = "accepts connections but does not respond"

_log = logging.getLogger(__name__)

Sockets = Sequence[socket.socket]


class ZooKeeperSettings(msgspec.Struct, frozen=True):
    """Settings for connecting to ZooKeeper."""

    hosts: str
    """Connection string in the form `HOST:PORT,HOST:PORT/CHROOT`."""
    session_timeout_ms: int = 6000
    start_timeout_ms: int = 30_000
    change_timeout_ms: int = 10_000
    """Maximum time to wait for the outcome of a change before raising ChangeUnknown."""
    credentials: tuple[str, str] | None = None
    """User and password for digest authentication. With None, znodes are world-writable."""
    tls_ca: str = ""
    """CA file for verifying ZooKeeper's certificate. An empty string disables TLS."""
    tls_certificate: str = ""
    tls_key: str = ""
    join_wait_ms: int = 0
    """Time for which a broker that is new to the cluster waits for objections to the registry."""


class Handler(SequentialThreadingHandler):
    """A kazoo threading handler whose network waits can be aborted."""

    def __init__(self, settings: ZooKeeperSettings) -> None:
        """Allocate the handler's file descriptors. Raise OSError if none are available."""
        super().__init__()
        self._settings = settings
        self.reasons: dict[str, str] = {}
        """The latest connection error for each server address."""
        self._current: tuple[socket.socket, tuple[str, int], str] | None = None
        """The latest connection, with its server's IP address and name."""
        self._avoided: tuple[str, int] | None = None
        """An address that the next connection attempt must skip."""
        self._longest_wait_s: float | None = None
        with contextlib.ExitStack() as stack:
            self._aborted = Wakeup()
            stack.callback(self._aborted.close)
            one, other = map(stack.enter_context, socket.socketpair())
            self._wakers = one, other
            # Close the descriptors only on garbage collection, when no kazoo thread can use them.
            weakref.finalize(self, stack.pop_all().close).atexit = False

    def abort(self) -> None:
        """Make all current and future network waits fail."""
        self._aborted.set()

    @contextlib.contextmanager
    def handshake(self) -> Iterator[None]:
        """Limit kazoo's wait for a session to a third of the session timeout, as for a request.

        A starting server can accept a connection, and then neither answer nor close it
        (ZOOKEEPER-5051). If that is the only server, kazoo would wait for a whole session timeout.
        """
        timeout_ms = max(MIN_HANDSHAKE_TIMEOUT_MS, self._settings.session_timeout_ms // 3)
        self._longest_wait_s = timeout_ms / 1000
        try:
            yield
        finally:
            self._longest_wait_s = None

    def leave_server(self) -> None:
        """Break the connection, so that kazoo resumes the session on another server.

        kazoo may pick the same server again, so that attempt fails at once, but only once.
        """
        if self._current is not None:
            connection, self._avoided, name = self._current
            self.reasons[name] = _UNRESPONSIVE
            with contextlib.suppress(OSError):  # kazoo has just closed it
                # Bypass `SSLSocket.shutdown`, which is unsafe while another thread reads.
                socket.socket.shutdown(connection, socket.SHUT_RDWR)

    def create_socket_pair(self) -> tuple[socket.socket, socket.socket]:
        """Return the preallocated sockets that wake kazoo's thread. Valid for one client start."""
        return self._wakers

    def spawn(
        self, func: Callable[..., object], *args: object, **kwargs: object
    ) -> threading.Thread:
        """Start a kazoo thread, and log any exception that ends it."""

        def run() -> None:
            try:
                func(*args, **kwargs)
            except Exception:  # noqa: BLE001  logged here; the client is replaced later
                _log.exception("a ZooKeeper client thread failed; the client will be replaced")

        return super().spawn(run)

    def select(
        self, rlist: Sockets, wlist: Sockets, _xlist: Sockets, timeout: float | None = None
    ) -> tuple[Sockets, Sockets, Sockets]:
        """Wait for sockets like `select.select`. Raise OSError after `abort`.

        A socket must not appear in more than one list.
        """
        if timeout is not None and self._longest_wait_s is not None:
            timeout = min(timeout, self._longest_wait_s)
        with selectors.PollSelector() as selector:  # unlike epoll, poll needs no descriptor
            selector.register(self._aborted, selectors.EVENT_READ)
            for sockets, event in ((rlist, selectors.EVENT_READ), (wlist, selectors.EVENT_WRITE)):
                for one in sockets:
                    selector.register(one, event)
            ready = {key.fileobj for key, _ in selector.select(timeout)}
        if self._aborted in ready:
            raise OSError("the connection is being closed")
        return [one for one in rlist if one in ready], [one for one in wlist if one in ready], []

    def create_connection(
        self,
        address: tuple[str, int],
        hostname: str | None = None,
        timeout: float | None = None,
        **_options: object,
    ) -> socket.socket:
        """Connect to a server, with TLS if configured, and record the reason for any failure."""
        avoided, self._avoided = self._avoided, None
        if address == avoided:
            raise OSError(_UNRESPONSIVE)
        host = hostname or address[0]
        name = f"{host}:{address[1]}"
        timeout_s = CONNECT_TIMEOUT_S if timeout is None else min(timeout, CONNECT_TIMEOUT_S)
        try:
            connection = socket.create_connection(address, timeout_s)
            try:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._settings.tls_ca:
                    context = _tls_context(self._settings)
                    # A busy or freshly started JVM is slow here, although its kernel has accepted.
                    handshake_s = self._settings.session_timeout_ms / 3000
                    connection.settimeout(max(timeout_s, handshake_s))
                    connection = context.wrap_socket(connection, server_hostname=host)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            self.reasons[name] = str(error)
            raise
        self.reasons[name] = _UNRESPONSIVE
        self._current = connection, address, name
        return connection


def _tls_context(settings: ZooKeeperSettings) -> ssl.SSLContext:
    """Build a TLS context that trusts only the configured CAs and checks the host name.

    kazoo's own TLS code also trusts the system CAs, and leaks the socket of each failed handshake.
    The files are reread for each connection, so renewed certificates need no restart.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_verify_locations(settings.tls_ca)
    if settings.tls_certificate:
        context.load_cert_chain(settings.tls_certificate, settings.tls_key or None)
    return context
