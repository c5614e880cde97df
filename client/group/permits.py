"""Get a permit from the coordinator for each call, if the group has a rate. Hold the lock."""

from collections.abc import Callable

from ringlog.client.group.joining.coordinator_client import CoordinatorClient, CoordinatorRequest
from ringlog.client.network.requests import Response
from ringlog.client.protocol.rates import GRANT_MS, PermitRequest, PermitResponse

VALID_MS = 100
"""A response's further permits expire after this time, because saved permits would make a burst.
Its first permit does not, or an application that seldom polls could never use one."""


class Permits:
    """The permits of one member."""

    def __init__(self, coordinator: CoordinatorClient) -> None:
        self.is_waiting = False
        """Whether a call waits for a permit."""
        self.wake: Callable[[], None] = lambda: None
        """Makes the I/O thread step."""
        self.on_response: Callable[[], None] = lambda: None
        """Wakes the calls that wait."""
        self._coordinator = coordinator
        self._is_outstanding = False
        self._calls = 0
        self._left = 0
        self._granted_ms = 0
        self._used = 0

    def ask(self, now_ms: int, calls: int) -> bool:
        """Return True if a call may start. If not, ask for the `calls` that could start now."""
        is_valid = not self._used or now_ms < self._granted_ms + VALID_MS
        if (self._left and is_valid) or not self._coordinator.member.group_settings.rate:
            return True
        # Quick handlers will be free again for as many calls as they have just made.
        self._calls = calls + (self._used if now_ms < self._granted_ms + GRANT_MS else 0)
        if not self.is_waiting:
            self.is_waiting = True
            self.wake()
        return False

    def on_started(self) -> None:
        """Use a permit."""
        if self._left:
            self._left -= 1
            self._used += 1

    def discard(self) -> None:
        """Give up the unused permits, or all members would call at once after a pause."""
        self._left = 0

    def step(self, requests: list[CoordinatorRequest], now_ms: int) -> None:
        """Send the request for the calls that wait."""
        coordinator, member = self._coordinator, self._coordinator.member
        if not self.is_waiting or self._is_outstanding or now_ms < coordinator.not_before_ms:
            return
        self._is_outstanding = True
        sender = member.group_id, member.member_id, member.epoch
        body = PermitRequest(*sender, calls=self._calls, wait_ms=member.wait_ms)

        def on_answer(answer: Response, now_ms: int) -> None:
            # Without a permit, the call asks again, unless its record has gone meanwhile.
            self._is_outstanding = self.is_waiting = False
            if isinstance(answer.body, PermitResponse):
                self._left = answer.body.calls
                self._granted_ms = now_ms
                self._used = 0
            elif member.member_id == body.member_id:
                coordinator.on_error(answer, now_ms)
            self.on_response()

        requests.append(coordinator.request(body, on_answer, long_poll_ms=body.wait_ms))
