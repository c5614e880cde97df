"""Answers that do not come: when to look who leads instead, and when an attempt has ended.

Owns the times of a request and of its attempts, and which broker counts as silent. Must not know
where a request may go instead: `session` does.

Invariants:
    LA1 A broker that is late with an answer counts as silent until anything comes from it. What one
        request has found out holds for all that it owes answers to.
    LA2 A broker that is only slow is not asked again for that: others are asked who leads, once in
        `look_ms`, and the attempt has its whole time.
    LA3 No time ends while a message is moving over the request's connection: asked again, it would
        stand behind that. It does end once something is answered that was asked after it was up,
        for then the link is not to blame; and at `Request.most_ms`. Heartbeats of a member are
        sent again as ever: that they arrive keeps it in its group, answered or not.
    LA4 A payload whose time ends before it has left takes its connection with it: nothing else
        takes it out of zmq's queue, where it would hold memory and stand before what still counts.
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
"""How often a request whose time is up looks whether its link is still at work."""

STUCK = "the connection was given up: a request's time ended before it had left"

Look = Callable[[str, int], Transit]
"""(address, now_ms): how that connection stands."""


def no_answer(address: str) -> DeadlineExceeded:
    """What is said of an attempt that has ended, and of a call whose time is up before."""
    return DeadlineExceeded(
        f"no answer from {address}",
        hint="that broker hangs, is too slow, or cannot be reached any more: look at its log",
    )


def outran(address: str) -> DeadlineExceeded:
    """What is said of records for which a link was too slow."""
    return DeadlineExceeded(
        f"more is sent to {address} than the link carries",
        hint="send less, compress, or raise delivery_timeout_ms; with a smaller buffer_memory "
        "send() waits instead",
    )


def no_transit(_address: str, _now_ms: int) -> Transit:
    """For connections on which a message is never amid its way."""
    return Transit()


class _Respite:
    """Of a request that is watched, or whose time is up."""

    __slots__ = ("is_moving", "newest_id")

    def __init__(self) -> None:
        self.is_moving = False
        self.newest_id: int | None = None
        """What had been asked on its link by then."""


class LateAnswers:
    """See the module. Driven by the session that owns it."""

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
        """Call `on_late(request, now_ms)` while its answer is late, and `on_ended` at its end.

        The request is off its link then, as it is for `on_expired`, at the end of its whole time.
        """
        self._timers = timers
        self._pool = pool
        self._transit = transit
        self._on_late = on_late
        self._on_ended = on_ended
        self._on_expired = on_expired

    def begin(self, request: Request, now_ms: int) -> None:
        """The whole time of a request begins."""
        last_ms = None if request.most_ms is None else now_ms + request.most_ms

        def look(now_ms: int, respite: _Respite | None = None) -> None:
            respite = respite or _Respite()
            if (last_ms is None or now_ms < last_ms) and self._waits(request, respite, now_ms):
                again_ms = min(now_ms + AGAIN_MS, last_ms or now_ms + AGAIN_MS)
                request.timer = self._timers.at(again_ms, lambda now: look(now, respite))
            else:
                self._expire(request, now_ms)

        request.timer = self._timers.at(now_ms + request.timeout_ms, look)

    def expect(self, link: Link, request: Request, now_ms: int) -> None:
        """An attempt has just left on `link`."""
        number = request.correlation_id
        late_ms, end_ms = now_ms + request.late_ms, now_ms + request.patience_ms
        respite = _Respite()

        def look(now_ms: int) -> None:
            if number not in link.in_flight:
                return
            if now_ms >= late_ms:
                link.is_silent = True
                self._on_late(request, now_ms)
            if now_ms >= end_ms and self._waits(request, respite, now_ms):
                request.attempt_timer = self._timers.at(now_ms + request.look_ms, look)
            elif now_ms >= end_ms:
                del link.in_flight[number]
                request.lost = True
                self._on_ended(request, now_ms)
            else:
                again_ms = min(now_ms + request.look_ms, end_ms)
                request.attempt_timer = self._timers.at(again_ms, look)

        if request.attempt_timer is not None:
            request.attempt_timer.cancel()
        request.attempt_timer = self._timers.at(min(late_ms, end_ms), look)

    def watch(self, request: Request, on_look: Callable[[bool], None], now_ms: int) -> None:
        """Its only attempt has just left: tell again and again whether the link holds it up."""
        respite = _Respite()

        def look(now_ms: int) -> None:
            on_look(self._waits(request, respite, now_ms))
            request.attempt_timer = self._timers.at(now_ms + AGAIN_MS, look)

        held_ms = getattr(request.body, "max_wait_ms", 0)
        request.attempt_timer = self._timers.at(now_ms + held_ms + AGAIN_MS, look)

    def leave_link(self, request: Request) -> None:
        """Take a request off the connection it waits on for its answer."""
        if (link := self._link_of(request)) is not None:
            del link.in_flight[request.correlation_id]
            request.lost = True

    def _link_of(self, request: Request) -> Link | None:
        link = self._pool.known(request.address)
        return link if link is not None and request.correlation_id in link.in_flight else None

    def _waits(self, request: Request, respite: _Respite, now_ms: int) -> bool:
        """Whether its link explains that a request has no answer: it waits on then (LA3)."""
        link = self._link_of(request)
        if link is None or request.api is ApiKey.GROUP_HEARTBEAT:
            return False
        if respite.newest_id is None:
            respite.newest_id = max(link.answered_id, *link.in_flight)
        transit = self._transit(link.address, now_ms)
        was_moving, respite.is_moving = respite.is_moving, transit.is_arriving or transit.is_leaving
        # One more look behind the end of a message: the answer may be the next.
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
        text = f"{request.api.name} did not end within {request.timeout_ms} ms: {why.cause}"
        error = DeadlineExceeded(text, hint=why.hint)
        error.__cause__ = request.last_error
        self._on_expired(request, error)
        if link is not None and is_stuck:
            self._pool.drop(link, STUCK, now_ms, close=True)


def _bytes_behind(link: Link, request: Request) -> int:
    later = (one for number, one in link.in_flight.items() if number > request.correlation_id)
    return sum(len(frame) for one in later for frame in one.frames)
