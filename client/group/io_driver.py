"""Run the group state machine on the I/O thread, and callbacks on the polling thread.

- `GroupCore` is accessed only under the consumer's lock, and no application code runs while that
  lock is held.
- Rebalance callbacks run on the polling thread, and `on_revoke` runs before the partition is
  released.
- An exception from a callback propagates to the caller and does not delay the rebalance. A callback
  that is interrupted by cancellation or Ctrl-C is called again.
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
    """Connects `GroupCore` to the I/O thread and, as a `GroupHooks`, to the poller."""

    def __init__(self, client: Host, agent: FetchAgent, core: GroupCore) -> None:
        self.core = core
        self.callbacks = Offers(core.member.is_taken)
        self._client = client
        self._agent = agent
        self._next_turn_ms: int | None = None

    # -- Called on the I/O thread ------------------------------------------------------------

    def turn(self, now_ms: int) -> int | None:
        """Submit the requests that are due, and return the next deadline."""
        if self._client.session.has_answers:
            return None  # a step visits every partition, and another iteration follows at once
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
        """Do nothing, because the fetch driver already wakes every waiting thread."""

    def _request(self, ask: Ask) -> Request:
        def on_done(answer: Answer, now_ms: int) -> None:
            with self._agent.changed:
                ask.on_answer(answer, now_ms)

        return Request(
            ask.route, ask.body, timeout_ms=ask.timeout_ms, on_done=on_done, look_ms=ask.look_ms
        )

    # -- Called on any other thread ----------------------------------------------------------

    @property
    def attention(self) -> bool:
        """Whether the group has an event for the polling thread to handle."""
        return self.core.attention

    @property
    def is_idle(self) -> bool:
        """Whether the member has no subscription and no event left to report."""
        return self.core.is_idle

    def turns_soon(self, now_ms: int) -> bool:
        """Return True if the I/O thread will run within one tick and nothing is urgent."""
        held, next_ms = self.core.held, self._next_turn_ms
        is_urgent = held.hurried or held.wants_turn
        return not is_urgent and next_ms is not None and next_ms <= now_ms + TICK_MS

    def nudge(self) -> None:
        """Note that the application wants records, and wake the I/O thread if that matters."""
        held = self.core.held
        is_back = self.core.is_shared and self.core.stock.ask()
        if held.ask() or is_back or held.wants_turn:
            held.wants_turn = False
            self.wake()

    def waited(self, time_ms: int) -> None:
        """Note that a call waited `time_ms` and received no records."""
        self.core.stock.waited(time_ms)

    def attend(self, ahead: Ahead, *, again: bool = True) -> Waits[None]:
        """Take the next group event, and return the operation that runs its callbacks."""
        return self._tell(self.core.take_notice(ahead), self.callbacks.in_force(), again=again)

    def wake(self) -> None:
        """Wake the I/O thread, unless it has already stopped."""
        with contextlib.suppress(ClientClosed):
            self._agent.wake()

    def wait_until(self, done: Callable[[], bool], until_ms: int) -> Waits[bool]:
        """Wait until `done()` is true. The caller holds the consumer's lock.

        Return False if the deadline passes or the client fails first.
        """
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
