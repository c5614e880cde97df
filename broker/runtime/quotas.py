"""Each user's use of their quota on this broker, over all connections and both protocols.

A byte rate is a token bucket that can go into debt. A request passes whole while there is no debt,
and the next ones wait until the debt is paid off. An idle user saves up at most `BURST_MS` of their
rate. A changed quota applies within `RECHECK_MS`, even to requests that are already waiting.
"""

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import NamedTuple

import msgspec

from ringlog.broker.runtime.interface import Timer
from ringlog.broker.runtime.links import Clock
from ringlog.client.errors import LimitExceeded
from ringlog.storage.shell import shell_command
from ringlog.storage.types import Quota

BURST_MS = 1_000
RECHECK_MS = 100
REMEMBERED_CONNECTIONS = 4096


class Turn(NamedTuple):
    """The end of a request's wait."""

    passed: bool
    """False if the wait timed out."""
    waited_ms: int


Resume = Callable[[Turn], None]
"""Continues a request after its wait. It must not raise."""


class _Waiting(msgspec.Struct):
    size_bytes: int
    then: Resume
    since_ms: int
    is_waiting: bool = True
    timer: Timer | None = None


class Throttle:
    """One user's byte rate in one direction. Reactor thread only."""

    def __init__(self, clock: Clock, rate: Callable[[], int]) -> None:
        self.rate = rate
        """Returns the bytes per second, or 0 for no limit."""
        self.waiting_bytes = 0
        self.throttled_ms = 0
        """The total time during which requests were waiting."""
        self._clock = clock
        self._debt_bytes = -float("inf")
        """Negative for saved-up credit. A new user starts with the full burst."""
        self._paid_ms = clock.monotonic_ms()
        self._waiting: dict[bytes, deque[_Waiting]] = {}
        """The waiting requests of each connection, oldest first."""
        self._turns: dict[bytes, int] = {}
        """When each connection last had its turn, least recent first."""
        self._is_serving = False

    def delay_ms(self) -> int:
        """Return how long a new request would wait if the rate stays the same."""
        self._pay()
        rate = self.rate()
        return max(0, ceil(1000 * (self._debt_bytes + self.waiting_bytes) / rate)) if rate else 0

    def charge(self, size_bytes: int) -> None:
        """Count bytes whose number was not known when their request passed."""
        self._pay()
        self._debt_bytes += size_bytes

    def acquire(
        self, sender: bytes, size_bytes: int, then: Resume, timeout_ms: int | None = None
    ) -> None:
        """Charge `size_bytes` and call `then` once there is no debt, which can be immediately.

        A connection's requests pass in order, and connections take turns. When a request times out,
        so do all others that its connection has waiting, and none of them is charged.
        """
        now_ms = self._clock.monotonic_ms()
        request = _Waiting(size_bytes, then, now_ms)
        self._waiting.setdefault(sender, deque()).append(request)
        self.waiting_bytes += size_bytes
        if not self._is_serving:
            self._serve()
        if timeout_ms is not None and request.is_waiting:
            request.timer = self._clock.call_at(now_ms + timeout_ms, partial(self._expire, sender))

    def _expire(self, sender: bytes) -> None:
        for request in self._waiting.pop(sender):
            self._end(request, passed=False)

    def _end(self, request: _Waiting, *, passed: bool) -> None:
        request.is_waiting = False
        self.waiting_bytes -= request.size_bytes
        if request.timer is not None:
            request.timer.cancel()
        request.then(Turn(passed, self._clock.monotonic_ms() - request.since_ms))

    def _serve(self, waited_ms: int = 0) -> None:
        self._is_serving = True
        self.throttled_ms += waited_ms
        while self._waiting:
            self._pay()
            if self._debt_bytes > 0:
                wait_ms = min(RECHECK_MS, ceil(1000 * self._debt_bytes / self.rate()))
                self._clock.call_at(self._paid_ms + wait_ms, partial(self._serve, wait_ms))
                return
            sender = min(self._waiting, key=lambda one: self._turns.get(one, 0))
            request = self._waiting[sender].popleft()
            if not self._waiting[sender]:
                del self._waiting[sender]
            self._note_turn(sender)
            self._debt_bytes += request.size_bytes
            self._end(request, passed=True)
        self._is_serving = False

    def _note_turn(self, sender: bytes) -> None:
        turns = self._turns
        number = next(reversed(turns.values()), 0) + 1
        turns.pop(sender, None)
        turns[sender] = number
        if len(turns) > REMEMBERED_CONNECTIONS:
            del turns[next(iter(turns))]

    def _pay(self) -> None:
        now_ms, rate = self._clock.monotonic_ms(), self.rate()
        debt_bytes = self._debt_bytes - (now_ms - self._paid_ms) * rate / 1000
        self._debt_bytes = max(debt_bytes, -rate * BURST_MS / 1000) if rate else -float("inf")
        self._paid_ms = now_ms


class Quotas:
    """The throttles and connection counts of all users. Reactor thread only."""

    def __init__(self, clock: Clock, quota_of: Callable[[str], Quota]) -> None:
        self.quota_of = quota_of
        self.throttles: dict[tuple[str, str], Throttle] = {}
        """By user and direction, which is `in` or `out`. Only users with a rate get one."""
        self.connections: Counter[str] = Counter()
        self.refused_connections: Counter[str] = Counter()
        self._clock = clock
        self.make_room: Callable[[str, bytes], bool] = lambda _user, _sender: False
        """Closes one of a user's optional connections for a new one, or returns False."""
        self._users: dict[bytes, str] = {}

    @property
    def waiting_bytes(self) -> int:
        """The size of all requests that are waiting for a throttle."""
        return sum(throttle.waiting_bytes for throttle in self.throttles.values())

    def throttle(self, user: str, direction: str) -> Throttle | None:
        """Return the throttle for `in` or `out`, or None if the user's bytes may simply pass."""

        def rate() -> int:
            quota = self.quota_of(user)
            return quota.bytes_in_per_second if direction == "in" else quota.bytes_out_per_second

        # One whose rate was removed stays in use, so that new requests cannot overtake its queue.
        throttle = self.throttles.get((user, direction))
        if throttle is None and rate():
            throttle = self.throttles[user, direction] = Throttle(self._clock, rate)
        return throttle

    def connect(self, user: str, sender: bytes) -> LimitExceeded | None:
        """Count a connection, or return the error with which to refuse it. Idempotent."""
        if sender in self._users:
            return None
        while 0 < (limit := self.quota_of(user).connections) <= self.connections[user]:
            if self.make_room(user, sender):
                continue
            self.refused_connections[user] += 1
            return LimitExceeded(
                f"user {user} has reached the quota of {limit} connections to this broker",
                hint="close some clients, or run: "
                + shell_command("ringlog quota set", user, connections="N"),
            )
        self._users[sender] = user
        self.connections[user] += 1
        return None

    def user_of(self, sender: bytes) -> str | None:
        """Return the user for whom a connection is counted."""
        return self._users.get(sender)

    def disconnect(self, sender: bytes) -> None:
        """Stop counting a connection. Does nothing if it is not counted."""
        if (user := self._users.pop(sender, None)) is not None:
            self.connections[user] -= 1
