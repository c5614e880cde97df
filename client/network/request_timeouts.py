"""Request deadlines, attempt timeouts and detection of unresponsive brokers.

- A broker with an overdue response is marked *silent* until any message arrives from it. This
  applies to all requests in flight on that connection.
- An overdue request is not resent at once, because the broker may only be slow. The client
  refreshes its metadata every `leader_check_ms`, and lets the attempt run until it times out.
- Timeouts are extended while a message is being transferred on the connection, since a retry would
  queue behind it. The extension ends at `Request.hard_timeout_ms`, or when a request sent after the
  timeout gets a response, which shows that bandwidth is not the cause.
- Group heartbeats get no extension. Their arrival keeps the member alive even without a response.
- If a request expires before its payload has been transmitted, the connection is closed. There is
  no other way to remove it from ZeroMQ's queue, where it would hold memory and delay others.
"""

from collections.abc import Callable

from ringlog.client.errors import DeadlineExceeded, RinglogError
from ringlog.client.network.connection import Link
from ringlog.client.network.pool import LinkPool, unreachable
from ringlog.client.network.requests import Request
from ringlog.client.network.traffic import FEW_BYTES, Transit
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.runtime.timers import Timers

AGAIN_MS = 500
"""How often an overdue request checks whether a transfer is still in progress."""

STUCK = "the connection was closed because a request timed out before it was fully sent"

Look = Callable[[str, int], Transit]
"""Returns the transfer state of a connection, given (address, now_ms)."""


def no_answer(address: str) -> DeadlineExceeded:
    """Return the error for an attempt that got no response in time."""
    return DeadlineExceeded(
        f"no response from {address}",
        hint="the broker is hung, overloaded or unreachable: check its log",
    )


def outran(address: str) -> DeadlineExceeded:
    """Return the error for records that timed out because the connection is too slow."""
    return DeadlineExceeded(
        f"records are being sent faster than the connection to {address} can carry them",
        hint="send less, use compression or raise delivery_timeout_ms; a smaller "
        "buffer_memory makes send() block instead",
    )


def no_transit(_address: str, _now_ms: int) -> Transit:
    """Report no transfer in progress, for transports that deliver messages instantly."""
    return Transit()


class _Respite:
    """The state for deciding whether to extend one timeout."""

    __slots__ = ("is_moving", "newest_id")

    def __init__(self) -> None:
        self.is_moving = False
        self.newest_id: int | None = None
        """The highest correlation id sent on the connection at the time of the first check."""


class LateAnswers:
    """The deadline and attempt timers of a `NetworkClient`'s requests."""

    __slots__ = ("_on_ended", "_on_expired", "_on_late", "_pool", "_timers", "_transit")

    def __init__(
        self,
        timers: Timers,
        pool: LinkPool,
        transit: Look,
        *,
        on_late: Callable[[Request, int], None],
        on_ended: Callable[[Request, int], None],
        on_expired: Callable[[Request, RinglogError], None],
    ) -> None:
        """Store the callbacks.

        `on_late` is called repeatedly while a response is overdue. `on_ended` is called when an
        attempt times out, and `on_expired` when the whole request does. Before those two, the
        request is removed from its connection.
        """
        self._timers = timers
        self._pool = pool
        self._transit = transit
        self._on_late = on_late
        self._on_ended = on_ended
        self._on_expired = on_expired

    def begin(self, request: Request, now_ms: int) -> None:
        """Start the timer for a request's overall deadline."""
        last_ms = None if request.most_ms is None else now_ms + request.most_ms

        def check(now_ms: int, respite: _Respite | None = None) -> None:
            respite = respite or _Respite()
            if (last_ms is None or now_ms < last_ms) and self._waits(request, respite, now_ms):
                again_ms = min(now_ms + AGAIN_MS, last_ms or now_ms + AGAIN_MS)
                request.timer = self._timers.at(again_ms, lambda now: check(now, respite))
            else:
                self._expire(request, now_ms)

        request.timer = self._timers.at(now_ms + request.timeout_ms, check)

    def expect(self, link: Link, request: Request, now_ms: int) -> None:
        """Start the timer for an attempt that has just been sent."""
        number = request.correlation_id
        late_ms, end_ms = now_ms + request.late_ms, now_ms + request.patience_ms
        respite = _Respite()

        def check(now_ms: int) -> None:
            if number not in link.in_flight:
                return
            if now_ms >= late_ms:
                link.is_silent = True
                self._on_late(request, now_ms)
            if now_ms >= end_ms and self._waits(request, respite, now_ms):
                request.attempt_timer = self._timers.at(now_ms + request.look_ms, check)
            elif now_ms >= end_ms:
                del link.in_flight[number]
                request.lost = True
                self._on_ended(request, now_ms)
            else:
                again_ms = min(now_ms + request.look_ms, end_ms)
                request.attempt_timer = self._timers.at(again_ms, check)

        if request.attempt_timer is not None:
            request.attempt_timer.cancel()
        request.attempt_timer = self._timers.at(min(late_ms, end_ms), check)

    def watch(self, request: Request, on_look: Callable[[bool], None], now_ms: int) -> None:
        """Periodically report whether a transfer is delaying a request that is sent only once."""
        respite = _Respite()

        def check(now_ms: int) -> None:
            on_look(self._waits(request, respite, now_ms))
            request.attempt_timer = self._timers.at(now_ms + AGAIN_MS, check)

        held_ms = getattr(request.body, "max_wait_ms", 0)
        request.attempt_timer = self._timers.at(now_ms + held_ms + AGAIN_MS, check)

    def leave_link(self, request: Request) -> None:
        """Remove an in-flight request from its connection, and mark it as lost."""
        if (link := self._link_of(request)) is not None:
            del link.in_flight[request.correlation_id]
            request.lost = True

    def _link_of(self, request: Request) -> Link | None:
        link = self._pool.known(request.address)
        return link if link is not None and request.correlation_id in link.in_flight else None

    def _waits(self, request: Request, respite: _Respite, now_ms: int) -> bool:
        """Return True if a transfer in progress explains the missing response."""
        link = self._link_of(request)
        if link is None or request.api is ApiKey.GROUP_HEARTBEAT:
            return False
        if respite.newest_id is None:
            respite.newest_id = max(link.answered_id, *link.in_flight)
        transit = self._transit(link.address, now_ms)
        was_moving, respite.is_moving = respite.is_moving, transit.is_arriving or transit.is_leaving
        # Allow one more check after a transfer ends, because the response may be the next message.
        return (respite.is_moving or was_moving) and link.answered_id <= respite.newest_id

    def _expire(self, request: Request, now_ms: int) -> None:
        link = self._link_of(request)
        self.leave_link(request)
        why = request.last_error
        if why is None and request.sent:
            why = no_answer(request.address)
        elif why is None:
            why = unreachable(self._pool.candidates())
        is_stuck = False
        if link is not None and request.frames:
            transit = self._transit(link.address, now_ms)
            is_stuck = transit.unsent_bytes > _bytes_behind(link, request) + FEW_BYTES
            request.outran = is_stuck and transit.is_leaving
        if request.outran:
            why = outran(request.address)
        text = f"{request.api.name} timed out after {request.timeout_ms} ms: {why.cause}"
        error = DeadlineExceeded(text, hint=why.hint)
        error.__cause__ = request.last_error
        self._on_expired(request, error)
        if link is not None and is_stuck:
            self._pool.drop(link, STUCK, now_ms, close=True)


def _bytes_behind(link: Link, request: Request) -> int:
    later = (one for number, one in link.in_flight.items() if number > request.correlation_id)
    return sum(len(frame) for one in later for frame in one.frames)
