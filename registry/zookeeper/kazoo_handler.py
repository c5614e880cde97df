"""How ZooKeeper is reached: the settings, and the threads and sockets that kazoo is given.

Owns dialling, TLS and every wait of kazoo for the network. Must not know what is asked there.

Invariants:
    ZH1 A handler has all its descriptors once it is made, but for the connection itself. So a
        process that has none left keeps its session, and a client that was made can be started.

Source: kazoo 2.11 (`select` of its handlers opens an epoll for each call).
"""

import logging
import os
import selectors
import socket
import ssl
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Final

import msgspec
from kazoo.handlers.threading import SequentialThreadingHandler

CONNECT_TIMEOUT_S: Final = 3.0

_log = logging.getLogger(__name__)

Sockets = Sequence[socket.socket]


class ZooKeeperSettings(msgspec.Struct, frozen=True):
    """How to reach ZooKeeper."""

    hosts: str
    """`HOST:PORT,HOST:PORT/CHROOT`."""
    session_timeout_ms: int = 6000
    start_timeout_ms: int = 30_000
    change_timeout_ms: int = 10_000
    """Longest a change waits to learn whether it was made; then ChangeUnknown."""
    credentials: tuple[str, str] | None = None
    """User and password (digest); None: nodes are open to everybody who reaches ZooKeeper."""
    tls_ca: str = ""
    """File with the authorities that sign ZooKeeper's certificate; empty: no TLS."""
    tls_certificate: str = ""
    tls_key: str = ""


class Handler(SequentialThreadingHandler):
    """kazoo's threads and sockets, told to give up where kazoo would wait on."""

    def __init__(self, settings: ZooKeeperSettings) -> None:
        """Raises OSError: there are no descriptors for it (ZH1)."""
        super().__init__()
        self._settings = settings
        self.reasons: dict[str, str] = {}
        """Address to why it was of no use."""
        with ExitStack() as stack:
            self._gave_up = os.eventfd(0)
            stack.callback(os.close, self._gave_up)
            one, other = map(stack.enter_context, socket.socketpair())
            self._wakers = one, other
            # Only then can no thread of kazoo look at them.
            weakref.finalize(self, stack.pop_all().close).atexit = False

    def give_up(self) -> None:
        """Let every wait for the network fail, now and later."""
        os.eventfd_write(self._gave_up, 1)

    def create_socket_pair(self) -> tuple[socket.socket, socket.socket]:
        """By which calls wake kazoo's thread. For one start of one client."""
        return self._wakers

    def spawn(
        self, func: Callable[..., object], *args: object, **kwargs: object
    ) -> threading.Thread:
        """Run a thread of kazoo's; what it fails with is logged, and its end told."""

        def run() -> None:
            try:
                func(*args, **kwargs)
            except Exception:  # noqa: BLE001  whatever it is, it is logged and the client renewed
                _log.exception("a thread of the ZooKeeper client failed; it is made anew")

        return super().spawn(run)

    def select(
        self, rlist: Sockets, wlist: Sockets, _xlist: Sockets, timeout: float | None = None
    ) -> tuple[Sockets, Sockets, Sockets]:
        """As select.select; no socket is in two lists. Raises OSError after `give_up`."""
        with selectors.PollSelector() as selector:  # ZH1
            selector.register(self._gave_up, selectors.EVENT_READ)
            for sockets, event in ((rlist, selectors.EVENT_READ), (wlist, selectors.EVENT_WRITE)):
                for one in sockets:
                    selector.register(one, event)
            ready = {key.fileobj for key, _ in selector.select(timeout)}
        if self._gave_up in ready:
            raise OSError("the connection is being closed")
        return [one for one in rlist if one in ready], [one for one in wlist if one in ready], []

    def create_connection(
        self,
        address: tuple[str, int],
        hostname: str | None = None,
        timeout: float | None = None,
        **_options: object,
    ) -> socket.socket:
        """Dial, with TLS if it is asked for; remember why it failed."""
        host = hostname or address[0]
        name = f"{host}:{address[1]}"
        patience_s = CONNECT_TIMEOUT_S if timeout is None else min(timeout, CONNECT_TIMEOUT_S)
        try:
            connection = socket.create_connection(address, patience_s)
            try:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._settings.tls_ca:
                    context = _tls_context(self._settings)
                    connection = context.wrap_socket(connection, server_hostname=host)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            self.reasons[name] = str(error)
            raise
        self.reasons[name] = "it accepts connections and does not answer"
        return connection


def _tls_context(settings: ZooKeeperSettings) -> ssl.SSLContext:
    """Trusts the authorities in the file and nobody else; checks the host's name.

    kazoo's own trusts the system's authorities too, and leaks the socket of each handshake that
    fails. Read anew for each connection, so that renewed certificates need no restart.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_verify_locations(settings.tls_ca)
    if settings.tls_certificate:
        context.load_cert_chain(settings.tls_certificate, settings.tls_key or None)
    return context
