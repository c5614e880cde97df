"""Decides when a waiting relay takes over. Fencing makes a takeover safe at any time.

The working relay is given up if the oldest row stays the same, and no position is committed, for a
whole period. While a refused row is the oldest, the working relay commits its position again every
`HEARTBEAT_MS`, so that it is not given up.

If a takeover does not help, the cause is an outage that both relays see. The period therefore grows
with each takeover, until either relay has made progress.
"""

from collections.abc import Callable

LOOK_MS = 1_000
HEARTBEAT_MS = 1_500
PERIOD_MS = 5_000
MAX_PERIOD_MS = 60_000


class Standby:
    """What a relay has seen of the working relay's progress."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._period_ms = PERIOD_MS
        self._oldest: object = None
        self._position: object = None
        self._until_ms: int | None = None
        """The end of the running period."""

    def should_take_over(self, oldest: object, position: Callable[[], object]) -> bool:
        """Take note of the oldest row, which is None in an empty table. Call it every `LOOK_MS`.

        `position` identifies the last commit in the cluster. It is called only while a row waits.
        """
        if oldest is None or oldest != self._oldest:
            self._oldest = oldest
            self._until_ms = None
            self.note_progress()
            return False
        if self._until_ms is not None and self._clock_ms() < self._until_ms:
            return False
        latest = position()
        if self._until_ms is not None:
            if latest == self._position:
                self._until_ms = None
                self._period_ms = min(4 * self._period_ms, MAX_PERIOD_MS)
                return True
            self.note_progress()
        self._position = latest
        self._until_ms = self._clock_ms() + self._period_ms
        return False

    def note_progress(self) -> None:
        """Return to the shortest period."""
        self._period_ms = PERIOD_MS

    def note_outage(self) -> None:
        """Begin the period again, since the working relay may have the same outage."""
        self._until_ms = None
