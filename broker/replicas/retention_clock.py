"""The time that retention goes by: the wall clock, whose jumps are believed only after a day.

Owns how a step of the wall clock is taken, and the time that was last seen, kept for the next
start. Must not know what is dropped by it.

    the wall clock runs beside the monotonic one    it is the time
    it is suddenly elsewhere                        the time runs on as before, and it is said once
    it has been elsewhere for a day                 it is believed: somebody has put it right

A start is judged by the time kept: a broker may have been away for a month, but not for years.

Invariants:
    RK1 Within a day of a step nothing grows old that would not have without it, however many steps
        follow one another, and whether the broker is started again meanwhile.
    RK2 A clock that was wrong at the start and is put right is followed in the end.
    RK3 What is kept is a convenience: where it is lost, the clock is believed.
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
"""What differs less from the time that has passed is no step."""

BELIEVED_MS = 86_400_000
AWAY_MS = 30 * 86_400_000
"""So long a broker may have been away without a doubt."""

KEEP_MS = 3_600_000

_log = logging.getLogger(__name__)


class ClockState(msgspec.Struct, frozen=True):
    """Milliseconds since 1970, both of one moment."""

    seen_ms: int
    """The time that retention went by."""
    wall_ms: int
    """What the wall clock showed; elsewhere while a step of it was not believed."""


class _Doubt(NamedTuple):
    """The wall clock is elsewhere, and not believed yet."""

    since_ms: int
    """Monotonic."""
    step_ms: int
    """The least that it has been ahead, or behind, ever since."""


class RetentionClock:
    """One per broker, on the reactor thread."""

    def __init__(self, shell: Shell, directory: Directory) -> None:
        """Believe the wall clock as it stands; `directory` is the data directory."""
        self._shell = shell
        self._directory = directory
        self._time_ms = shell.now_ms()
        """The time when the monotonic clock showed `_monotonic_ms`."""
        self._monotonic_ms = shell.monotonic_ms()
        self._doubt: _Doubt | None = None
        self._keep_from_ms = self._monotonic_ms

    def start(self, on_done: Callable[[], None]) -> None:
        """Compare the clock with the time at which the last run ended. To be awaited."""

        def loaded(state: ClockState | None, error: Exception | None) -> None:
            if state is not None:
                away_ms = self._shell.now_ms() - state.wall_ms
                was_away = -STEP_MS <= away_ms <= AWAY_MS
                self._time_ms = state.seen_ms + (away_ms if was_away else 0)
                self._monotonic_ms = self._shell.monotonic_ms()
            elif not isinstance(error, FileMissing):
                _log.warning("the clock of this machine is believed as it is: %s", error)
            on_done()

        def load() -> ClockState:
            return read_state(self._directory, STATE_NAME, ClockState, format=STATE_FORMAT)

        self._shell.run(load, loaded)

    def now_ms(self) -> int:
        """Milliseconds since 1970."""
        wall_ms, monotonic_ms = self._shell.now_ms(), self._shell.monotonic_ms()
        counted_ms = self._time_ms + monotonic_ms - self._monotonic_ms
        step_ms = wall_ms - counted_ms
        if abs(step_ms) <= STEP_MS:
            self._doubt = None
        elif self._doubt is None or (self._doubt.step_ms > 0) != (step_ms > 0):
            self._doubt = _Doubt(monotonic_ms, step_ms)
            self._keep_from_ms = monotonic_ms  # the next start is to know of it
            _log.warning(
                "the clock of this machine stepped from %s to %s; look whether it is right: in "
                "%d hours records and offsets begin to expire by it",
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
        """Write the time down for the next start, once an hour; to be called now and then."""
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
