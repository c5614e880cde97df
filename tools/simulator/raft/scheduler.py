"""Simulated time: events in order, those of one moment shuffled by the seed.

Owns the clock and the queue, and the named sources of chance. Must not know what an event does.

Invariants:
    SC1 Equal seeds and equal calls give equal orders.
    SC2 Time never goes back, and passes only between events.
    SC3 What one named source draws does not depend on what another one has drawn.
"""

import heapq
import random
from collections.abc import Callable

Event = Callable[[], None]


def stream(seed: int, name: str) -> random.Random:
    """The source of chance called `name` in the run of `seed` (SC3)."""
    # Text is hashed by a fixed function there: PYTHONHASHSEED does not matter.
    return random.Random(f"{seed}/{name}")  # noqa: S311 a simulation must be repeatable


class Schedule:
    """What will happen, and when.

    Attributes:
        now_ms: simulated time, monotonic.
        events: how many calls were made; timers that were cancelled count, too.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._heap: list[tuple[int, float, int, Event]] = []
        self._count = 0
        self.now_ms = 0
        self.events = 0

    def after(self, delay_ms: int, event: Event) -> None:
        """Let `event` happen in `delay_ms`."""
        self._count += 1
        heapq.heappush(self._heap, (self.now_ms + delay_ms, self._rng.random(), self._count, event))

    def run_until(self, time_ms: int) -> None:
        """Run everything that is due up to `time_ms` (inclusive)."""
        while self._heap and self._heap[0][0] <= time_ms:
            self.now_ms, _tie, _count, event = heapq.heappop(self._heap)
            self.events += 1
            event()
        self.now_ms = time_ms
