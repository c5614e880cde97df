"""The TCP listener for Kafka clients, which runs on the reactor thread.

Its sockets are in one selector, whose descriptor the reactor watches. Connections that have work
take turns, for at most `CLIENTS_MS_PER_ITERATION` in each iteration of the reactor. An exception
closes the connection that caused it and never reaches the reactor.

Kafka connections count against `max_connections` together with native ones. Kafka clients send no
pings, so a connection is closed only if it is idle for `IDLE_MS`, takes `RECEIVE_MS` to send one
request, or reads nothing for two heartbeat intervals while outbound memory is short.

A new connection has twice `handshake_timeout_ms` for TLS and the login. If too many are at that
stage, the oldest is closed, so that they cannot keep out a client that has a password.
"""

import itertools
import logging
import selectors
import socket
import ssl
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint, ListenFailed, listen_failed
from ringlog.broker.core import BrokerCore
from ringlog.broker.kafka.apis import Apis
from ringlog.broker.kafka.calls import Disconnect, Gateway
from ringlog.broker.kafka.codec import Malformed
from ringlog.broker.kafka.connection import Budget, Connection
from ringlog.broker.kafka.security.login import is_revoked
from ringlog.broker.kafka.security.mechanisms import LoginFailed
from ringlog.broker.kafka.security.tls import load_context
from ringlog.broker.network.reactor import CLIENTS_MS_PER_ITERATION, Reactor
from ringlog.broker.runtime.interface import Core
from ringlog.broker.runtime.log_throttle import LimitedLog
from ringlog.registry.model import RegistryState

IDLE_MS = 600_000
RECEIVE_MS = 60_000
RETRY_MS = 20
"""Delay before a connection that waits for memory tries again."""

ACCEPTS_PER_ITERATION = 64
MAX_LOGINS = 256
"""Limit for connections that are not established. They also get at most half of all slots."""

_log = logging.getLogger(__name__)


class KafkaListener:
    """Accepts Kafka connections and gives them their turns. Reactor thread only."""

    def __init__(self, reactor: Reactor, endpoint: Endpoint, config: BrokerConfig) -> None:
        """Bind the port, or raise ListenFailed or ConfigError. `start` accepts connections."""
        self._tls = load_context(config) if config.kafka_tls_key else None
        self._tls_problem = ""
        self._is_loading_tls = False
        self._sockets = [_bind(endpoint, "--kafka-listen")]
        """The listening sockets. A second one is for external clients."""
        self.endpoint = Endpoint(endpoint.host, self._sockets[0].getsockname()[1])
        self.external_endpoint: Endpoint | None = None
        if (external := config.kafka_external_listen_endpoint) is not None:
            try:
                self._sockets.append(_bind(external, "--kafka-external-listen"))
            except ListenFailed:
                self._sockets[0].close()
                raise
            self.external_endpoint = Endpoint(external.host, self._sockets[1].getsockname()[1])
        self._reactor = reactor
        self._selector = selectors.DefaultSelector()
        self._max_connections = reactor.connections.max_connections
        self._log = LimitedLog(_log)
        self._numbers = itertools.count()
        self._connections: dict[Connection, int] = {}
        """The open connections, each with the events for which it is registered."""
        self._ready: dict[Connection, bool] = {}
        """The connections that wait for a turn, in order, and whether each is readable."""
        self._starved: dict[Connection, None] = {}
        self._logins: dict[Connection, None] = {}
        """The connections that are not established, oldest first."""
        self._view: RegistryState | None = None
        self._valid_logins: set[Connection] = set()
        """The connections whose passwords were found in `_view`."""
        self._is_scheduled = False

    def attach(self, context: Context, core: Core) -> None:
        """Build the handlers. Call this before the core starts."""
        assert isinstance(core, BrokerCore), "the Kafka handlers need the real core"
        self._gateway = Gateway(context, core)
        self._apis = Apis(self._gateway)
        if context.authorizer is not None:
            context.authorizer.subscribe(self._wake_revoked)
        self._budget = Budget(context.config, self._reactor.sessions)

    @property
    def description(self) -> str:
        """The address, and the `security.protocol` if clients have to set one."""
        protocol = "SASL_" * self._gateway.requires_login + ("SSL" if self._tls else "PLAINTEXT")
        external = f" or, externally, {self.external_endpoint}" if self.external_endpoint else ""
        return f"{self.endpoint}{external} with security.protocol={protocol}".removesuffix(
            " with security.protocol=PLAINTEXT"
        )

    def start(self) -> None:
        """Start accepting connections."""
        self._reactor.watch(self._selector.fileno(), self._poll)
        self._sweep()

    def begin_stop(self) -> None:
        """Reject write requests from now on, as the native dispatcher does."""
        self._gateway.stopping = True

    def stop_receiving(self) -> None:
        """Begin no more requests. Those that have begun still get their responses."""
        self._gateway.stopping = True
        self._gateway.is_abandoned = True

    @property
    def has_unsent_replies(self) -> bool:
        """True if a connection has responses to encode or to write."""
        return bool(self._ready) or any(one.output_bytes for one in self._connections)

    def close(self) -> None:
        """Close all sockets."""
        for connection in list(self._connections):
            self._close(connection)
        self._selector.close()
        for server in self._sockets:
            server.close()

    # -- Turns ---------------------------------------------------------------------------

    def _poll(self) -> None:
        for key, events in self._selector.select(0):
            if isinstance(key.data, socket.socket):
                self._accept(key.data)
            else:
                is_readable = bool(events & selectors.EVENT_READ)
                self._ready[key.data] = is_readable or self._ready.get(key.data, False)
        self._give_turns()

    def _wake(self, connection: Connection) -> None:
        self._ready.setdefault(connection, False)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._reactor.call_at(0, self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        self._give_turns()

    def _give_turns(self) -> None:
        reactor, ready = self._reactor, self._ready
        began_ms = reactor.monotonic_ms()
        for connection in list(ready):
            now_ms = reactor.monotonic_ms()
            if now_ms - began_ms >= CLIENTS_MS_PER_ITERATION:
                reactor.kafka_backlog_since_ms = reactor.kafka_backlog_since_ms or began_ms
                self._schedule()
                return
            self._advance(connection, now_ms, readable=ready.pop(connection))
        reactor.kafka_backlog_since_ms = None

    def _advance(self, connection: Connection, now_ms: int, *, readable: bool) -> None:
        try:
            if connection.user and connection.is_open:
                self._check_login(connection)
            connection.advance(now_ms, readable=readable)
        except EOFError, OSError:
            self._close(connection)
        except (Disconnect, Malformed) as error:
            self._close(connection, str(error))
        except LoginFailed as error:
            self._refuse(connection, str(error))
        # No request may stop the broker.
        except Exception as error:  # noqa: BLE001
            text = "a Kafka request failed; this is a bug of the broker, please report it"
            self._log.failure("handler failures", error, self._reactor.monotonic_ms(), text)
            self._close(connection)
        else:
            if connection.is_open:
                self._plan_next_turn(connection)
            return
        self._wake(connection)  # its other handlers may be ready to finish

    def _check_login(self, connection: Connection) -> None:
        view = self._gateway.context.registry.view()
        if view is not self._view:
            self._view = view
            self._valid_logins.clear()
        if connection in self._valid_logins:
            return
        if is_revoked(connection, self._gateway):
            self._close(connection, "its user was removed or has a new password")
        else:
            self._valid_logins.add(connection)

    def _plan_next_turn(self, connection: Connection) -> None:
        if (events := connection.events) != self._connections[connection]:
            self._register(connection, events)
        if connection.is_starved:
            self._retry_later(connection)
        if connection.has_input:
            self._wake(connection)
        if connection in self._logins and connection.is_established:
            del self._logins[connection]

    def _register(self, connection: Connection, events: int) -> None:
        before, self._connections[connection] = self._connections[connection], events
        if before and not events:
            self._selector.unregister(connection.link)
        elif before != events:
            change = self._selector.modify if before else self._selector.register
            change(connection.link, events, connection)

    def _retry_later(self, connection: Connection) -> None:
        if not self._starved:
            self._reactor.call_at(self._reactor.monotonic_ms() + RETRY_MS, self._retry)
        self._starved[connection] = None

    def _retry(self) -> None:
        starved, self._starved = self._starved, {}
        for connection in starved:
            self._wake(connection)

    # -- Opening and closing -------------------------------------------------------------

    def _accept(self, server: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_ITERATION):
            try:
                link, address = server.accept()
            except BlockingIOError, ConnectionError:
                return
            except OSError as error:
                # Usually there is no free file descriptor. The next sweep resumes accepting.
                self._warn("failed accepts", "cannot accept a Kafka connection: %s", error)
                self._selector.unregister(server)
                return
            try:
                self._open(link, address[0], is_external=server is not self._sockets[0])
            except OSError:  # the client has already reset the connection
                link.close()

    def _open(self, link: socket.socket, host: str, *, is_external: bool) -> None:
        def is_full() -> bool:
            return len(self._connections) + len(self._reactor.connections) >= self._max_connections

        max_logins = min(MAX_LOGINS, self._max_connections // 2)
        if self._logins and (len(self._logins) >= max_logins or is_full()):
            self._refuse(next(iter(self._logins)), "too many connections were waiting to log in")
        if is_full() and not self._reactor.connections.close_optional():
            text = "refused a Kafka connection from %s: the limit is %d (max_connections)"
            self._warn("refused connections", text, host, self._max_connections)
            link.close()
            return
        link.setblocking(False)  # noqa: FBT003  the argument is positional only
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection = Connection(
            link,
            host,
            b"kafka-%d" % next(self._numbers),
            gateway=self._gateway,
            apis=self._apis,
            budget=self._budget,
            wake=self._wake,
            tls=self._tls,
        )
        connection.is_external = is_external
        if not connection.is_established:
            self._logins[connection] = None
        self._selector.register(link, connection.events, connection)
        self._connections[connection] = connection.events
        self._reactor.limit_connections(self._max_connections - len(self._connections))

    def _wake_revoked(self) -> None:
        for connection in self._connections:
            if is_revoked(connection, self._gateway):
                self._wake(connection)

    def _refuse(self, connection: Connection, reason: str) -> None:
        self._gateway.context.audit.login_failed("kafka", connection.host, reason)
        self._close(connection)

    def _close(self, connection: Connection, reason: str = "") -> None:
        if not connection.is_open:
            return
        if reason:
            text = "closed the Kafka connection from %s: %s"
            self._warn("closed connections", text, connection.host, reason)
        self._register(connection, 0)
        del self._connections[connection]
        self._logins.pop(connection, None)
        self._valid_logins.discard(connection)
        self._reactor.limit_connections(self._max_connections - len(self._connections))
        connection.close()

    def _sweep(self) -> None:
        """Close the connections that make no progress, and start or resume accepting."""
        config, now_ms = self._budget.config, self._reactor.monotonic_ms()
        is_short = self._reactor.sessions.outbound_bytes >= config.max_outbound_bytes // 2
        login_ms = 2 * config.handshake_timeout_ms
        for connection in list(self._connections):
            unread_ms = now_ms - connection.written_ms if connection.output_bytes else 0
            idle_ms = now_ms - max(connection.read_ms, connection.written_ms)
            if connection in self._logins and now_ms - connection.opened_ms >= login_ms:
                self._refuse(connection, f"the client did not log in within {login_ms} ms")
            elif connection.is_receiving and now_ms - connection.read_ms >= RECEIVE_MS:
                self._close(connection, f"a request did not arrive within {RECEIVE_MS} ms")
            elif is_short and unread_ms >= 2 * config.heartbeat_interval_ms:
                self._close(connection, "it does not read its responses (max_outbound_bytes)")
            elif idle_ms >= IDLE_MS and not connection.is_working:
                self._close(connection)
        for server in self._sockets:
            if server not in self._selector.get_map():
                self._selector.register(server, selectors.EVENT_READ, server)
        if self._tls is not None and not self._is_loading_tls and not self._gateway.stopping:
            self._is_loading_tls = True
            self._gateway.context.runtime.run(partial(load_context, config), self._use_certificate)
        self._reactor.call_at(now_ms + config.heartbeat_interval_ms, self._sweep)

    def _use_certificate(self, context: ssl.SSLContext | None, error: Exception | None) -> None:
        """Use the certificate that is now on disk for new connections, unless it is unusable."""
        problem = "" if error is None or self._gateway.stopping else str(error)
        if problem and problem != self._tls_problem:
            _log.warning("the Kafka listener keeps its previous certificate: %s", problem)
        self._tls, self._tls_problem, self._is_loading_tls = context or self._tls, problem, False

    def _warn(self, kind: str, text: str, *values: object) -> None:
        self._log.log(kind, logging.WARNING, self._reactor.monotonic_ms(), text, *values)


def _bind(endpoint: Endpoint, option: str) -> socket.socket:
    family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
    try:
        address = socket.getaddrinfo(endpoint.address, endpoint.port, family)[0][4]
        server = socket.create_server(
            address,
            family=family,
            backlog=1024,
            dualstack_ipv6=family == socket.AF_INET6 and endpoint.is_wildcard,
        )
    except OSError as error:
        reason = str(error.strerror).partition(" (while")[0]
        raise listen_failed(endpoint, error.errno, reason, option) from error
    server.setblocking(False)  # noqa: FBT003  the argument is positional only
    return server
