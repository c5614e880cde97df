"""The clocks of a simulated process, shared by both simulators."""

from ringlog.tools.simulator.scheduler import Scheduler

EPOCH_MS = 1_700_000_000_000
"""The Unix time in milliseconds at which every simulation starts."""


class Clock:
    """A monotonic clock that may run fast or slow, and a wall clock that may jump.

    Attributes:
        wall_skew_ms: The error of the wall clock. Faults may change it at any time.
    """

    __slots__ = ("_base_ms", "_rate", "_scheduler", "wall_skew_ms")

    def __init__(self, scheduler: Scheduler, rate: float, base_ms: int) -> None:
        """Start the monotonic clock at `base_ms`. It gains `rate` ms per simulated second."""
        self._scheduler = scheduler
        self._rate = rate
        self._base_ms = base_ms
        self.wall_skew_ms = 0

    def monotonic_ms(self) -> int:
        """Return the reading of the monotonic clock."""
        return self._base_ms + int(self._scheduler.now_us * self._rate // 1_000_000)

    def wall_ms(self) -> int:
        """Return the reading of the wall clock, in milliseconds since the Unix epoch."""
        return EPOCH_MS + self._scheduler.now_ms + self.wall_skew_ms

    def due_us(self, monotonic_ms: int) -> int:
        """Return the simulated time at which the monotonic clock reaches `monotonic_ms`.

        The result is rounded up, so that a timer never fires early, and is never in the past.
        """
        elapsed = (monotonic_ms - self._base_ms) * 1_000_000
        return max(self._scheduler.now_us, -int(-elapsed // self._rate))

    def delay_ms(self, monotonic_ms: int) -> int:
        """Return the simulated milliseconds, rounded up, until `due_us(monotonic_ms)`."""
        return -((self._scheduler.now_us - self.due_us(monotonic_ms)) // 1000)
