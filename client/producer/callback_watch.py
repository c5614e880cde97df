"""Detect delivery callbacks that block the I/O thread.

A blocked I/O thread cannot expire batches, so threads that wait for a delivery would hang. They
poll `CallbackWatch` instead. A wait without a timeout is abandoned only if the batch's deadline has
passed and a single callback has been running for `delivery_timeout_ms`. A series of slow callbacks
counts as progress. The batch itself stays pending.

Only time covered by regular polls is counted, so a suspended process is not mistaken for a blocked
callback.
"""

from ringlog.client.errors import DeadlineExceeded
from ringlog.client.health import Health
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.runtime.future import Completion

POLL_INTERVAL_MS = 250

MIN_BLOCKED_MS = 1_000
"""Minimum time before a callback counts as blocked, since a busy machine can stall any thread."""

_HINT = (
    "callbacks must not block or take a lock that a waiting thread holds; move the work to "
    "another thread"
)

Call = tuple[Completion, int]
"""Identifies a running callback by its batch and the number of callbacks queued after it."""


class CallbackWatch:
    """Tracks the running delivery callback. Updated by the I/O thread, readable by any."""

    def __init__(self, delivery_timeout_ms: int) -> None:
        self.completing: Completion | None = None
        """The batch that the I/O thread is completing."""
        self.timeout_ms = delivery_timeout_ms
        self._last_poll: tuple[Call | None, int, int] = (None, 0, 0)
        """The last poll's (callback, time, observed duration), in one tuple to avoid a lock."""
        self._last_health_check: tuple[Call | None, int] = (None, 0)
        """The callback that `health` last found running, and when it first saw it."""
        self._last_delay = (0, 0)
        """Start and end of the last event-loop iteration that callbacks made late."""

    @property
    def call(self) -> Call | None:
        """The running callback, or None."""
        ending = self.completing
        if ending is None or not ending.done or ending.callbacks_done:
            return None
        return ending, len(ending.callbacks)

    @property
    def _blocked_after_ms(self) -> int:
        return max(self.timeout_ms, MIN_BLOCKED_MS)

    def is_blocked(self, now_ms: int) -> bool:
        """Poll the running callback and return True if it has been running for too long."""
        call = self.call
        before, polled_ms, held_ms = self._last_poll
        is_same = call is not None and call == before
        held_ms = held_ms + min(now_ms - polled_ms, 2 * POLL_INTERVAL_MS) if is_same else 0
        self._last_poll = call, now_ms, held_ms
        return held_ms >= self._blocked_after_ms

    def wait(self, batch: Completion, opened_ms: int, timeout: float | None, *, told: bool) -> bool:
        """Wait for a batch to complete, and optionally for its callbacks to return.

        Return False if the timeout expires or a callback has blocked the I/O thread.
        """
        if timeout is not None:
            until_ms = monotonic_ms() + timeout * 1000
            if not batch.wait(timeout):
                return False
            return not told or batch.wait((until_ms - monotonic_ms()) / 1000, told=True)
        is_done = batch.wait(POLL_INTERVAL_MS / 1000, told=told)
        while not is_done:
            now_ms = monotonic_ms()
            if self.is_blocked(now_ms) and now_ms >= opened_ms + self.timeout_ms:
                return False
            is_done = batch.wait(POLL_INTERVAL_MS / 1000, told=told, again=True)
        return True

    def health(self, iteration_ms: int, now_ms: int) -> Health | None:
        """Return a health report if callbacks are delaying the current event-loop iteration."""
        if self.call is None or now_ms - iteration_ms < LEADER_CHECK_MS:
            return None
        call, since_ms = self._last_health_check
        if call != self.call:
            self._last_health_check = _, since_ms = self.call, now_ms
        # Also count the time between infrequent health checks. That can blame a callback for a
        # suspended process, but it only affects the report and aborts no wait.
        is_stuck = self.is_blocked(now_ms) or now_ms - since_ms >= self._blocked_after_ms
        return _health("stuck" if is_stuck else "waiting", iteration_ms, now_ms)

    def on_callbacks_done(self, iteration_ms: int, now_ms: int) -> None:
        """Record how long callbacks delayed the current event-loop iteration."""
        if now_ms - iteration_ms >= LEADER_CHECK_MS:
            self._last_delay = iteration_ms, now_ms

    def health_after_expiry(self, opened_ms: int, now_ms: int) -> Health | None:
        """Return a health report for an expired batch if callbacks used most of its timeout."""
        from_ms, to_ms = self._last_delay
        lost_ms = to_ms - max(from_ms, opened_ms)
        if now_ms - opened_ms < self.timeout_ms or 2 * lost_ms < self.timeout_ms:
            return None
        return _health("waiting", from_ms, to_ms)


def _health(state: str, from_ms: int, to_ms: int) -> Health:
    why = f"delivery callbacks have blocked the I/O thread for {to_ms - from_ms} ms"
    return Health(state, from_ms, why, _HINT)


def callback_timeout_error(open_records: int, callbacks: int = 0) -> DeadlineExceeded:
    """Build the error for a wait that timed out while a delivery callback was running."""
    left = []
    if open_records:
        left.append(f"{open_records} deliveries are still pending and may be stored")
    if callbacks:
        left.append(f"{callbacks} callbacks have not finished")
    cause = "; ".join(["timed out while a delivery callback was blocking the I/O thread", *left])
    return DeadlineExceeded(cause, hint=_HINT)
