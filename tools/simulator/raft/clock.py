"""The clocks of one node: a monotonic one with a rate of its own, and a wall clock that jumps.

Owns the way from simulated time to what a node reads, and back. Must not know who reads it.

Invariants:
    CK1 A monotonic clock never goes back, whatever its rate.
    CK2 What is due at a time of the node's clock happens when that clock shows it, not before.
"""

from ringlog.tools.simulator.raft.scheduler import Schedule

EPOCH_MS = 1_700_000_000_000


class Clock:
    """Of one node.

    Attributes:
        rate: milliseconds of this clock in one of simulated time.
        wall_skew_ms: how far the wall clock is off; may be changed at any time.
    """

    __slots__ = ("_offset_ms", "_schedule", "rate", "wall_skew_ms")

    def __init__(self, schedule: Schedule, rate: float = 1.0, offset_ms: int = 0) -> None:
        self._schedule = schedule
        self._offset_ms = offset_ms
        self.rate = rate
        self.wall_skew_ms = 0

    def monotonic_ms(self) -> int:
        """What the node's monotonic clock shows."""
        return self._offset_ms + int(self._schedule.now_ms * self.rate)

    def wall_ms(self) -> int:
        """What its wall clock shows, milliseconds since 1970."""
        return EPOCH_MS + self._schedule.now_ms + self.wall_skew_ms

    def delay_until(self, monotonic_ms: int) -> int:
        """Simulated milliseconds until the monotonic clock shows `monotonic_ms` (CK2)."""
        now_ms = self._schedule.now_ms
        at_ms = max(now_ms, int((monotonic_ms - self._offset_ms) / self.rate))
        while self._offset_ms + int(at_ms * self.rate) < monotonic_ms:
            at_ms += 1
        return at_ms - now_ms
