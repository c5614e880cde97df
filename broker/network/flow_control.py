"""Flow control: limits on each client's pending requests and buffered responses.

ZeroMQ's own limits count messages and drop them silently, so the broker enforces its own limits in
bytes. A session holds the counters and the response queue of one client. It exists only while the
client has requests or responses pending.

- A session has at most `max_session_requests` requests in progress, of `max_session_bytes` in
  total. All sessions together have at most `max_request_bytes`. Another broker may have
  `max_waiting_fetches` more, since its one connection carries the long polls of share consumers.
- While unread requests take twice `max_request_bytes`, large ones are rejected as they are read.
  That is much faster than serving them, and their senders back off.
- A session with `max_session_outbound_bytes` of unsent responses gets no records, and its new
  requests are rejected. Another 2 * `max_message_bytes` are buffered, for the last batch that was
  allowed and the responses after it. A single larger response is also accepted. Anything more is
  dropped and counted.
- The second half of `max_outbound_bytes` is reserved for clients that have read all their
  responses. Each gets a share so small that only batches larger than the share can fill it. At the
  limit these clients get no records, but their other requests are still served.
- Responses to one client are sent in order. `retry` sends queued responses as soon as the network
  accepts them. A client that accepted none between two sweeps is only retried by `sweep`, so that
  stalled clients cost little.
"""

import collections
from collections.abc import Callable, Container, Sequence
from typing import Protocol

import msgspec

from ringlog.broker.config.broker import BrokerConfig
from ringlog.client.errors import BrokerError, Busy, InvalidRequest
from ringlog.storage.types import Buffer

LARGE_REQUEST_BYTES = 16 << 10
"""Rejecting a smaller request, such as a heartbeat, would free too little memory."""

REPLY_OVERHEAD_BYTES = 512
"""Bytes added to the size of each buffered response, so that empty responses count too."""


class PeerBlocked(Exception):
    """The client's send queue is full. Retry later."""


class PeerGone(Exception):
    """The client is not connected."""


class Transit(Protocol):
    """A response that was handed to the network layer and may still occupy memory."""

    @property
    def done(self) -> bool:
        """True once the response's memory has been released."""


Transmit = Callable[[bytes, Sequence[Buffer]], Transit | None]
"""A function that sends frames to a client, or raises PeerBlocked or PeerGone.

It returns a `Transit` if the response has to be tracked until it is sent, and otherwise None.
"""


class Drops(msgspec.Struct):
    """The number of dropped responses, by reason."""

    vanished: int = 0
    outbound_full: int = 0


class _Waiting(msgspec.Struct):
    frames: Sequence[Buffer]
    size_bytes: int


class _InTransit(msgspec.Struct):
    transit: Transit
    size_bytes: int


class Session(msgspec.Struct):
    """The pending requests and responses of one client."""

    requests: int = 0
    request_bytes: int = 0
    outbound_bytes: int = 0
    waiting: collections.deque[_Waiting] = msgspec.field(default_factory=collections.deque)
    in_transit: collections.deque[_InTransit] = msgspec.field(default_factory=collections.deque)


class Sessions:
    """The sessions of all clients with pending requests or responses. Reactor thread only."""

    def __init__(
        self,
        config: BrokerConfig,
        transmit: Transmit,
        brokers: Container[bytes] = (),
        unread_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        """`brokers` holds the peers that are the internal clients of other brokers."""
        self._brokers = brokers
        self._unread_bytes = unread_bytes
        self._config = config
        self._transmit = transmit
        self._drop_limit_bytes = config.max_session_outbound_bytes + 2 * config.max_message_bytes
        # The shares add up to a quarter of the limit. That leaves the last quarter for headers and
        # for batches larger than a share.
        self._share_bytes = max(1, config.max_outbound_bytes // 4 // config.max_connections)
        self._sessions: dict[bytes, Session] = {}
        self._with_unsent: set[bytes] = set()
        self._draining: set[bytes] = set()
        """Clients with queued responses that, since the last sweep, accepted one or first blocked.
        """
        self.request_bytes = 0
        self.outbound_bytes = 0
        self.refused = 0
        self.drops = Drops()

    def __len__(self) -> int:
        """Return the number of sessions."""
        return len(self._sessions)

    @property
    def has_unsent_replies(self) -> bool:
        """True if responses are queued or in transit, so that `sweep` should be called soon."""
        return bool(self._with_unsent)

    @property
    def should_retry(self) -> bool:
        """True if `retry` should be called as soon as the network can accept more data."""
        return bool(self._draining)

    def admit(self, peer: bytes, size_bytes: int) -> BrokerError | None:
        """Count a request against the limits, or return the error with which to reject it.

        Call `finish` when an admitted request is complete.
        """
        session = self._sessions.get(peer)
        if session is None:
            session = self._sessions[peer] = Session()
        elif session.in_transit:
            self._release(peer, session)  # a fast reader can use up its limit between two sweeps
        refusal = self._refusal(peer, session, size_bytes)
        if refusal is not None:
            self.refused += 1
            self._forget_if_idle(peer, session)
            return refusal
        session.requests += 1
        session.request_bytes += size_bytes
        self.request_bytes += size_bytes
        return None

    def finish(self, peer: bytes, size_bytes: int) -> None:
        """Stop counting an admitted request, whether or not it got a response."""
        session = self._sessions[peer]
        session.requests -= 1
        session.request_bytes -= size_bytes
        self.request_bytes -= size_bytes
        assert session.requests >= 0, "a request was finished twice"
        assert session.request_bytes >= 0, "more request bytes were released than admitted"
        self._forget_if_idle(peer, session)

    def available_bytes(self, peer: bytes) -> int:
        """Return how many bytes can be sent to `peer` now without the response being dropped."""
        session = self._sessions.get(peer)
        used = session.outbound_bytes if session is not None else 0
        cap = self._config.max_outbound_bytes
        available = cap // 2 - self.outbound_bytes
        if not used:
            available = max(available, min(self._share_bytes, cap - self.outbound_bytes))
        return max(0, min(available, self._config.max_session_outbound_bytes - used))

    def slow_readers(self) -> list[bytes]:
        """Return the clients with unsent responses, if half of `max_outbound_bytes` is in use."""
        is_short = self.outbound_bytes >= self._config.max_outbound_bytes // 2
        return list(self._with_unsent) if is_short else []

    def send(self, peer: bytes, frames: Sequence[Buffer]) -> bool:
        """Send a response, or queue it if the client is blocked. Return False if it is dropped."""
        size_bytes = REPLY_OVERHEAD_BYTES + sum(map(len, frames))
        session = self._sessions.get(peer)
        if session is not None and session.outbound_bytes:
            most_bytes = self._drop_limit_bytes - size_bytes
            if session.outbound_bytes > most_bytes:
                self._release(peer, session)
            if session.outbound_bytes > max(0, most_bytes):
                self.drops.outbound_full += 1
                return False
            if session.waiting:
                self._enqueue(peer, _Waiting(frames, size_bytes))
                return True
        try:
            transit = self._transmit(peer, frames)
        except PeerBlocked:
            self._enqueue(peer, _Waiting(frames, size_bytes))
            return True
        except PeerGone:
            self.drops.vanished += 1
            is_sent = False
        else:
            is_sent = True
            if transit is not None:
                self._track_transit(peer, transit, size_bytes)
        if session is not None:
            self._forget_if_idle(peer, session)
        return is_sent

    def sweep(self) -> None:
        """Retry all queued responses and release the sent ones. Call while `has_unsent_replies`."""
        self._draining.clear()
        for peer in list(self._with_unsent):
            self._advance(peer)

    def retry(self) -> None:
        """Retry the queued responses of the clients that are still reading."""
        for peer in list(self._draining):
            self._advance(peer)

    def _refusal(self, peer: bytes, session: Session, size_bytes: int) -> BrokerError | None:
        config = self._config
        if size_bytes > config.max_session_bytes:
            return InvalidRequest(
                f"the request has {size_bytes} bytes; the limit is {config.max_session_bytes}",
                hint="send fewer batches at once, or raise max_session_bytes on the broker",
            )
        if session.requests >= config.max_session_requests and (
            peer not in self._brokers
            or session.requests >= config.max_session_requests + config.max_waiting_fetches
        ):
            return _busy("pending requests on this connection", "max_session_requests", config)
        if session.request_bytes + size_bytes > config.max_session_bytes:
            return _busy(
                "bytes of pending requests on this connection", "max_session_bytes", config
            )
        if self.request_bytes + size_bytes > config.max_request_bytes:
            return _busy(
                "bytes of pending requests on all connections", "max_request_bytes", config
            )
        if (
            size_bytes >= LARGE_REQUEST_BYTES
            and self._unread_bytes() > 2 * config.max_request_bytes
        ):
            return Busy(
                "the broker is overloaded: its unread requests exceed twice max_request_bytes",
                hint="try again in a moment; if this lasts, send less or add brokers",
            )
        return self._outbound_refusal(session)

    def _outbound_refusal(self, session: Session) -> Busy | None:
        config = self._config
        if session.outbound_bytes >= config.max_session_outbound_bytes:
            return _busy(
                "bytes of unread responses on this connection",
                "max_session_outbound_bytes",
                config,
            )
        cap = config.max_outbound_bytes
        # A client without unsent responses is admitted even somewhat over the limit, because the
        # last batch that was allowed may have exceeded it.
        if self.outbound_bytes >= (
            cap // 2 if session.outbound_bytes else cap + 2 * config.max_message_bytes
        ):
            return _busy(
                "bytes of unread responses on all connections", "max_outbound_bytes", config
            )
        return None

    def _advance(self, peer: bytes) -> None:
        session = self._sessions[peer]
        self._release(peer, session)
        self._push(peer, session)
        if not session.waiting and not session.in_transit:
            self._with_unsent.discard(peer)
        self._forget_if_idle(peer, session)

    def _enqueue(self, peer: bytes, waiting: _Waiting) -> None:
        session = self._sessions.setdefault(peer, Session())
        if not session.waiting:
            self._draining.add(peer)
        session.waiting.append(waiting)
        self._add_outbound(session, waiting.size_bytes)
        self._with_unsent.add(peer)

    def _track_transit(self, peer: bytes, transit: Transit, size_bytes: int) -> None:
        session = self._sessions.setdefault(peer, Session())
        session.in_transit.append(_InTransit(transit, size_bytes))
        self._add_outbound(session, size_bytes)
        self._with_unsent.add(peer)

    def _push(self, peer: bytes, session: Session) -> None:
        while session.waiting:
            head = session.waiting[0]
            try:
                transit = self._transmit(peer, head.frames)
            except PeerBlocked:
                return
            except PeerGone:
                self.drops.vanished += len(session.waiting)
                self._add_outbound(session, -sum(one.size_bytes for one in session.waiting))
                session.waiting.clear()
                break
            session.waiting.popleft()
            self._add_outbound(session, -head.size_bytes)
            if transit is not None:
                self._track_transit(peer, transit, head.size_bytes)
            self._draining.add(peer)
        self._draining.discard(peer)

    def _release(self, peer: bytes, session: Session) -> None:
        while session.in_transit and session.in_transit[0].transit.done:
            self._add_outbound(session, -session.in_transit.popleft().size_bytes)
        if not session.waiting and not session.in_transit:
            self._with_unsent.discard(peer)

    def _add_outbound(self, session: Session, size_bytes: int) -> None:
        session.outbound_bytes += size_bytes
        self.outbound_bytes += size_bytes

    def _forget_if_idle(self, peer: bytes, session: Session) -> None:
        if not (session.requests or session.waiting or session.in_transit):
            self._sessions.pop(peer, None)


def _busy(what: str, name: str, config: BrokerConfig) -> Busy:
    return Busy(
        f"too many {what}: the limit is {getattr(config, name)}",
        hint=f"wait for responses before sending more requests, or raise {name} on the broker",
    )
