"""The network between processes: how long bytes take, and which way is cut.

Owns latency, cuts, clogs, and the one direction of a connection (`Pipe`). Must not know what the
bytes say, nor who makes connections.

Invariants:
    WI1 A pipe keeps the order and loses nothing, until it dies; then its tail is lost, and nothing
        that was sent on it ever arrives later.
    WI2 What is sent into a cut waits, as in TCP, and arrives once the cut is mended, if the
        connection still lives.
"""

import random
from collections.abc import Callable, Sequence

from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.events import EventLoop

Frames = list[Buffer]
Way = tuple[str, str]


class Weather:
    """What the network is like now.

    Attributes:
        cuts: way -> since when nothing passes (microseconds).
        clogs: way -> how many times slower it is.
    """

    def __init__(self, events: EventLoop, rng: random.Random, latency_us: int) -> None:
        self.events = events
        self._rng = rng
        self.latency_us = latency_us
        self.cuts: dict[Way, int] = {}
        self.clogs: dict[Way, int] = {}
        self._stalled: dict[Way, list[Pipe]] = {}

    def delay_us(self, way: Way) -> int:
        """How long one message takes."""
        delay_us = self.latency_us + int(self._rng.expovariate(1.0) * self.latency_us)
        return delay_us * self.clogs.get(way, 1) if self.clogs else delay_us

    def is_cut(self, one: str, other: str) -> bool:
        """Whether nothing passes in one of the two directions: no connection lives long so."""
        return (one, other) in self.cuts or (other, one) in self.cuts

    def cut_since_us(self, one: str, other: str) -> int:
        """Since when they cannot hear each other; -1: they can."""
        since = [self.cuts[way] for way in ((one, other), (other, one)) if way in self.cuts]
        return min(since, default=-1)

    def cut(self, way: Way) -> None:
        """Let nothing pass."""
        self.cuts.setdefault(way, self.events.now_us)

    def mend(self, way: Way) -> None:
        """Let it pass again, what has waited first."""
        if self.cuts.pop(way, None) is not None:
            for pipe in self._stalled.pop(way, []):
                pipe.go_on()

    def mend_all(self) -> None:
        """The weather is fine."""
        for way in list(self.cuts):
            self.mend(way)
        self.clogs.clear()

    def stall(self, pipe: "Pipe") -> None:
        """A pipe waits for its way to be mended."""
        self._stalled.setdefault(pipe.way, []).append(pipe)


class Pipe:
    """One direction of one connection."""

    __slots__ = ("_arrived", "_last_us", "_stalled", "_weather", "dead_us", "in_flight", "way")

    def __init__(self, weather: Weather, way: Way, arrived: Callable[[Frames], None]) -> None:
        self._weather = weather
        self._arrived = arrived
        self._last_us = 0
        self._stalled: list[Frames] = []
        self.way = way
        self.dead_us = -1
        """From when on nothing arrives; -1: it lives."""
        self.in_flight = 0
        """Messages sent and not read."""

    def send(self, frames: Sequence[Buffer]) -> None:
        """Send one message."""
        self.in_flight += 1
        self._go(list(frames))

    def taken(self) -> None:
        """Whoever listens has read one message."""
        self.in_flight -= 1

    def die(self, in_us: int) -> None:
        """The connection is no more: what arrives later than that is lost."""
        if self.dead_us < 0:
            self.dead_us = self._weather.events.now_us + in_us

    def go_on(self) -> None:
        """The way is open again: what waits comes in a moment, before all that was sent since."""
        delay_us = self._weather.delay_us(self.way)
        self._weather.events.after(delay_us, self._drain, None)

    def _go(self, frames: Frames) -> None:
        events = self._weather.events
        arrival_us = max(self._last_us + 1, events.now_us + self._weather.delay_us(self.way))
        self._last_us = arrival_us
        events.at(arrival_us, self._arrive, frames)

    def _arrive(self, frames: Frames) -> None:
        if self._is_dead:
            return
        if self._stalled:
            self._stalled.append(frames)
        elif self._weather.cuts and self.way in self._weather.cuts:
            self._stalled.append(frames)
            self._weather.stall(self)
        else:
            self._arrived(frames)

    def _drain(self, _: object) -> None:
        if self._is_dead:
            return
        if self.way in self._weather.cuts:
            self._weather.stall(self)
            return
        stalled, self._stalled = self._stalled, []
        for frames in stalled:
            self._arrived(frames)

    @property
    def _is_dead(self) -> bool:
        return 0 <= self.dead_us <= self._weather.events.now_us
