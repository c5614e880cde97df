"""Hands out the calls that a group's rate allows, evenly spaced and to the members in turn.

A member asks only when it has a record and a free handler. So the members that have work share the
rate, and a slow, idle or dead member keeps no part of it. Nothing here is persisted, so a new
coordinator may grant its first permit early.
"""

from functools import partial

from ringlog.broker.groups.state.group import Group
from ringlog.broker.runtime.interface import Reply, Runtime, Timer
from ringlog.client.protocol.rates import GRANT_MS, PermitRequest, PermitResponse, interval_ms

MARGIN = 1.04
"""Stretches the interval. Calls reach a service with uneven delays, so at exactly the rate, some of
its seconds would see one call too many."""
CATCH_UP_MS = 10
"""A grant that is late by up to this time does not delay the next grant."""
MAX_WAIT_MS = 5_000
LIMITING_MS = 2_000
"""The rate counts as the group's limit for this long after a member has waited, unless the members
have lately left this much more of its time unused than they have used."""


class PermitHandler:
    """Serves the Permit requests of one group."""

    def __init__(self, runtime: Runtime, group: Group) -> None:
        self._runtime = runtime
        self._group = group
        self._line: dict[str, None] = {}
        """The members in order of their turns. A place outlasts the wait of a request."""
        self._waiting: dict[str, tuple[PermitRequest, Reply, Timer]] = {}
        self._granted_ms = float("-inf")
        self._granted_calls = 0
        self._granted_interval_ms = 0.0
        self._waited_ms = float("-inf")
        self._unused_ms = 0.0
        self._timer: Timer | None = None

    @property
    def next_ms(self) -> float:
        """When the next permit is due. It follows a change of the rate at once.

        The calls of the last grant have started already, so a lower rate spaces only the next one.
        """
        one_ms = interval_ms(self._group.settings.rate)
        earlier_ms = (self._granted_calls - 1) * min(one_ms, self._granted_interval_ms)
        return self._granted_ms + MARGIN * (earlier_ms + one_ms)

    @property
    def is_limiting(self) -> bool:
        """Whether members use most of the rate, and wait for permits or have just done so."""
        has_waited = self._runtime.monotonic_ms() < self._waited_ms + LIMITING_MS
        return (bool(self._waiting) or has_waited) and self._unused_ms < LIMITING_MS

    def request(self, request: PermitRequest, reply: Reply) -> None:
        """Answer a current member when it is its turn, or when its wait ends."""
        member_id, members = request.member_id, self._group.membership.members
        self._answer(member_id, 0)
        if len(self._line) > len(members):
            # A member that has left keeps its place while its request waits, or `serve` misses it.
            self._line = {one: None for one in self._line if one in members or one in self._waiting}
        until_ms = self._runtime.monotonic_ms() + min(max(request.wait_ms, 0), MAX_WAIT_MS)
        timer = self._runtime.call_at(until_ms, partial(self._answer, member_id, 0))
        self._line[member_id] = None
        self._waiting[member_id] = request, reply, timer
        self.serve()

    def serve(self) -> None:
        """Grant the permits that are due, and set the timer for the next."""
        if self._timer is not None:
            self._timer.cancel()
        if self._group.pause is not None:
            return  # the members would all use their permits at once after the resume
        now_ms, rate = self._runtime.monotonic_ms(), self._group.settings.rate
        most = max(1, int(GRANT_MS / interval_ms(rate))) if rate else 1
        while self._waiting and self.next_ms <= now_ms:
            member_id = next(one for one in self._line if one in self._waiting)
            del self._line[member_id]
            request, reply, _ = self._waiting[member_id]
            calls = 0
            if reply.is_connected and member_id in self._group.membership:
                calls = min(max(1, request.calls), most)
                unused_ms = min(now_ms - self.next_ms, 1_000) - calls * interval_ms(rate)
                self._unused_ms = min(max(0, self._unused_ms + unused_ms), 2 * LIMITING_MS)
                self._granted_ms = max(self.next_ms, now_ms - CATCH_UP_MS)
                self._granted_calls = calls
                self._granted_interval_ms = interval_ms(rate)
            self._answer(member_id, calls)
        if self._waiting:
            self._waited_ms = now_ms
            self._timer = self._runtime.call_at(int(self.next_ms) + 1, self.serve)

    def _answer(self, member_id: str, calls: int) -> None:
        if member_id in self._waiting:
            _, reply, timer = self._waiting.pop(member_id)
            timer.cancel()
            reply.send(PermitResponse(calls))

    def drop(self) -> None:
        """End all waits without a permit, and cancel all timers."""
        for member_id in list(self._waiting):
            self._answer(member_id, 0)
        self.serve()
