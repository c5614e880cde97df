"""Gives the appends of other brokers a limited time in each iteration of the event loop.

All peers share one socket, so a heartbeat can only be reached by reading the appends before it.
Reading is cheap and handling is not. Appends therefore wait here once their time is used up, and
the reading goes on. The senders' budgets (`replication.peer_budget`) limit what can wait.

A connection's messages stay in order, and connections take turns.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence

from ringlog.broker.runtime.links import Clock
from ringlog.storage.types import Buffer

APPENDS_MS_PER_ITERATION = 100


class AppendInbox:
    """The messages that have been read from bulk links, but not handled. Reactor thread only."""

    def __init__(self, clock: Clock, handle: Callable[[bytes, Sequence[Buffer]], object]) -> None:
        self._clock = clock
        self._handle = handle
        self._waiting: OrderedDict[bytes, deque[Sequence[Buffer]]] = OrderedDict()
        self._end_ms = 0

    def begin_iteration(self) -> None:
        """Start the time during which appends are handled as they are read."""
        self._end_ms = self._clock.monotonic_ms() + APPENDS_MS_PER_ITERATION

    def holds_back(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        """Keep a message for later, or return False if the caller should handle it now."""
        if connection in self._waiting:
            self._waiting[connection].append(frames)
            return True
        has_payload = len(frames) > 1
        if not has_payload:
            return False
        if not self._waiting:
            if self._clock.monotonic_ms() < self._end_ms:
                return False
            # This timer still runs in the iteration whose time is used up, so it only sets another.
            self._clock.call_at(0, self._schedule)
        self._waiting[connection] = deque([frames])
        return True

    def _schedule(self) -> None:
        self._clock.call_at(self._clock.monotonic_ms(), self._handle_some)

    def _handle_some(self) -> None:
        end_ms = self._clock.monotonic_ms() + APPENDS_MS_PER_ITERATION
        while self._waiting:
            connection, messages = self._waiting.popitem(last=False)
            frames = messages.popleft()
            if messages:
                self._waiting[connection] = messages
            self._handle(connection, frames)
            if self._waiting and self._clock.monotonic_ms() >= end_ms:
                self._schedule()
                return
