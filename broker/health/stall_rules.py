"""Decides when a disk counts as stalled, and when its broker withdraws from its roles.

All times derive from `disk_timeout_ms`. With its default of 10 s:

- The disk is *slow* while a write takes 2 s or more, and *stalled* once it has been slow for 10 s
  without a break. A disk that hangs is thus stalled after 10 s.
- A stalled broker *withdraws* if at least half of all brokers are *fit*: connected, not withdrawn,
  and four times as fast in their worst write of the last 10 s. Disks that are slow together, or
  that return from a common outage one after another, therefore move nothing.
- It rejoins when its disk has not been slow for 10 s, or at once if too few others are fit. A disk
  may be fast only because its broker has withdrawn, so each relapse doubles that time.
"""

from collections import deque
from collections.abc import Mapping

SLOW_DIVISOR = 5
FASTER_FACTOR = 4
MAX_PROBATION_TIMEOUTS = 32
RELAPSE_TIMEOUTS = 60
"""A withdrawal within this many timeouts of the end of the last one is a relapse."""
MAX_STEP_MS = 2_000
"""The most that one sample counts for. A paused process finds old writes, through no disk fault."""


class StallRules:
    """The state of one broker's disk. Call `observe` and then `decide`, about once a second."""

    def __init__(self, timeout_ms: int) -> None:
        self.is_withdrawn = False
        self.fit: frozenset[int] = frozenset()
        """The brokers that can take over from this one."""
        self.probation_ms = timeout_ms
        """How long the disk must answer promptly before a withdrawn broker rejoins."""
        self._timeout_ms = timeout_ms
        self._slow_ms = timeout_ms // SLOW_DIVISOR
        self._slow_for_ms = 0
        self._prompt_for_ms = 0
        self._now_ms = 0
        self._rejoined_ms: int | None = None
        self._samples: deque[tuple[int, int]] = deque()

    @property
    def is_stalled(self) -> bool:
        """Whether the disk has been slow for the whole timeout, and still is."""
        return self._slow_for_ms >= self._timeout_ms

    @property
    def worst_ms(self) -> int:
        """The longest wait within the last timeout, or 0 if it is too short to affect anyone."""
        worst_ms = max((wait_ms for _, wait_ms in self._samples), default=0)
        return worst_ms if FASTER_FACTOR * worst_ms > self._slow_ms else 0

    def observe(self, wait_ms: int, now_ms: int) -> None:
        """Note how long the disk currently takes to answer."""
        step_ms = min(now_ms - self._now_ms, MAX_STEP_MS)
        self._now_ms = now_ms
        self._samples.append((now_ms, wait_ms))
        while self._samples[0][0] < now_ms - self._timeout_ms:
            self._samples.popleft()
        if wait_ms < self._slow_ms:
            self._slow_for_ms = 0
            self._prompt_for_ms += step_ms
        else:
            self._slow_for_ms += step_ms if self._slow_for_ms else self._slow_ms
            self._prompt_for_ms = 0

    def decide(self, peers: Mapping[int, int], broker_count: int) -> None:
        """Withdraw or rejoin. `peers` has the `worst_ms` of each other broker in service."""
        own_ms = max(self.worst_ms, self._timeout_ms if self.is_withdrawn else 0)
        self.fit = frozenset(key for key, ms in peers.items() if FASTER_FACTOR * ms <= own_ms)
        is_dispensable = 2 * len(self.fit) >= broker_count
        if self.is_withdrawn:
            if not is_dispensable or self._prompt_for_ms >= self.probation_ms:
                self.is_withdrawn = False
                self._rejoined_ms = self._now_ms
        elif self.is_stalled and is_dispensable:
            self.is_withdrawn = True
            self.probation_ms = self._next_probation_ms()

    def _next_probation_ms(self) -> int:
        relapse_from_ms = self._now_ms - RELAPSE_TIMEOUTS * self._timeout_ms
        if self._rejoined_ms is None or self._rejoined_ms < relapse_from_ms:
            return self._timeout_ms
        return min(2 * self.probation_ms, MAX_PROBATION_TIMEOUTS * self._timeout_ms)
