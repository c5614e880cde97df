"""The connections of one client: opening, greeting, dropping, and which address to try next.

Owns links and their backoff. Must not know routing or retries of requests: `session` is told
when a link is ready or gone. Must not know sockets.

Invariants:
    O1  An address is tried again only after its pause; the pause grows with failures in a row.
    O2  With nothing ready and an address left to try, some address is being tried or a timer is
        set to try one.
    O3  Every link that is not IDLE has a timer or a living connection behind it.
    O4  While a connection takes long, `on_slow(link, now_ms)` is called every `PATIENCE_MS`.
    O5  Every ready link leads to one cluster, that which greeted first: addresses are given out
        again. Another takes its place only when it has greeted at every address that is known.

What the log is told of connections.

Owns the words and their level. Must not know why a connection ended, nor what is done about it.

Invariants:
    LKN1 The end of a connection that nobody waits for is no news (DEBUG).
    LKN2 An address that somebody needs and that cannot be reached for `UNREACHABLE_WARNING_MS` is a
    WARNING,
        then one a minute, and its return an INFO.
    LKN3 That a client goes on with another cluster is a WARNING.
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
"""A broker that is started again is back by then, or another one leads."""


class LinkNews:
    """See the module. One per client."""

    __slots__ = ("_pace",)

    def __init__(self) -> None:
        self._pace = Pace(after_ms=UNREACHABLE_WARNING_MS)

    def on_lost(self, address: str, reason: str, now_ms: int, *, needed: bool) -> None:
        """A connection ended, or was not made."""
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
        """A broker has greeted."""
        if self._pace.over(address):
            log.info("connected to %s again", address)

    def on_replaced(self, old: str, new: str) -> None:
        """Another cluster answers at all addresses; both are cluster ids."""
        text = "cluster %s answers at every address of cluster %s: this client goes on with it"
        log.warning(text, new, old)


NEXT_CANDIDATE_MS = 250
"""A further address is tried while an earlier one has not answered for this long."""


class Open(NamedTuple):
    """Resolve and connect."""

    address: str


class Close(NamedTuple):
    """Drop the connection at once."""

    address: str


class Send(NamedTuple):
    """Put one message on an open connection."""

    address: str
    frames: list[Buffer]


class Answered(NamedTuple):
    """Hand an answer to whoever asked."""

    request: Request
    answer: Answer


Effect = Open | Close | Send | Answered

OnDropped = Callable[[Link, list[Request], int], None]
"""(link, requests that were queued or in flight, now_ms)."""


class LinkPool:
    """See the module. Driven by the session that owns it."""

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
        """Whether any broker has ever greeted."""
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

    # -- looking up -------------------------------------------------------------------------

    def link(self, address: str) -> Link:
        """The link of an address, made if absent."""
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address)
        return link

    def known(self, address: str) -> Link | None:
        """The link of an address, if there is one."""
        return self._links.get(address)

    @property
    def links(self) -> tuple[Link, ...]:
        """Every link."""
        return tuple(self._links.values())

    def any_ready(self, *, but: str = "") -> Link | None:
        """A ready link, chosen at random; where there is another not a silent one, nor `but`."""
        ready = [link for link in self._links.values() if link.state is LinkState.READY]
        ready = [link for link in ready if not link.is_silent and link.address != but] or ready
        if len(ready) > 1:
            return self._rng.choice(ready)
        return ready[0] if ready else None

    @property
    def max_message_bytes(self) -> int | None:
        """Smallest payload limit of the ready links; the others may greet with another."""
        least = None
        for link in self._links.values():
            if link.state is LinkState.READY and (least is None or link.max_message_bytes < least):
                least = link.max_message_bytes
        return least

    @property
    def out_of_reach(self) -> NoBrokerReachable | None:
        """Why no link is ready; None: one is, or none has failed. Only reads."""
        links = list(self._links.values())
        failed = [link for link in links if link.reason]
        is_any_ready = any(link.state is LinkState.READY for link in links)
        return unreachable(failed) if failed and not is_any_ready else None

    def ready_broker(self, broker_id: int) -> Link | None:
        """A ready link to this broker, by whatever address it was made."""
        for link in self._links.values():
            if link.broker_id == broker_id and link.state is LinkState.READY:
                return link
        return None

    def take_waiting(self, has_moved: Callable[[Request], bool]) -> list[Request]:
        """Take what is better sent elsewhere off the links.

        That is what waits for a connection, or for the answer of a silent broker.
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

    # -- one link ---------------------------------------------------------------------------

    def open(self, link: Link, now_ms: int) -> None:
        """Begin to connect."""
        link.state = LinkState.OPENING
        self._await_greeting(link, now_ms, now_ms + self._config.connect_timeout_ms)
        self.effects.append(Open(link.address))

    def on_dialling(self, address: str, is_looking_up: Callable[[], bool]) -> None:
        """An `Open` is being carried out by a driver that looks names up."""
        self.link(address).is_looking_up = is_looking_up

    def on_opened(self, address: str) -> None:
        """The connection stands (or is about to): greet."""
        link = self._links.get(address)
        if link is not None and link.state is LinkState.OPENING:
            link.state = LinkState.GREETING
            frame = link.greeting(self._config.client_id, self._version)
            self.effects.append(Send(address, [frame]))

    def on_greeting(self, link: Link, body: object, error: BrokerError | None, now_ms: int) -> bool:
        """Judge the answer to the greeting; True when the link is now ready."""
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
                reason = f"{STRANGER} ({link.cluster_id}, not {ours})"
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
        """A message came damaged, or is none of a broker: a new connection gets all of them again.

        Whoever says the same in the place of a greeting twice is no broker.
        """
        if link.state is not LinkState.GREETING or isinstance(error, DamagedMessage):
            reason = f"{DAMAGED} ({error})"
        else:
            reason = f"does not speak ringlog's protocol ({error})"
            if link.reason == reason:
                link.fatal = NoBrokerReachable(f"{link.address} {reason}", hint="check the port")
        self.drop(link, reason, now_ms, close=True)

    def drop(self, link: Link, reason: str, now_ms: int, *, close: bool) -> None:
        """Back to IDLE. `close`: the connection still stands and has to go."""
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
        def look(now_ms: int) -> None:
            if now_ms >= end_ms:
                self._open_late(link, now_ms)
            else:
                self._await_greeting(link, now_ms, end_ms)
                self._on_slow(link, now_ms)

        link.timer = self._timers.at(min(now_ms + PATIENCE_MS, end_ms), look)

    def _open_late(self, link: Link, now_ms: int) -> None:
        wait_ms = self._config.connect_timeout_ms
        if link.state is LinkState.GREETING:
            reason = f"{ACCEPTS}, but no ringlog broker answered within {wait_ms} ms"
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
            f"the broker at {link.address} refuses this client ({ours}): {error.cause}",
            hint=error.hint or "install a client of the broker's version",
        )

    # -- which address next -----------------------------------------------------------------

    def candidates(self) -> list[Link]:
        """Links of every address known: to start from, and advertised."""
        advertised = [broker.endpoint for broker in self._metadata.brokers]
        addresses = dict.fromkeys([*self._config.bootstrap, *advertised])
        return [self.link(address) for address in addresses]

    def try_candidate(self, now_ms: int, wanted: Callable[[], bool]) -> RinglogError | None:
        """Open one more link, unless one was begun just now; look again soon.

        Args:
            now_ms: the monotonic clock.
            wanted: asked later whether anybody still waits for any broker.

        Returns:
            The error to give up with when no address can ever answer (before the first greeting
            only), else None.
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
            # The next call tries again: whoever answered may have been put right.
            link.fatal = None
        return error


def reasons(links: Iterable[Link]) -> tuple[tuple[str, str], ...]:
    """(address, reason) of each link; who advertises it, where nobody else named it."""
    return tuple((link.address, _reason(link)) for link in links)


def unreachable(links: Iterable[Link]) -> NoBrokerReachable:
    """The error that names each address with its reason."""
    links = list(links)
    return out_of_reach(reasons(links), advertised=any(one.advertised_by >= 0 for one in links))


def out_of_reach(rows: Sequence[tuple[str, str]], *, advertised: bool = False) -> NoBrokerReachable:
    """The same of (address, reason); `advertised`: only a broker names one of them."""
    text = "; ".join(f"{address}: {reason}" for address, reason in rows)
    if len(rows) != 1:
        text = f"no broker can be reached: {text}"
    hint = "check the address, and that `ringlog broker` runs there"
    if rows and all(reason.startswith(NO_LOOK_UP) for _, reason in rows):
        hint = "check the name, and this machine's name service (DNS, /etc/resolv.conf)"
    if any(reason.startswith((NO_FILE, NO_THREAD)) for _, reason in rows):
        hint = "this process is at a limit: let it hold less, or raise that (ulimit -n, ulimit -u)"
    if any(reason.startswith((NO_ANSWER, ACCEPTS)) for _, reason in rows):
        hint += "; its port for other brokers (peer_listen) answers no client"
    if any(reason.startswith(DAMAGED) for _, reason in rows):
        hint += "; a proxy, a network card or memory alters what passes through it"
    if any(reason.startswith(STRANGER) for _, reason in rows):
        hint += "; a client keeps to its cluster: if that was replaced, make a new client"
    if advertised:
        hint += "; what a broker advertises (--advertise) must be within reach of its clients"
    return NoBrokerReachable(text, reasons=tuple(rows), hint=hint)


def _reason(link: Link) -> str:
    reason = link.reason or (f"{NO_LOOK_UP} yet" if link.is_looking_up() else NO_ANSWER)
    who = link.advertised_by
    return reason if who < 0 else f"{reason} (broker {who} advertises this address)"
