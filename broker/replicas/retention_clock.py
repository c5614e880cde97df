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

from ringlog.broker.runtime.interface import Shell
from ringlog.storage.errors import FileMissing, LogDirFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import read_state, write_state

STATE_NAME = "clock-state"
STATE_FORMAT = 1

STEP_MS = 3_600_000
"""Smallest difference between wall-clock and monotonic elapsed time that counts as a jump."""

BELIEVED_MS = 86_400_000
AWAY_MS = 30 * 86_400_000
"""Longest downtime that is not treated as a clock jump."""

KEEP_MS = 3_600_000

_log = logging.getLogger(__name__)


class ClockState(msgspec.Struct, frozen=True):
    """Two readings taken at the same moment, in milliseconds since the Unix epoch."""

    seen_ms: int
    """The retention clock's time."""
    wall_ms: int
    """The wall clock's time. It differs from `seen_ms` while a jump is not yet accepted."""


class _Doubt(NamedTuple):
    """A wall-clock jump that has not been accepted yet."""

    since_ms: int
    """Monotonic time at which the jump was noticed."""
    step_ms: int
    """The smallest offset, forwards or backwards, seen since then."""


class RetentionClock:
    """The retention clock of one broker. Runs on the reactor thread."""

    def __init__(self, shell: Shell, directory: Directory) -> None:
        """Start at the current wall-clock time. `directory` is the data directory."""
        self._shell = shell
        self._directory = directory
        self._time_ms = shell.now_ms()
        """The retention time at monotonic time `_monotonic_ms`."""
        self._monotonic_ms = shell.monotonic_ms()
        self._doubt: _Doubt | None = None
        self._keep_from_ms = self._monotonic_ms

    def start(self, on_done: Callable[[], None]) -> None:
        """Load the time saved by the last run. Wait for `on_done` before using the clock."""

        def loaded(state: ClockState | None, error: Exception | None) -> None:
            if state is not None:
                away_ms = self._shell.now_ms() - state.wall_ms
                was_away = -STEP_MS <= away_ms <= AWAY_MS
                self._time_ms = state.seen_ms + (away_ms if was_away else 0)
                self._monotonic_ms = self._shell.monotonic_ms()
            elif not isinstance(error, FileMissing):
                _log.warning("could not load the saved time; trusting the system clock: %s", error)
            on_done()

        def load() -> ClockState:
            return read_state(self._directory, STATE_NAME, ClockState, format=STATE_FORMAT)

        self._shell.run(load, loaded)

    def now_ms(self) -> int:
        """Return the retention time in milliseconds since the Unix epoch."""
        wall_ms, monotonic_ms = self._shell.now_ms(), self._shell.monotonic_ms()
        counted_ms = self._time_ms + monotonic_ms - self._monotonic_ms
        step_ms = wall_ms - counted_ms
        if abs(step_ms) <= STEP_MS:
            self._doubt = None
        elif self._doubt is None or (self._doubt.step_ms > 0) != (step_ms > 0):
            self._doubt = _Doubt(monotonic_ms, step_ms)
            self._keep_from_ms = monotonic_ms  # save soon, so that a restart still sees the jump
            _log.warning(
                "the system clock jumped from %s to %s; check that it is correct: in "
                "%d hours, records and offsets start to expire by the new time",
                _date(counted_ms),
                _date(wall_ms),
                BELIEVED_MS // 3_600_000,
            )
            step_ms = 0
        else:
            since_ms, least_ms = self._doubt.since_ms, min(self._doubt.step_ms, step_ms, key=abs)
            is_believed = monotonic_ms - since_ms >= BELIEVED_MS
            self._doubt = None if is_believed else _Doubt(since_ms, least_ms)
            step_ms = least_ms if is_believed else 0
        self._time_ms, self._monotonic_ms = counted_ms + step_ms, monotonic_ms
        return self._time_ms

    def keep(self) -> None:
        """Save the time for the next start, at most once an hour. Call this periodically."""
        now_ms, monotonic_ms = self.now_ms(), self._shell.monotonic_ms()
        if monotonic_ms < self._keep_from_ms:
            return
        self._keep_from_ms = monotonic_ms + KEEP_MS
        state = ClockState(now_ms, self._shell.now_ms())

        def kept(_none: None, error: Exception | None) -> None:
            if isinstance(error, LogDirFailed):
                self._shell.fatal(error)

        self._shell.run(
            lambda: write_state(self._directory, STATE_NAME, state, format=STATE_FORMAT), kept
        )


def _date(time_ms: int) -> str:
    try:
        at = datetime.datetime.fromtimestamp(time_ms / 1000, datetime.UTC)
    except (OverflowError, ValueError):
        return f"{time_ms} ms"
    return at.isoformat(" ", "minutes")
