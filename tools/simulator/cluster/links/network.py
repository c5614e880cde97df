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
Direction = tuple[str, str]


class Network:
    """The current condition of the network, for each (sender, receiver) direction.

    Attributes:
        cuts: The directions that are cut, each with the time of the cut in microseconds.
        clogs: The congested directions, each with the factor by which its latency is multiplied.
    """

    def __init__(self, events: EventLoop, rng: random.Random, latency_us: int) -> None:
        self.events = events
        self._rng = rng
        self.latency_us = latency_us
        self.cuts: dict[Direction, int] = {}
        self.congestion: dict[Direction, int] = {}
        self._stalled: dict[Direction, list[Pipe]] = {}

    def delay_us(self, direction: Direction) -> int:
        """Draw the latency of one message."""
        delay_us = self.latency_us + int(self._rng.expovariate(1.0) * self.latency_us)
        return delay_us * self.congestion.get(direction, 1) if self.congestion else delay_us

    def is_cut(self, one: str, other: str) -> bool:
        """Return True if either direction between the two processes is cut."""
        return (one, other) in self.cuts or (other, one) in self.cuts

    def cut_since_us(self, one: str, other: str) -> int:
        """Return the time of the oldest cut between the two processes, or -1 if there is none."""
        since = [
            self.cuts[direction]
            for direction in ((one, other), (other, one))
            if direction in self.cuts
        ]
        return min(since, default=-1)

    def cut(self, direction: Direction) -> None:
        """Block all traffic in one direction."""
        self.cuts.setdefault(direction, self.events.now_us)

    def heal(self, direction: Direction) -> None:
        """Remove the cut in one direction and deliver the messages that it held."""
        if self.cuts.pop(direction, None) is not None:
            for pipe in self._stalled.pop(direction, []):
                pipe.resume()

    def heal_all(self) -> None:
        """Remove all cuts and all congestion."""
        for direction in list(self.cuts):
            self.heal(direction)
        self.congestion.clear()

    def stall(self, pipe: Pipe) -> None:
        """Register a pipe to be resumed when the cut in its direction heals."""
        self._stalled.setdefault(pipe.direction, []).append(pipe)


class Pipe:
    """One direction of a connection."""

    __slots__ = (
        "_arrived",
        "_last_us",
        "_network",
        "_stalled",
        "closed_us",
        "direction",
        "in_flight",
    )

    def __init__(
        self, network: Network, direction: Direction, arrived: Callable[[Frames], None]
    ) -> None:
        self._network = network
        self._arrived = arrived
        self._last_us = 0
        self._stalled: list[Frames] = []
        self.direction = direction
        self.closed_us = -1
        """The time from which messages are lost, or -1 while the pipe is open."""
        self.in_flight = 0
        """The number of messages that were sent but not read."""

    def send(self, frames: Sequence[Buffer]) -> None:
        """Send one multipart message."""
        self.in_flight += 1
        self._transmit(list(frames))

    def mark_read(self) -> None:
        """Record that the receiver has read one message."""
        self.in_flight -= 1

    def close(self, in_us: int) -> None:
        """Close the pipe in `in_us` microseconds. Messages that arrive later are lost."""
        if self.closed_us < 0:
            self.closed_us = self._network.events.now_us + in_us

    def resume(self) -> None:
        """Schedule delivery of the held messages, ahead of any that were sent after them."""
        delay_us = self._network.delay_us(self.direction)
        self._network.events.after(delay_us, self._drain, None)

    def _transmit(self, frames: Frames) -> None:
        events = self._network.events
        arrival_us = max(self._last_us + 1, events.now_us + self._network.delay_us(self.direction))
        self._last_us = arrival_us
        events.at(arrival_us, self._arrive, frames)

    def _arrive(self, frames: Frames) -> None:
        if self._is_closed:
            return
        if self._stalled:
            self._stalled.append(frames)
        elif self._network.cuts and self.direction in self._network.cuts:
            self._stalled.append(frames)
            self._network.stall(self)
        else:
            self._arrived(frames)

    def _drain(self, _: object) -> None:
        if self._is_closed:
            return
        if self.direction in self._network.cuts:
            self._network.stall(self)
            return
        stalled, self._stalled = self._stalled, []
        for frames in stalled:
            self._arrived(frames)

    @property
    def _is_closed(self) -> bool:
        return 0 <= self.closed_us <= self._network.events.now_us
