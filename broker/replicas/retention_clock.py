"""A wall clock for retention that accepts large time jumps only after a day.

Normally this clock follows the wall clock. After a jump it logs a warning and keeps advancing by
monotonic time. If the jump persists for a day, it is accepted as a correction. No record therefore
expires early within a day of a jump, even with repeated jumps or restarts.

The time is saved for the next start. Up to 30 days of downtime are plausible, and a larger
difference counts as a jump. If the saved time is lost, the wall clock is trusted.
"""

import datetime
import logging
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from ringlog.broker.runtime.interface import Runtime
from ringlog.storage.errors import FileMissing, LogDirFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state

STATE_NAME = "clock-state"
STATE_FORMAT = 1

MIN_JUMP_MS = 3_600_000
"""Smallest difference between wall-clock and monotonic elapsed time that counts as a jump."""

ACCEPT_JUMP_AFTER_MS = 86_400_000
MAX_DOWNTIME_MS = 30 * 86_400_000
"""Longest downtime that is not treated as a clock jump."""

SAVE_INTERVAL_MS = 3_600_000

_log = logging.getLogger(__name__)


class ClockState(msgspec.Struct, frozen=True):
    """Two readings taken at the same moment, in milliseconds since the Unix epoch."""

    seen_ms: int
    """The retention clock's time."""
    wall_ms: int
    """The wall clock's time. It differs from `seen_ms` while a jump is not yet accepted."""


class _PendingJump(NamedTuple):
    """A wall-clock jump that has not been accepted yet."""

    since_ms: int
    """Monotonic time at which the jump was noticed."""
    jump_ms: int
    """The smallest offset, forwards or backwards, seen since then."""


class RetentionClock:
    """The retention clock of one broker. Runs on the reactor thread."""

    def __init__(self, shell: Runtime, directory: Directory) -> None:
        """Start at the current wall-clock time. `directory` is the data directory."""
        self._runtime = shell
        self._directory = directory
        self._time_ms = shell.now_ms()
        """The retention time at monotonic time `_monotonic_ms`."""
        self._monotonic_ms = shell.monotonic_ms()
        self._pending_jump: _PendingJump | None = None
        self._next_save_ms = self._monotonic_ms

    def start(self, on_done: Callable[[], None]) -> None:
        """Load the time saved by the last run. Wait for `on_done` before using the clock."""

        def loaded(state: ClockState | None, error: Exception | None) -> None:
            if state is not None:
                downtime_ms = self._runtime.now_ms() - state.wall_ms
                is_plausible = -MIN_JUMP_MS <= downtime_ms <= MAX_DOWNTIME_MS
                self._time_ms = state.seen_ms + (downtime_ms if is_plausible else 0)
                self._monotonic_ms = self._runtime.monotonic_ms()
            elif not isinstance(error, FileMissing):
                _log.warning("could not load the saved time; trusting the system clock: %s", error)
            on_done()

        def load() -> ClockState:
            return read_state(self._directory, STATE_NAME, ClockState, format=STATE_FORMAT)

        self._runtime.run(load, loaded)

    def now_ms(self) -> int:
        """Return the retention time in milliseconds since the Unix epoch."""
        wall_ms, monotonic_ms = self._runtime.now_ms(), self._runtime.monotonic_ms()
        counted_ms = self._time_ms + monotonic_ms - self._monotonic_ms
        jump_ms = wall_ms - counted_ms
        if abs(jump_ms) <= MIN_JUMP_MS:
            self._pending_jump = None
        elif self._pending_jump is None or (self._pending_jump.jump_ms > 0) != (jump_ms > 0):
            self._pending_jump = _PendingJump(monotonic_ms, jump_ms)
            self._next_save_ms = monotonic_ms  # save soon, so that a restart still sees the jump
            _log.warning(
                "the system clock jumped from %s to %s; check that it is correct: in "
                "%d hours, records and offsets start to expire by the new time",
                _date(counted_ms),
                _date(wall_ms),
                ACCEPT_JUMP_AFTER_MS // 3_600_000,
            )
            jump_ms = 0
        else:
            since_ms, least_ms = (
                self._pending_jump.since_ms,
                min(self._pending_jump.jump_ms, jump_ms, key=abs),
            )
            is_accepted = monotonic_ms - since_ms >= ACCEPT_JUMP_AFTER_MS
            self._pending_jump = None if is_accepted else _PendingJump(since_ms, least_ms)
            jump_ms = least_ms if is_accepted else 0
        self._time_ms, self._monotonic_ms = counted_ms + jump_ms, monotonic_ms
        return self._time_ms

    def save(self) -> None:
        """Save the time for the next start, at most once an hour. Call this periodically."""
        now_ms, monotonic_ms = self.now_ms(), self._runtime.monotonic_ms()
        if monotonic_ms < self._next_save_ms:
            return
        self._next_save_ms = monotonic_ms + SAVE_INTERVAL_MS
        state = ClockState(now_ms, self._runtime.now_ms())

        def kept(_none: None, error: Exception | None) -> None:
            if isinstance(error, LogDirFailed):
                self._runtime.fatal(error)

        self._runtime.run(
            lambda: write_state(self._directory, STATE_NAME, state, format=STATE_FORMAT), kept
        )


def _date(time_ms: int) -> str:
    try:
        at = datetime.datetime.fromtimestamp(time_ms / 1000, datetime.UTC)
    except OverflowError, ValueError:
        return f"{time_ms} ms"
    return at.isoformat(" ", "minutes")
