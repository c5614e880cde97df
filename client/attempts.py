"""The requests of a session that are not answered: their attempts, the pauses between, their end.

Owns what each of them waits for. Must not know where a request goes, or what a reply means.

Invariants:
    ATT1 A request is answered once. From then on it waits for nothing, and is sent no more.
    ATT2 An attempt that failed is followed by a pause, or, with `retry=False`, by the answer.
    ATT3 No two attempts have the same correlation id.
    ATT4 A heartbeat that got no answer is not held back again: its member's session runs out.
"""

import random
from collections.abc import Callable

from msgspec import structs

from ringlog.client.errors import InvalidArgument, RinglogError, UnsupportedVersion
from ringlog.client.group_messages import GroupHeartbeatRequest
from ringlog.client.late_answers import LateAnswers, Look, no_answer
from ringlog.client.links import Link
from ringlog.client.pool import Answered, LinkPool, Send
from ringlog.client.requests import Answer, Request
from ringlog.client.retry import Backoff
from ringlog.client.timers import TimedCall, Timers

OnRequest = Callable[[Request, int], None]
"""(request, now_ms)."""


class Attempts:
    """See the module. Driven by the session that owns it."""

    def __init__(
        self,
        timers: Timers,
        pool: LinkPool,
        transit: Look,
        *,
        backoff: Backoff,
        rng: random.Random,
        client_version: str,
        on_due: OnRequest,
        on_late: OnRequest,
    ) -> None:
        """`on_due`: a pause is over; `on_late`: an answer is late, and still waited for."""
        self._timers = timers
        self._pool = pool
        self._backoff = backoff
        self._rng = rng
        self._version = client_version
        self._on_due = on_due
        self._open: dict[Request, None] = {}
        """Every request that is not answered, wherever it stands."""
        self.unrouted: dict[Request, None] = {}
        """Those that wait for a place to go; the session puts them here."""
        self.pausing: dict[Request, TimedCall] = {}
        self._last_id = 0
        self._late = LateAnswers(
            timers,
            pool,
            transit,
            on_late=on_late,
            on_ended=self._on_ended,
            on_expired=self.give_up,
        )

    def begin(self, request: Request, now_ms: int) -> None:
        """Its time runs from now."""
        self._open[request] = None
        self._late.begin(request, now_ms)

    def send(self, link: Link, request: Request, now_ms: int) -> None:
        """Make one attempt, on a link that is ready."""
        if request.done:
            return
        self._last_id += 1
        request.correlation_id, request.address = self._last_id, link.address
        if request.lost and isinstance(request.body, GroupHeartbeatRequest):
            request.body = structs.replace(request.body, wait_ms=0)  # ATT4
        try:
            frames = link.encode(request, self._version)
        except (UnsupportedVersion, InvalidArgument) as error:
            self.give_up(request, error)
            return
        request.attempts += 1
        request.sent = True
        self._pool.effects.append(Send(link.address, frames))
        link.in_flight[request.correlation_id] = request
        if request.retry:
            self._late.expect(link, request, now_ms)
        elif request.on_look is not None:
            self._late.watch(request, request.on_look, now_ms)

    def failed(
        self, request: Request, error: RinglogError, now_ms: int, *, after_ms: int = 0
    ) -> None:
        """An attempt has failed; the next one is not due before `after_ms`."""
        request.last_error = error
        if request.done:
            return
        if not request.retry:
            self.give_up(request, error)
            return
        pause_ms = self._backoff.pause_ms(max(1, request.attempts), self._rng)
        again_ms = max(now_ms + pause_ms, after_ms)
        self.pausing[request] = self._timers.at(again_ms, lambda now: self._resume(request, now))

    def end_wait(self, request: Request) -> None:
        """It waits no longer, for a place or in a pause."""
        self.unrouted.pop(request, None)
        if (pause := self.pausing.pop(request, None)) is not None:
            pause.cancel()

    def withdraw(self, request: Request, error: RinglogError) -> None:
        """Take it off its link, and answer it with `error`."""
        self._late.leave_link(request)
        self.give_up(request, error)

    def give_up(self, request: Request, error: RinglogError) -> None:
        """Answer it with `error`, and with what is known of its attempts."""
        answer = Answer(error=error, sent=request.sent, lost=request.lost, address=request.address)
        self.finish(request, answer)

    def give_up_all(self, error: RinglogError) -> None:
        """The same with every one."""
        for request in list(self._open):
            self.give_up(request, error)

    def finish(self, request: Request, answer: Answer) -> None:
        """Answer it, unless it has its answer."""
        self._open.pop(request, None)
        self.end_wait(request)
        if not request.done:
            request.done = True
            request.frames = ()
            request.cancel_timers()
            self._pool.effects.append(Answered(request, answer))

    def _on_ended(self, request: Request, now_ms: int) -> None:
        self.failed(request, no_answer(request.address), now_ms)

    def _resume(self, request: Request, now_ms: int) -> None:
        request.hops = 0
        self._on_due(request, now_ms)
