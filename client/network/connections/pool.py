"""A client's connection pool: connecting, handshakes, backoff and choosing a broker.

The pool does no I/O. It emits effects for the engine to execute.

- A failed address is retried only after a backoff, which grows with consecutive failures.
- While a request needs any broker and none is ready, a connection attempt is running or scheduled.
- Every connection that is not idle has either a pending timer or a live socket.
- While a connection attempt is pending, `on_slow` is called every `LEADER_CHECK_MS`.
- The pool stays with the cluster of its first handshake, because addresses can be reused. It
  switches to another cluster only when that cluster has responded at every known address, or
  when it is the promoted site of a mirrored pair (`client.network.routing.standby`).
"""

import logging
import random
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from ringlog.client.errors import (
    AuthenticationFailed,
    BrokerError,
    NoBrokerReachable,
    RinglogError,
    UnsupportedVersion,
)
from ringlog.client.network.connections.connection import (
    ACCEPTS,
    AUTHENTICATION_HINTS,
    CORRUPTED,
    DNS_PENDING,
    KEY_REFUSED,
    NO_FILE,
    NO_RESPONSE,
    NO_THREAD,
    WRONG_CLUSTER,
    Connection,
    ConnectionState,
)
from ringlog.client.network.requests import LEADER_CHECK_MS, Request, Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.network.routing.standby import FIRST_EPOCH, NOT_PROMOTED, SiteFollower
from ringlog.client.protocol.framing import CorruptMessage, MalformedFrame
from ringlog.client.protocol.messages import VersionsResponse
from ringlog.client.protocol.mirror import SiteRole
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.log_throttle import LogThrottle
from ringlog.client.runtime.timers import TimedCall, Timers
from ringlog.storage.types import Buffer

log = logging.getLogger("ringlog.client")

UNREACHABLE_WARNING_MS = 5_000
"""The delay before warning about an address. It allows for a broker restart or an election."""


class ConnectionLogger:
    """Logs a client's connection events at the appropriate level.

    The loss of an idle connection is logged at DEBUG. An address that is needed and stays
    unreachable for `UNREACHABLE_WARNING_MS` gets one WARNING a minute, and an INFO when it is
    reachable again.
    """

    __slots__ = ("_throttle",)

    def __init__(self) -> None:
        self._throttle = LogThrottle(after_ms=UNREACHABLE_WARNING_MS)

    def on_lost(self, address: str, reason: str, now_ms: int, *, needed: bool) -> None:
        """Log a closed connection or a failed connection attempt."""
        if not needed:
            log.debug("connection to %s: %s", address, reason)
            return
        times = self._throttle.count(address, now_ms)
        if times:
            lasts_s = self._throttle.duration_ms(address, now_ms) / 1000
            text = "no connection to %s for %.0f s, after %d more attempt(s): %s"
            log.warning(text, address, lasts_s, times, reason)
        else:
            log.info("connection to %s: %s", address, reason)

    def on_ready(self, address: str) -> None:
        """Log a completed handshake if there was a warning about this address."""
        if self._throttle.clear(address):
            log.info("connected to %s again", address)

    def on_replaced(self, old: str, new: str) -> None:
        """Warn that the client is switching from cluster id `old` to `new`."""
        text = (
            "cluster %s now responds at every address of cluster %s; switching to the new cluster"
        )
        log.warning(text, new, old)


AUTHENTICATION_ATTEMPTS = 4
"""Attempts before a client gives up over keys. A new user needs a moment to reach all brokers."""

NEXT_CANDIDATE_MS = 250
"""How long to wait for a connection attempt before trying another address in parallel."""

DISTANT_MS = 15
DISTANT_CONNECTIONS = 3
"""If its first TCP connect takes `DISTANT_MS`, a client opens this many connections at once.

A handshake takes up to seven round trips, and most clients need several brokers. Nearby, waiting
for the metadata costs little, and saves the brokers connections.
"""


class Open(NamedTuple):
    """An effect that resolves an address and connects to it."""

    address: str


class Close(NamedTuple):
    """An effect that closes a connection immediately."""

    address: str


class Send(NamedTuple):
    """An effect that sends one message on an open connection."""

    address: str
    frames: list[Buffer]


class Completed(NamedTuple):
    """An effect that passes a response to its request's `on_done` callback."""

    request: Request
    response: Response


Effect = Open | Close | Send | Completed

OnDropped = Callable[[Connection, list[Request], int], None]
"""A callback that receives (connection, its queued and in-flight requests, now_ms)."""


class ConnectionPool:
    """The connections of one `NetworkClient`, keyed by address."""

    def __init__(
        self,
        config: ClientConfig,
        rng: random.Random,
        timers: Timers,
        metadata: MetadataCache,
        *,
        client_version: str,
        on_dropped: OnDropped,
        on_slow: Callable[[Connection, int], None],
    ) -> None:
        self.has_connected = False
        """True if any handshake has ever succeeded."""
        self.effects: list[Effect] = []
        self._config = config
        self._rng = rng
        self._timers = timers
        self._metadata = metadata
        self._version = client_version
        self._on_dropped = on_dropped
        self._on_slow = on_slow
        self._backoff = Backoff(config.retry_backoff_ms, config.retry_backoff_max_ms)
        self._connections: dict[str, Connection] = {}
        self._logger = ConnectionLogger()
        self.sites = SiteFollower(config, timers, probe=self._probe, is_troubled=self._is_troubled)
        self._next_candidate_ms = 0
        self._candidate_timer: TimedCall | None = None

    # -- Lookups ----------------------------------------------------------------------------

    def connection(self, address: str) -> Connection:
        """Return the connection for an address, creating an idle one if needed."""
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = Connection(address)
        return connection

    def known(self, address: str) -> Connection | None:
        """Return the connection for an address, or None if there is none."""
        return self._connections.get(address)

    @property
    def connections(self) -> tuple[Connection, ...]:
        """All connections, in any state."""
        return tuple(self._connections.values())

    def any_ready(self, *, but: str = "") -> Connection | None:
        """Return a random ready connection, avoiding silent ones and `but` if possible."""
        ready = [
            connection
            for connection in self._connections.values()
            if connection.state is ConnectionState.READY
        ]
        ready = [
            connection
            for connection in ready
            if not connection.is_silent and connection.address != but
        ] or ready
        if len(ready) > 1:
            return self._rng.choice(ready)
        return ready[0] if ready else None

    @property
    def max_message_bytes(self) -> int | None:
        """The smallest payload limit of the ready connections, or None if there are none."""
        least = None
        for connection in self._connections.values():
            if connection.state is ConnectionState.READY and (
                least is None or connection.max_message_bytes < least
            ):
                least = connection.max_message_bytes
        return least

    @property
    def unreachable_error(self) -> NoBrokerReachable | None:
        """The error if no connection is ready and at least one has failed. Read-only."""
        connections = list(self._connections.values())
        failed = [connection for connection in connections if connection.reason]
        is_any_ready = any(connection.state is ConnectionState.READY for connection in connections)
        return unreachable(failed) if failed and not is_any_ready else None

    def authentication_error(self) -> NoBrokerReachable | None:
        """Return the error if retrying is pointless, because every address fails over keys.

        Once the client has been connected, only a refusal of its own key counts, since the other
        failures can be temporary while brokers restart with new settings.
        """
        final = (KEY_REFUSED,) if self.has_connected else AUTHENTICATION_HINTS
        candidates = self.candidates()
        failed = [one for one in candidates if one.reason in final]
        if (
            failed
            and all(one.attempts >= AUTHENTICATION_ATTEMPTS for one in candidates)
            and all(one in failed or one.reason == "connection refused" for one in candidates)
        ):
            return unreachable(failed)
        return None

    def ready_broker(self, broker_id: int) -> Connection | None:
        """Return a ready connection to a broker at any address, or None."""
        for connection in self._connections.values():
            if connection.broker_id == broker_id and connection.state is ConnectionState.READY:
                return connection
        return None

    def take_waiting(self, has_moved: Callable[[Request], bool]) -> list[Request]:
        """Remove and return the stalled requests whose destination has changed.

        A request is stalled if it is waiting for a connection, or is retriable and in flight to a
        silent broker.
        """
        taken: list[Request] = []
        for connection in self._connections.values():
            if connection.queue:
                moved = [request for request in connection.queue if has_moved(request)]
                taken += moved
                for request in moved:
                    connection.queue.remove(request)
            if connection.is_silent:
                in_flight = [
                    one for one in connection.in_flight.values() if one.retry and has_moved(one)
                ]
                taken += in_flight
                for request in in_flight:
                    del connection.in_flight[request.correlation_id]
                    request.lost = True
        return taken

    # -- Connection life cycle --------------------------------------------------------------

    def open(self, connection: Connection, now_ms: int) -> None:
        """Start a connection attempt and its timeout."""
        connection.state = ConnectionState.OPENING
        connection.opened_ms = now_ms
        self._await_handshake(connection, now_ms, now_ms + self._config.connect_timeout_ms)
        self.effects.append(Open(connection.address))

    def on_probing(self, address: str, is_resolving: Callable[[], bool]) -> None:
        """Store a function that reports whether the attempt is still in its DNS lookup."""
        connection = self.connection(address)
        connection.is_resolving = is_resolving
        if not self.has_connected and address in self.sites.current:
            due_ms = connection.opened_ms + DISTANT_MS
            self._timers.at(due_ms, partial(self._open_more_if_distant, connection))

    def _open_more_if_distant(self, first: Connection, now_ms: int) -> None:
        if self.has_connected or first.state is not ConnectionState.OPENING:
            return
        candidates = self.candidates()
        idle = [one for one in candidates if one.state is ConnectionState.IDLE]
        missing = max(0, DISTANT_CONNECTIONS - (len(candidates) - len(idle)))
        untried = [one for one in idle if not one.attempts]
        for connection in self._rng.sample(untried, min(missing, len(untried))):
            self.open(connection, now_ms)

    def on_opened(self, address: str) -> None:
        """Send the handshake on a newly opened connection."""
        connection = self._connections.get(address)
        if connection is not None and connection.state is ConnectionState.OPENING:
            connection.state = ConnectionState.GREETING
            frame = connection.handshake_request(
                self._config.client_id, self._version, follows_primary=bool(self.sites.other)
            )
            self.effects.append(Send(address, [frame]))

    def on_handshake(
        self, connection: Connection, body: object, error: BrokerError | None, now_ms: int
    ) -> bool:
        """Check the handshake response, and return True if the connection is now ready."""
        if error is None and isinstance(body, VersionsResponse):
            try:
                connection.on_handshake(body, self._version)
            except UnsupportedVersion as mismatch:
                error = mismatch
        if error is not None:
            if isinstance(error, UnsupportedVersion):
                connection.fatal = error = self._with_both_versions(connection, error)
            self.drop(connection, error.cause, now_ms, close=True, hint=error.hint)
            return False
        assert isinstance(body, VersionsResponse)
        if reason := self._accept_cluster(connection, body, now_ms):
            self.drop(connection, reason, now_ms, close=True)
            return False
        connection.state = ConnectionState.READY
        connection.attempts = 0
        connection.is_silent = False
        connection.reason = connection.hint = ""
        connection.fatal = None
        self.has_connected = True
        self._logger.on_ready(connection.address)
        if connection.timer is not None:
            connection.timer.cancel()
        return True

    def _accept_cluster(self, connection: Connection, body: VersionsResponse, now_ms: int) -> str:
        """Adopt the cluster that a handshake names, or return the reason for refusing it."""
        ours = self._metadata.cluster_id
        moves = self._metadata.site_moves
        if connection.address in self.sites.other and connection.cluster_id != ours:
            if not self.sites.follows(body, ours):
                return NOT_PROMOTED
            ours = self._leave_site(connection, now_ms)
        if ours not in {"", connection.cluster_id}:
            if not self._has_every_address(connection.cluster_id):
                return f"{WRONG_CLUSTER} ({connection.cluster_id}, expected {ours})"
            self._logger.on_replaced(ours, connection.cluster_id)
            self._metadata.site_epoch = 0
        self._metadata.cluster_id = connection.cluster_id
        if self.sites.other:
            self._adopt_epoch(body.site, has_moved=moves != self._metadata.site_moves)
            self.sites.on_connected(body.site, now_ms)
        return ""

    def _adopt_epoch(self, site: SiteRole | None, *, has_moved: bool) -> None:
        """Record the epoch of the logs that the client will read, which only a primary serves."""
        metadata = self._metadata
        if not metadata.site_epoch:
            metadata.site_epoch = FIRST_EPOCH if site is None else site.epoch
        elif site is not None and site.role == "primary" and site.epoch > metadata.site_epoch:
            if not has_moved:
                # The current site was promoted, so its logs may differ from what was read there.
                metadata.move_to(metadata.cluster_id)
            metadata.site_epoch = site.epoch

    def _probe(self, address: str, now_ms: int) -> None:
        if (connection := self.connection(address)).state is ConnectionState.IDLE:
            self.open(connection, now_ms)

    def _is_troubled(self) -> bool:
        return self.any_ready() is None or any(
            one.is_silent and one.state is ConnectionState.READY for one in self.connections
        )

    def _leave_site(self, promoted: Connection, now_ms: int) -> str:
        """Close all connections except the one to the promoted site, and return its cluster id."""
        self._metadata.move_to(promoted.cluster_id)
        for connection in self.connections:
            if connection.address not in self.sites.current:
                self.drop(connection, "the other site has been promoted", now_ms, close=True)
        return promoted.cluster_id

    def _has_every_address(self, cluster_id: str) -> bool:
        known = self.candidates()
        return self.any_ready() is None and all(one.cluster_id == cluster_id for one in known)

    def on_malformed(self, connection: Connection, error: MalformedFrame, now_ms: int) -> None:
        """Drop a connection after a corrupt or undecodable message.

        If two consecutive handshakes get the same undecodable response, the peer is not a ringlog
        broker.
        """
        if connection.state is not ConnectionState.GREETING or isinstance(error, CorruptMessage):
            reason = f"{CORRUPTED} ({error})"
        else:
            reason = f"does not speak ringlog's protocol ({error})"
            if connection.reason == reason:
                connection.fatal = NoBrokerReachable(
                    f"{connection.address} {reason}", hint="check the port"
                )
        self.drop(connection, reason, now_ms, close=True)

    def drop(
        self, connection: Connection, reason: str, now_ms: int, *, close: bool, hint: str = ""
    ) -> None:
        """Reset a connection to idle and start its backoff. `close` also closes the socket."""
        if connection.state is ConnectionState.IDLE:
            return
        if close:
            self.effects.append(Close(connection.address))
        if connection.timer is not None:
            connection.timer.cancel()
        needed = connection.state is not ConnectionState.READY or bool(connection.in_flight)
        if connection.address in self.sites.other and connection.state is not ConnectionState.READY:
            self.sites.on_probe_ended(connection.address, reason, now_ms)
        needed = needed and connection.address not in self.sites.other
        self._logger.on_lost(connection.address, reason, now_ms, needed=needed)
        connection.state = ConnectionState.IDLE
        connection.reason, connection.hint = reason, hint
        if connection.address not in self.sites.current + self.sites.other:
            connection.advertised_by = self._metadata.advertiser(connection.address)
        connection.attempts += 1
        connection.retry_at_ms = now_ms + self._backoff.delay_ms(connection.attempts, self._rng)
        waiting = [*connection.in_flight.values(), *connection.queue]
        for request in connection.in_flight.values():
            request.lost = True
        connection.in_flight = {}
        connection.queue.clear()
        self._on_dropped(connection, waiting, now_ms)

    def _await_handshake(self, connection: Connection, now_ms: int, end_ms: int) -> None:
        def check(now_ms: int) -> None:
            if now_ms >= end_ms:
                self._on_connect_timeout(connection, now_ms)
            else:
                self._await_handshake(connection, now_ms, end_ms)
                self._on_slow(connection, now_ms)

        connection.timer = self._timers.at(min(now_ms + LEADER_CHECK_MS, end_ms), check)

    def _on_connect_timeout(self, connection: Connection, now_ms: int) -> None:
        wait_ms = self._config.connect_timeout_ms
        if connection.state is ConnectionState.GREETING:
            reason = f"{ACCEPTS}, but no ringlog broker responded within {wait_ms} ms"
        elif connection.is_resolving():
            reason = f"{DNS_PENDING} within {wait_ms} ms"
        else:
            reason = f"no connection within {wait_ms} ms"
        self.drop(connection, reason, now_ms, close=True)

    def _with_both_versions(
        self, connection: Connection, error: UnsupportedVersion
    ) -> UnsupportedVersion:
        ours = f"ringlog {self._version}"
        if ours in error.cause:
            return error
        return UnsupportedVersion(
            f"the broker at {connection.address} rejected this client ({ours}): {error.cause}",
            hint=error.hint or "install the client version that matches the broker",
        )

    # -- Choosing an address ----------------------------------------------------------------

    def candidates(self) -> list[Connection]:
        """Return the connections for all bootstrap and advertised addresses."""
        replaced = self._metadata.paths.addresses
        advertised = [replaced.get(one.broker_id, one.endpoint) for one in self._metadata.brokers]
        addresses = dict.fromkeys([*self.sites.current, *advertised])
        return [self.connection(address) for address in addresses]

    def try_candidate(self, now_ms: int, wanted: Callable[[], bool]) -> RinglogError | None:
        """Connect to another address unless an attempt just started, and schedule the next.

        Args:
            now_ms: The monotonic time.
            wanted: Called before each later attempt to check that a broker is still needed.

        Returns:
            An error if no handshake has ever succeeded and every address has failed fatally,
                otherwise None.
        """
        candidates = self.candidates()
        if not self.has_connected and all(
            connection.fatal is not None for connection in candidates
        ):
            return self._take_fatal_error(candidates)
        idle = [connection for connection in candidates if connection.state is ConnectionState.IDLE]
        due = [connection for connection in idle if now_ms >= connection.retry_at_ms]
        busy = len(idle) < len(candidates)
        if due and (not busy or now_ms >= self._next_candidate_ms):
            connection = self._rng.choice(due)
            self._next_candidate_ms = now_ms + NEXT_CANDIDATE_MS
            self.open(connection, now_ms)
            idle.remove(connection)
            busy = True
        self._schedule_next_candidate(idle, now_ms, wanted, busy=busy)
        return None

    def _schedule_next_candidate(
        self, idle: list[Connection], now_ms: int, wanted: Callable[[], bool], *, busy: bool
    ) -> None:
        if self._candidate_timer is not None:
            self._candidate_timer.cancel()
            self._candidate_timer = None
        if idle:
            when_ms = max(min(connection.retry_at_ms for connection in idle), now_ms + 1)
            if busy:
                when_ms = max(when_ms, self._next_candidate_ms)

            def again(now: int) -> None:
                if wanted():
                    self.try_candidate(now, wanted)

            self._candidate_timer = self._timers.at(when_ms, again)

    def _take_fatal_error(self, candidates: Sequence[Connection]) -> RinglogError:
        error: RinglogError = unreachable(candidates)
        mismatches = [
            connection.fatal
            for connection in candidates
            if isinstance(connection.fatal, UnsupportedVersion)
        ]
        if len(mismatches) == len(candidates):
            error = mismatches[0]
        for connection in candidates:
            # Let the next call retry, since the problem may have been fixed by then.
            connection.fatal = None
        return error


def reasons(connections: Iterable[Connection]) -> tuple[tuple[str, str], ...]:
    """Return (address, failure reason) for each connection."""
    return tuple((connection.address, _reason(connection)) for connection in connections)


def unreachable(connections: Iterable[Connection]) -> NoBrokerReachable:
    """Return an error that lists each connection's address and failure reason."""
    connections = list(connections)
    error = no_broker_error(
        reasons(connections), advertised=any(one.advertised_by >= 0 for one in connections)
    )
    # A broker that answered is running and has the right address, so its own advice is better.
    if hints := dict.fromkeys(one.hint for one in connections if one.hint):
        return NoBrokerReachable(error.cause, reasons=error.reasons, hint="; ".join(hints))
    return error


def no_broker_error(
    rows: Sequence[tuple[str, str]], *, advertised: bool = False
) -> NoBrokerReachable:
    """Return an error for (address, reason) pairs, with a hint that fits the reasons.

    `advertised` is true if any of the addresses is known only from broker metadata.
    """
    text = "; ".join(f"{address}: {reason}" for address, reason in rows)
    if len(rows) != 1:
        text = f"no broker can be reached: {text}"
    hints = [hint for why, hint in AUTHENTICATION_HINTS.items() if why in text]
    if rows and all(reason.startswith(tuple(AUTHENTICATION_HINTS)) for _, reason in rows):
        return AuthenticationFailed(text, reasons=tuple(rows), hint="; ".join(hints))
    hint = "; ".join([*hints, "check the address, and that `ringlog broker` is running there"])
    if rows and all(reason.startswith(DNS_PENDING) for _, reason in rows):
        hint = "check the host name and this machine's DNS settings (/etc/resolv.conf)"
    if any(reason.startswith((NO_FILE, NO_THREAD)) for _, reason in rows):
        hint = (
            "this process has too many open files or threads: use fewer, or raise the "
            "limit (ulimit -n, ulimit -u)"
        )
    if any(reason.startswith((NO_RESPONSE, ACCEPTS)) for _, reason in rows):
        hint += "; the inter-broker port (peer_listen) does not accept clients"
        hint += ", and a Kafka listener (usually port 9092) accepts only Kafka's"
    if any(reason.startswith(CORRUPTED) for _, reason in rows):
        hint += "; a proxy, a network card or faulty memory may be corrupting data"
    if any(reason.startswith(WRONG_CLUSTER) for _, reason in rows):
        hint += (
            "; a client stays with its original cluster, so create a new client if the "
            "cluster was replaced"
        )
    if advertised:
        hint += "; a broker's advertised address (--advertise) must be reachable by its clients"
    return NoBrokerReachable(text, reasons=tuple(rows), hint=hint)


def _reason(connection: Connection) -> str:
    reason = connection.reason or (
        f"{DNS_PENDING} yet" if connection.is_resolving() else NO_RESPONSE
    )
    who = connection.advertised_by
    return reason if who < 0 else f"{reason} (broker {who} advertises this address)"
