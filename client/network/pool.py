"""A client's connection pool: connecting, handshakes, backoff and choosing a broker.

The pool does no I/O. It emits effects for the engine to execute.

- A failed address is retried only after a backoff, which grows with consecutive failures.
- While a request needs any broker and none is ready, a connection attempt is running or scheduled.
- Every connection that is not idle has either a pending timer or a live socket.
- While a connection attempt is pending, `on_slow` is called every `LEADER_CHECK_MS`.
- The pool stays with the cluster of its first handshake, because addresses can be reused. It
  switches to another cluster only when that cluster has responded at every known address.
"""

import logging
import random
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from ringlog.client.errors import BrokerError, NoBrokerReachable, RinglogError, UnsupportedVersion
from ringlog.client.network.connection import (
    ACCEPTS,
    DAMAGED,
    NO_ANSWER,
    NO_FILE,
    NO_LOOK_UP,
    NO_THREAD,
    STRANGER,
    Link,
    LinkState,
)
from ringlog.client.network.metadata import MetadataCache
from ringlog.client.network.requests import PATIENCE_MS, Answer, Request
from ringlog.client.protocol.framing import DamagedMessage, MalformedFrame
from ringlog.client.protocol.messages import VersionsResponse
from ringlog.client.runtime.backoff import Backoff
from ringlog.client.runtime.config import ClientConfig
from ringlog.client.runtime.log_throttle import Pace
from ringlog.client.runtime.timers import TimedCall, Timers
from ringlog.storage.types import Buffer

log = logging.getLogger("ringlog.client")

UNREACHABLE_WARNING_MS = 5_000
"""The delay before warning about an address. It allows for a broker restart or an election."""


class LinkNews:
    """Logs a client's connection events at the appropriate level.

    The loss of an idle connection is logged at DEBUG. An address that is needed and stays
    unreachable for `UNREACHABLE_WARNING_MS` gets one WARNING a minute, and an INFO when it is
    reachable again.
    """

    __slots__ = ("_pace",)

    def __init__(self) -> None:
        self._pace = Pace(after_ms=UNREACHABLE_WARNING_MS)

    def on_lost(self, address: str, reason: str, now_ms: int, *, needed: bool) -> None:
        """Log a closed connection or a failed connection attempt."""
        if not needed:
            log.debug("connection to %s: %s", address, reason)
            return
        times = self._pace.count(address, now_ms)
        if times:
            lasts_s = self._pace.lasts_ms(address, now_ms) / 1000
            text = "no connection to %s for %.0f s, after %d more attempt(s): %s"
            log.warning(text, address, lasts_s, times, reason)
        else:
            log.info("connection to %s: %s", address, reason)

    def on_ready(self, address: str) -> None:
        """Log a completed handshake if there was a warning about this address."""
        if self._pace.over(address):
            log.info("connected to %s again", address)

    def on_replaced(self, old: str, new: str) -> None:
        """Warn that the client is switching from cluster id `old` to `new`."""
        text = (
            "cluster %s now responds at every address of cluster %s; switching to the new cluster"
        )
        log.warning(text, new, old)


NEXT_CANDIDATE_MS = 250
"""How long to wait for a connection attempt before trying another address in parallel."""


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


class Answered(NamedTuple):
    """An effect that passes a response to its request's `on_done` callback."""

    request: Request
    answer: Answer


Effect = Open | Close | Send | Answered

OnDropped = Callable[[Link, list[Request], int], None]
"""A callback that receives (connection, its queued and in-flight requests, now_ms)."""


class LinkPool:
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
        on_slow: Callable[[Link, int], None],
    ) -> None:
        self.greeted = False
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
        self._links: dict[str, Link] = {}
        self._news = LinkNews()
        self._next_candidate_ms = 0
        self._candidate_timer: TimedCall | None = None

    # -- Lookups ----------------------------------------------------------------------------

    def link(self, address: str) -> Link:
        """Return the connection for an address, creating an idle one if needed."""
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address)
        return link

    def known(self, address: str) -> Link | None:
        """Return the connection for an address, or None if there is none."""
        return self._links.get(address)

    @property
    def links(self) -> tuple[Link, ...]:
        """All connections, in any state."""
        return tuple(self._links.values())

    def any_ready(self, *, but: str = "") -> Link | None:
        """Return a random ready connection, avoiding silent ones and `but` if possible."""
        ready = [link for link in self._links.values() if link.state is LinkState.READY]
        ready = [link for link in ready if not link.is_silent and link.address != but] or ready
        if len(ready) > 1:
            return self._rng.choice(ready)
        return ready[0] if ready else None

    @property
    def max_message_bytes(self) -> int | None:
        """The smallest payload limit of the ready connections, or None if there are none."""
        least = None
        for link in self._links.values():
            if link.state is LinkState.READY and (least is None or link.max_message_bytes < least):
                least = link.max_message_bytes
        return least

    @property
    def out_of_reach(self) -> NoBrokerReachable | None:
        """The error if no connection is ready and at least one has failed. Read-only."""
        links = list(self._links.values())
        failed = [link for link in links if link.reason]
        is_any_ready = any(link.state is LinkState.READY for link in links)
        return unreachable(failed) if failed and not is_any_ready else None

    def ready_broker(self, broker_id: int) -> Link | None:
        """Return a ready connection to a broker at any address, or None."""
        for link in self._links.values():
            if link.broker_id == broker_id and link.state is LinkState.READY:
                return link
        return None

    def take_waiting(self, has_moved: Callable[[Request], bool]) -> list[Request]:
        """Remove and return the stalled requests whose destination has changed.

        A request is stalled if it is waiting for a connection, or is retriable and in flight to a
        silent broker.
        """
        taken: list[Request] = []
        for link in self._links.values():
            if link.queue:
                moved = [request for request in link.queue if has_moved(request)]
                taken += moved
                for request in moved:
                    link.queue.remove(request)
            if link.is_silent:
                owed = [one for one in link.in_flight.values() if one.retry and has_moved(one)]
                taken += owed
                for request in owed:
                    del link.in_flight[request.correlation_id]
                    request.lost = True
        return taken

    # -- Connection life cycle --------------------------------------------------------------

    def open(self, link: Link, now_ms: int) -> None:
        """Start a connection attempt and its timeout."""
        link.state = LinkState.OPENING
        self._await_greeting(link, now_ms, now_ms + self._config.connect_timeout_ms)
        self.effects.append(Open(link.address))

    def on_dialling(self, address: str, is_looking_up: Callable[[], bool]) -> None:
        """Store a function that reports whether the attempt is still in its DNS lookup."""
        self.link(address).is_looking_up = is_looking_up

    def on_opened(self, address: str) -> None:
        """Send the handshake on a newly opened connection."""
        link = self._links.get(address)
        if link is not None and link.state is LinkState.OPENING:
            link.state = LinkState.GREETING
            frame = link.greeting(self._config.client_id, self._version)
            self.effects.append(Send(address, [frame]))

    def on_greeting(self, link: Link, body: object, error: BrokerError | None, now_ms: int) -> bool:
        """Check the handshake response, and return True if the connection is now ready."""
        if error is None and isinstance(body, VersionsResponse):
            try:
                link.on_greeting(body, self._version)
            except UnsupportedVersion as mismatch:
                error = mismatch
        if error is not None:
            if isinstance(error, UnsupportedVersion):
                link.fatal = error = self._with_both_versions(link, error)
            self.drop(link, error.cause, now_ms, close=True)
            return False
        ours = self._metadata.cluster_id
        if ours not in {"", link.cluster_id}:
            if not self._is_everywhere(link.cluster_id):
                reason = f"{STRANGER} ({link.cluster_id}, expected {ours})"
                self.drop(link, reason, now_ms, close=True)
                return False
            self._news.on_replaced(ours, link.cluster_id)
        self._metadata.cluster_id = link.cluster_id
        link.state = LinkState.READY
        link.attempts = 0
        link.is_silent = False
        link.reason = ""
        link.fatal = None
        self.greeted = True
        self._news.on_ready(link.address)
        if link.timer is not None:
            link.timer.cancel()
        return True

    def _is_everywhere(self, cluster_id: str) -> bool:
        known = self.candidates()
        return self.any_ready() is None and all(one.cluster_id == cluster_id for one in known)

    def on_malformed(self, link: Link, error: MalformedFrame, now_ms: int) -> None:
        """Drop a connection after a corrupt or undecodable message.

        If two consecutive handshakes get the same undecodable response, the peer is not a ringlog
        broker.
        """
        if link.state is not LinkState.GREETING or isinstance(error, DamagedMessage):
            reason = f"{DAMAGED} ({error})"
        else:
            reason = f"does not speak ringlog's protocol ({error})"
            if link.reason == reason:
                link.fatal = NoBrokerReachable(f"{link.address} {reason}", hint="check the port")
        self.drop(link, reason, now_ms, close=True)

    def drop(self, link: Link, reason: str, now_ms: int, *, close: bool) -> None:
        """Reset a connection to idle and start its backoff. `close` also closes the socket."""
        if link.state is LinkState.IDLE:
            return
        if close:
            self.effects.append(Close(link.address))
        if link.timer is not None:
            link.timer.cancel()
        needed = link.state is not LinkState.READY or bool(link.in_flight)
        self._news.on_lost(link.address, reason, now_ms, needed=needed)
        link.state = LinkState.IDLE
        link.reason = reason
        if link.address not in self._config.bootstrap:
            link.advertised_by = self._metadata.advertiser(link.address)
        link.attempts += 1
        link.retry_at_ms = now_ms + self._backoff.pause_ms(link.attempts, self._rng)
        waiting = [*link.in_flight.values(), *link.queue]
        for request in link.in_flight.values():
            request.lost = True
        link.in_flight = {}
        link.queue.clear()
        self._on_dropped(link, waiting, now_ms)

    def _await_greeting(self, link: Link, now_ms: int, end_ms: int) -> None:
        def check(now_ms: int) -> None:
            if now_ms >= end_ms:
                self._open_late(link, now_ms)
            else:
                self._await_greeting(link, now_ms, end_ms)
                self._on_slow(link, now_ms)

        link.timer = self._timers.at(min(now_ms + PATIENCE_MS, end_ms), check)

    def _open_late(self, link: Link, now_ms: int) -> None:
        wait_ms = self._config.connect_timeout_ms
        if link.state is LinkState.GREETING:
            reason = f"{ACCEPTS}, but no ringlog broker responded within {wait_ms} ms"
        elif link.is_looking_up():
            reason = f"{NO_LOOK_UP} within {wait_ms} ms"
        else:
            reason = f"no connection within {wait_ms} ms"
        self.drop(link, reason, now_ms, close=True)

    def _with_both_versions(self, link: Link, error: UnsupportedVersion) -> UnsupportedVersion:
        ours = f"ringlog {self._version}"
        if ours in error.cause:
            return error
        return UnsupportedVersion(
            f"the broker at {link.address} rejected this client ({ours}): {error.cause}",
            hint=error.hint or "install the client version that matches the broker",
        )

    # -- Choosing an address ----------------------------------------------------------------

    def candidates(self) -> list[Link]:
        """Return the connections for all bootstrap and advertised addresses."""
        advertised = [broker.endpoint for broker in self._metadata.brokers]
        addresses = dict.fromkeys([*self._config.bootstrap, *advertised])
        return [self.link(address) for address in addresses]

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
        if not self.greeted and all(link.fatal is not None for link in candidates):
            return self._hopeless(candidates)
        resting = [link for link in candidates if link.state is LinkState.IDLE]
        due = [link for link in resting if now_ms >= link.retry_at_ms]
        busy = len(resting) < len(candidates)
        if due and (not busy or now_ms >= self._next_candidate_ms):
            link = self._rng.choice(due)
            self._next_candidate_ms = now_ms + NEXT_CANDIDATE_MS
            self.open(link, now_ms)
            resting.remove(link)
            busy = True
        self._look_again(resting, now_ms, wanted, busy=busy)
        return None

    def _look_again(
        self, resting: list[Link], now_ms: int, wanted: Callable[[], bool], *, busy: bool
    ) -> None:
        if self._candidate_timer is not None:
            self._candidate_timer.cancel()
            self._candidate_timer = None
        if resting:
            when_ms = max(min(link.retry_at_ms for link in resting), now_ms + 1)
            if busy:
                when_ms = max(when_ms, self._next_candidate_ms)

            def again(now: int) -> None:
                if wanted():
                    self.try_candidate(now, wanted)

            self._candidate_timer = self._timers.at(when_ms, again)

    def _hopeless(self, candidates: Sequence[Link]) -> RinglogError:
        error: RinglogError = unreachable(candidates)
        mismatches = [
            link.fatal for link in candidates if isinstance(link.fatal, UnsupportedVersion)
        ]
        if len(mismatches) == len(candidates):
            error = mismatches[0]
        for link in candidates:
            # Let the next call retry, since the problem may have been fixed by then.
            link.fatal = None
        return error


def reasons(links: Iterable[Link]) -> tuple[tuple[str, str], ...]:
    """Return (address, failure reason) for each connection."""
    return tuple((link.address, _reason(link)) for link in links)


def unreachable(links: Iterable[Link]) -> NoBrokerReachable:
    """Return an error that lists each connection's address and failure reason."""
    links = list(links)
    return out_of_reach(reasons(links), advertised=any(one.advertised_by >= 0 for one in links))


def out_of_reach(rows: Sequence[tuple[str, str]], *, advertised: bool = False) -> NoBrokerReachable:
    """Return an error for (address, reason) pairs, with a hint that fits the reasons.

    `advertised` is true if any of the addresses is known only from broker metadata.
    """
    text = "; ".join(f"{address}: {reason}" for address, reason in rows)
    if len(rows) != 1:
        text = f"no broker can be reached: {text}"
    hint = "check the address, and that `ringlog broker` is running there"
    if rows and all(reason.startswith(NO_LOOK_UP) for _, reason in rows):
        hint = "check the host name and this machine's DNS settings (/etc/resolv.conf)"
    if any(reason.startswith((NO_FILE, NO_THREAD)) for _, reason in rows):
        hint = (
            "this process has too many open files or threads: use fewer, or raise the "
            "limit (ulimit -n, ulimit -u)"
        )
    if any(reason.startswith((NO_ANSWER, ACCEPTS)) for _, reason in rows):
        hint += "; the inter-broker port (peer_listen) does not accept clients"
    if any(reason.startswith(DAMAGED) for _, reason in rows):
        hint += "; a proxy, a network card or faulty memory may be corrupting data"
    if any(reason.startswith(STRANGER) for _, reason in rows):
        hint += (
            "; a client stays with its original cluster, so create a new client if the "
            "cluster was replaced"
        )
    if advertised:
        hint += "; a broker's advertised address (--advertise) must be reachable by its clients"
    return NoBrokerReachable(text, reasons=tuple(rows), hint=hint)


def _reason(link: Link) -> str:
    reason = link.reason or (f"{NO_LOOK_UP} yet" if link.is_looking_up() else NO_ANSWER)
    who = link.advertised_by
    return reason if who < 0 else f"{reason} (broker {who} advertises this address)"
