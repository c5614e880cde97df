"""Whether delivery callbacks hold up the IO thread, as the threads that wait for it see it.

Owns the waits that the IO thread cannot end while it is in a callback, and the words for that. Must
not know what a batch holds, and ends none: its outcome stays open.

Invariants:
    CBW1 A wait without a timeout is given up only behind the deadline of its batch, and only for
         one and the same callback that has run for `delivery_timeout_ms`: many slow ones get on.
    CBW2 For that only time in which somebody looked counts: a stopped process has not blocked.
"""

from ringlog.client.errors import DeadlineExceeded
from ringlog.client.health import Health
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.requests import PATIENCE_MS
from ringlog.client.runtime.future import Completion

LOOK_MS = 250

BLOCKED_LEAST_MS = 1_000
"""However short `delivery_timeout_ms` is: a busy machine keeps any thread waiting for a while."""

_HINT = "a callback must not block, or need what a waiting thread holds: hand its work to a thread"

Call = tuple[Completion, int]
"""One run of one callback: whose it is, and how many come behind it."""


class CallbackWatch:
    """See the module. The IO thread sets `ending`; any thread may ask."""

    def __init__(self, delivery_timeout_ms: int) -> None:
        self.ending: Completion | None = None
        """What the IO thread is ending just now."""
        self.timeout_ms = delivery_timeout_ms
        self._seen: tuple[Call | None, int, int] = (None, 0, 0)
        """What ran at the last look, when that was, and for how long it has. One value: no lock."""
        self._asked: tuple[Call | None, int] = (None, 0)
        """What `health` has found running, and when first."""
        self._held = (0, 0)
        """From when to when callbacks last made a turn late."""

    @property
    def call(self) -> Call | None:
        """The callback that runs."""
        ending = self.ending
        if ending is None or not ending.done or ending.told:
            return None
        return ending, len(ending.callbacks)

    @property
    def _patience_ms(self) -> int:
        return max(self.timeout_ms, BLOCKED_LEAST_MS)

    def is_blocked(self, now_ms: int) -> bool:
        """Take a look: whether one callback has been seen to run for too long."""
        call = self.call
        before, looked_ms, held_ms = self._seen
        is_same = call is not None and call == before
        held_ms = held_ms + min(now_ms - looked_ms, 2 * LOOK_MS) if is_same else 0
        self._seen = call, now_ms, held_ms
        return held_ms >= self._patience_ms

    def wait(self, batch: Completion, opened_ms: int, timeout: float | None, *, told: bool) -> bool:
        """Wait for the end of a batch, with `told` for its callbacks too; whether that came."""
        if timeout is not None:
            until_ms = monotonic_ms() + timeout * 1000
            if not batch.wait(timeout):
                return False
            return not told or batch.wait((until_ms - monotonic_ms()) / 1000, told=True)
        has_come = batch.wait(LOOK_MS / 1000, told=told)
        while not has_come:
            now_ms = monotonic_ms()
            if self.is_blocked(now_ms) and now_ms >= opened_ms + self.timeout_ms:
                return False
            has_come = batch.wait(LOOK_MS / 1000, told=told, again=True)
        return True

    def health(self, turn_ms: int, now_ms: int) -> Health | None:
        """What is said when the turn that began at `turn_ms` is still at callbacks, and late."""
        if self.call is None or now_ms - turn_ms < PATIENCE_MS:
            return None
        call, since_ms = self._asked
        if call != self.call:
            self._asked = _, since_ms = self.call, now_ms
        # However seldom it is asked: to say so wrongly of a stopped process ends no wait.
        is_stuck = self.is_blocked(now_ms) or now_ms - since_ms >= self._patience_ms
        return _health("stuck" if is_stuck else "waiting", turn_ms, now_ms)

    def on_called(self, turn_ms: int, now_ms: int) -> None:
        """Callbacks of the turn that began at `turn_ms` have returned."""
        if now_ms - turn_ms >= PATIENCE_MS:
            self._held = turn_ms, now_ms

    def health_after(self, opened_ms: int, now_ms: int) -> Health | None:
        """What is said of a batch whose time is up, when callbacks took most of that."""
        from_ms, to_ms = self._held
        lost_ms = to_ms - max(from_ms, opened_ms)
        if now_ms - opened_ms < self.timeout_ms or 2 * lost_ms < self.timeout_ms:
            return None
        return _health("waiting", from_ms, to_ms)


def _health(state: str, from_ms: int, to_ms: int) -> Health:
    why = f"delivery callbacks have held up the client for {to_ms - from_ms} ms"
    return Health(state, from_ms, why, _HINT)


def held_up(open_records: int, callbacks: int = 0) -> DeadlineExceeded:
    """What is said to whoever waited in vain while a callback ran."""
    left = []
    if open_records:
        left.append(f"{open_records} deliveries are still open, and may be stored")
    if callbacks:
        left.append(f"{callbacks} callbacks have not finished")
    cause = "; ".join(["time is up while a delivery callback holds up the IO thread", *left])
    return DeadlineExceeded(cause, hint=_HINT)
