"""The TCP-like network of the cluster simulator, with latency, cuts and congestion.

A `Pipe` is one direction of a connection. It delivers every message in order until it is closed,
and then loses the messages that are still in flight. Messages that reach a cut are held. They
arrive when the cut heals, provided that the connection is still open.
"""

import random
from collections.abc import Callable, Sequence

from ringlog.storage.types import Buffer
from ringlog.tools.simulator.cluster.events import EventLoop

Frames = list[Buffer]
Way = tuple[str, str]


class Weather:
    """The current condition of the network, for each (sender, receiver) direction.

    Attributes:
        cuts: The directions that are cut, each with the time of the cut in microseconds.
        clogs: The congested directions, each with the factor by which its latency is multiplied.
    """

    def __init__(self, events: EventLoop, rng: random.Random, latency_us: int) -> None:
        self.events = events
        self._rng = rng
        self.latency_us = latency_us
        self.cuts: dict[Way, int] = {}
        self.clogs: dict[Way, int] = {}
        self._stalled: dict[Way, list[Pipe]] = {}

    def delay_us(self, way: Way) -> int:
        """Draw the latency of one message."""
        delay_us = self.latency_us + int(self._rng.expovariate(1.0) * self.latency_us)
        return delay_us * self.clogs.get(way, 1) if self.clogs else delay_us

    def is_cut(self, one: str, other: str) -> bool:
        """Return True if either direction between the two processes is cut."""
        return (one, other) in self.cuts or (other, one) in self.cuts

    def cut_since_us(self, one: str, other: str) -> int:
        """Return the time of the oldest cut between the two processes, or -1 if there is none."""
        since = [self.cuts[way] for way in ((one, other), (other, one)) if way in self.cuts]
        return min(since, default=-1)

    def cut(self, way: Way) -> None:
        """Block all traffic in one direction."""
        self.cuts.setdefault(way, self.events.now_us)

    def mend(self, way: Way) -> None:
        """Remove the cut in one direction and deliver the messages that it held."""
        if self.cuts.pop(way, None) is not None:
            for pipe in self._stalled.pop(way, []):
                pipe.go_on()

    def mend_all(self) -> None:
        """Remove all cuts and all congestion."""
        for way in list(self.cuts):
            self.mend(way)
        self.clogs.clear()

    def stall(self, pipe: "Pipe") -> None:
        """Register a pipe to be resumed when the cut in its direction heals."""
        self._stalled.setdefault(pipe.way, []).append(pipe)


class Pipe:
    """One direction of a connection."""

    __slots__ = ("_arrived", "_last_us", "_stalled", "_weather", "dead_us", "in_flight", "way")

    def __init__(self, weather: Weather, way: Way, arrived: Callable[[Frames], None]) -> None:
        self._weather = weather
        self._arrived = arrived
        self._last_us = 0
        self._stalled: list[Frames] = []
        self.way = way
        self.dead_us = -1
        """The time from which messages are lost, or -1 while the pipe is open."""
        self.in_flight = 0
        """The number of messages that were sent but not read."""

    def send(self, frames: Sequence[Buffer]) -> None:
        """Send one multipart message."""
        self.in_flight += 1
        self._go(list(frames))

    def taken(self) -> None:
        """Record that the receiver has read one message."""
        self.in_flight -= 1

    def die(self, in_us: int) -> None:
        """Close the pipe in `in_us` microseconds. Messages that arrive later are lost."""
        if self.dead_us < 0:
            self.dead_us = self._weather.events.now_us + in_us

    def go_on(self) -> None:
        """Schedule delivery of the held messages, ahead of any that were sent after them."""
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
