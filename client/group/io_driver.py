"""The group's core on the client's IO thread, and the thread that polls beside it.

Owns the bridge between core and session, waiting for what the core does, and how a notice becomes
a call of the application's functions. Decides nothing.

Invariants:
    GA1 The core is touched with the consumer's lock held only; no code of the application runs
        then.
    GA2 The application is told on the thread that polls, a revocation before the partition is
        given back. What its function raises comes out of the call, and holds up nothing. One
        that is cut short is called again (`client.consumer.poller`, PO7).
"""

import contextlib
from collections.abc import Callable
from functools import partial

from ringlog.client.errors import ClientClosed, RinglogError
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.prefetch import Ahead
from ringlog.client.group.coordinator_client import Ask
from ringlog.client.group.member import TICK_MS, GroupCore
from ringlog.client.group.rebalance_listener import Callbacks, Notice, Offers
from ringlog.client.network.engine import Host, monotonic_ms
from ringlog.client.network.operations import Told, Until, Waits, is_cut
from ringlog.client.network.requests import Answer, Request


class GroupAgent:
    """See the module; an `Agent` of `network.io_thread`, and a `GroupSide` of `consumer.poller`."""

    def __init__(self, client: Host, agent: FetchAgent, core: GroupCore) -> None:
        self.core = core
        self.callbacks = Offers(core.member.is_taken)
        self._client = client
        self._agent = agent
        self._next_turn_ms: int | None = None

    # -- The IO thread -----------------------------------------------------------------------

    def turn(self, now_ms: int) -> int | None:
        """Send what is due (`Agent.turn`)."""
        if self._client.session.has_answers:
            return None  # a turn walks all partitions, and the next follows at once
        with self._agent.changed:
            asks = self.core.turn(now_ms)
            deadline_ms = self._next_turn_ms = self.core.next_deadline_ms(now_ms)
            if self.core.woke:
                self.core.woke = False
                self._agent.changed.notify_all()
        for ask in asks:
            self._client.session.submit(self._request(ask), now_ms)
        return deadline_ms

    def on_client_ended(self, error: RinglogError) -> None:
        """Nothing to do: the fetch agent wakes everybody who waits (`Agent.on_client_ended`)."""

    def _request(self, ask: Ask) -> Request:
        def on_done(answer: Answer, now_ms: int) -> None:
            with self._agent.changed:
                ask.on_answer(answer, now_ms)

        return Request(
            ask.route, ask.body, timeout_ms=ask.timeout_ms, on_done=on_done, look_ms=ask.look_ms
        )

    # -- Any other thread --------------------------------------------------------------------

    @property
    def attention(self) -> bool:
        """See `GroupSide`."""
        return self.core.attention

    @property
    def is_idle(self) -> bool:
        """See `GroupSide`."""
        return self.core.is_idle

    def turns_soon(self, now_ms: int) -> bool:
        """See `GroupSide`."""
        held, next_ms = self.core.held, self._next_turn_ms
        is_urgent = held.hurried or held.wants_turn
        return not is_urgent and next_ms is not None and next_ms <= now_ms + TICK_MS

    def nudge(self) -> None:
        """See `GroupSide`."""
        held = self.core.held
        is_back = self.core.is_shared and self.core.stock.ask()
        if held.ask() or is_back or held.wants_turn:
            held.wants_turn = False
            self.wake()

    def waited(self, time_ms: int) -> None:
        """See `GroupSide`."""
        self.core.stock.waited(time_ms)

    def attend(self, ahead: Ahead, *, again: bool = True) -> Waits[None]:
        """See `GroupSide`."""
        return self._tell(self.core.take_notice(ahead), self.callbacks.in_force(), again=again)

    def wake(self) -> None:
        """Make the IO thread take a turn, unless it has ended: that was its last."""
        with contextlib.suppress(ClientClosed):
            self._agent.wake()

    def wait_until(self, done: Callable[[], bool], until_ms: int) -> Waits[bool]:
        """Wait, with the lock held, until something is so; False: time was up, or nothing runs."""
        self.wake()
        while not done():
            if monotonic_ms() >= until_ms or self._agent.failure is not None:
                return False
            yield Until(until_ms)
        return True

    def _tell(self, notice: Notice | None, callbacks: Callbacks, *, again: bool) -> Waits[None]:
        if notice is None:
            return
        if notice.error is not None:
            raise notice.error
        try:
            if notice.assigned and callbacks.on_assign is not None:
                yield Told(partial(callbacks.on_assign, sorted(notice.assigned)))
            if notice.revoked and callbacks.on_revoke is not None:
                revoked = sorted(one.partition for one in notice.revoked)
                yield Told(partial(callbacks.on_revoke, revoked))
        except BaseException as error:
            (self._put_back if again and is_cut(error) else self._on_told)(notice)
            raise
        self._on_told(notice)

    def _put_back(self, notice: Notice) -> None:
        with self._agent.changed:
            self.core.notices.put_back(notice)
            self.core.attention = True

    def _on_told(self, notice: Notice) -> None:
        with self._agent.changed:
            for holding in notice.revoked:
                holding.is_reported = True
            self.core.held.hurried = True
        if notice.revoked:
            self._agent.wake()
