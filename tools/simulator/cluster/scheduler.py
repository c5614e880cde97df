"""The time of a simulated cluster and everything that is going to happen in it.

Owns the heap, the shuffling of what falls on one moment, the count of events and their checksum.
Must not know what an event does.

Invariants:
    EV1 Equal seeds and equal calls give equal orders; nothing depends on a hash or an address.
    EV2 Time never goes back, and passes only between events.
    EV3 The checksum covers time, kind, place and effects of each event that counts.
"""

import enum
import heapq
import random
from collections import Counter
from collections.abc import Callable
from typing import Any
from zlib import crc32

Action = Callable[[Any], None]


class Kind(enum.IntEnum):
    """What an event is."""

    MESSAGE = 0
    TIMER = 1
    DISK = 2
    CALL = 3
    LINK = 4
    TROUBLE = 5


class Events:
    """One world's.

    Attributes:
        now_us: time of the world, microseconds.
        ran: how many events have happened; what came too late for its process does not count.
        crc: checksum over all of them.
        trace: gets a line for each event and each effect, or None.
    """

    __slots__ = ("_count", "_heap", "_random", "crc", "kinds", "now_us", "ran", "trace")

    def __init__(self, rng: random.Random, trace: Callable[[str], None] | None = None) -> None:
        self._heap: list[tuple[int, float, int, Action, Any]] = []
        self._random = rng.random
        self._count = 0
        self.now_us = 0
        self.ran = 0
        self.crc = 0
        self.kinds: Counter[Kind] = Counter()
        self.trace = trace

    def __len__(self) -> int:
        """How many wait."""
        return len(self._heap)

    def at(self, time_us: int, action: Action, argument: object) -> None:
        """Let `action(argument)` happen at a time that is not past."""
        self._count += 1
        heapq.heappush(self._heap, (time_us, self._random(), self._count, action, argument))

    def after(self, delay_us: int, action: Action, argument: object) -> None:
        """Let `action(argument)` happen in a while."""
        self.at(self.now_us + delay_us, action, argument)

    def step(self) -> bool:
        """Let the next event happen; False: there is none."""
        if not self._heap:
            return False
        self.now_us, _tie, _count, action, argument = heapq.heappop(self._heap)
        action(argument)
        return True

    def note(self, kind: Kind, place: str, what: str = "") -> None:
        """An event that counts begins."""
        self.ran += 1
        self.kinds[kind] += 1
        self.crc = crc32(b"%d %d %b" % (self.now_us, kind, place.encode()), self.crc)
        if self.trace is not None:
            self.trace(f"{self.now_us / 1000:12.3f} {place:4} {kind.name.lower()} {what}")

    def effect(self, data: bytes | bytearray | memoryview, what: str = "") -> None:
        """An effect of the event under way: what is sent or written."""
        self.crc = crc32(data, self.crc)
        if self.trace is not None and what:
            self.trace(f"{'':18}{what}")


class NodeClock:
    """The two clocks of one process, as far as they are from the world's."""

    __slots__ = ("_base_ms", "_events", "rate", "wall_offset_ms")

    def __init__(self, events: Events, rate: int, base_ms: int) -> None:
        """`rate`: milliseconds that pass here while a second passes in the world."""
        self._events = events
        self._base_ms = base_ms
        self.rate = rate
        self.wall_offset_ms = 1_700_000_000_000

    def monotonic_ms(self) -> int:
        """Monotonic clock."""
        return self._base_ms + self._events.now_us * self.rate // 1_000_000

    def wall_ms(self) -> int:
        """Wall clock."""
        return self.wall_offset_ms + self._events.now_us // 1000

    def world_us(self, monotonic_ms: int) -> int:
        """Earliest time of the world at which the monotonic clock shows that much, or now."""
        elapsed = (monotonic_ms - self._base_ms) * 1_000_000
        return max(self._events.now_us, -(-elapsed // self.rate))
