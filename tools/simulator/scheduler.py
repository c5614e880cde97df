"""Simulated time and the queue of pending events, shared by both simulators.

Time advances only between events and never goes backwards. Events that are due at the same time
run in an order drawn from the seed, so the order never depends on hashes or memory addresses.

Time is kept in microseconds. The Raft simulator works in whole milliseconds and passes callbacks
without arguments, which is what the methods ending in `_ms` are for.
"""

import heapq
import operator
import random
from collections.abc import Callable
from typing import Any

Action = Callable[[Any], None]


class Scheduler:
    """Priority queue of future events.

    Attributes:
        now_us: The simulated time in microseconds.
    """

    __slots__ = ("_count", "_heap", "_random", "now_us")

    def __init__(self, rng: random.Random) -> None:
        self._heap: list[tuple[int, float, int, Action, Any]] = []
        self._random = rng.random
        self._count = 0
        self.now_us = 0

    @property
    def now_ms(self) -> int:
        """The simulated time in whole milliseconds."""
        return self.now_us // 1000

    def at(self, time_us: int, action: Action, argument: object) -> None:
        """Schedule `action(argument)` for `time_us`, which must not be in the past."""
        self._count += 1
        heapq.heappush(self._heap, (time_us, self._random(), self._count, action, argument))

    def after(self, delay_us: int, action: Action, argument: object) -> None:
        """Schedule `action(argument)` to run in `delay_us` microseconds."""
        self.at(self.now_us + delay_us, action, argument)

    def after_ms(self, delay_ms: int, callback: Callable[[], None]) -> None:
        """Schedule `callback()` to run in `delay_ms` milliseconds."""
        self.at(self.now_us + delay_ms * 1000, operator.call, callback)

    def step(self) -> bool:
        """Run the next event. Return False if the queue is empty."""
        if not self._heap:
            return False
        self.now_us, _tie, _count, action, argument = heapq.heappop(self._heap)
        action(argument)
        return True

    def run_until_ms(self, time_ms: int) -> None:
        """Run all events that are due up to and including `time_ms`, then advance to that time."""
        time_us = time_ms * 1000
        while self._heap and self._heap[0][0] <= time_us:
            self.step()
        self.now_us = time_us
