"""A network between nodes that loses, delays, reorders, doubles, holds up and splits.

Owns the fate of each message, which crosses as the bytes a real link would carry. Must not know
what a message says.

Invariants:
    NE1 What arrives was sent, whole, perhaps late or twice.
    NE2 Nothing crosses a cut; what is under way when a link is cut is judged when it arrives.
    NE3 What is held up on a blocked link arrives once the link is free, in a burst.
"""

import random
from collections.abc import Callable, Iterable, Sequence

import msgspec

from ringlog.replication.messages import Addressed, Message, Payload, encode
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.scheduler import Scheduler

Deliver = Callable[[str, str, Sequence[Buffer]], None]


class NetworkFaults(msgspec.Struct):
    """How bad it is. May be changed at any time."""

    loss: float = 0.0
    doubling: float = 0.0
    slow: float = 0.0
    """Share of messages that take far longer than the others."""


class Network:
    """Between every two nodes.

    Attributes:
        cuts: ordered pairs (from, to) that nothing crosses.
    """

    def __init__(
        self, rng: random.Random, schedule: Scheduler, faults: NetworkFaults, deliver: Deliver
    ) -> None:
        self._rng = rng
        self._schedule = schedule
        self._deliver = deliver
        self.faults = faults
        self.cuts: set[tuple[str, str]] = set()
        self._held: dict[tuple[str, str], list[list[Buffer]]] = {}

    def send(
        self, sender: str, to: str, partition: int, message: Message, payload: Payload
    ) -> None:
        """Send one message; whatever happens to it."""
        frames = encode([Addressed(bytes(16), partition, message, payload)])
        rng, faults = self._rng, self.faults
        for _ in range(1 + (rng.random() < faults.doubling)):
            if rng.random() >= faults.loss:
                slow = rng.random() < faults.slow
                delay_ms = rng.randint(15, 900) if slow else rng.randint(1, 15)
                self._schedule.after_ms(delay_ms, lambda: self._arrive(sender, to, list(frames)))

    def split(self, side: Iterable[str], everybody: Iterable[str]) -> None:
        """Cut those of `side` off from the others, both ways."""
        inside = set(side)
        names = sorted(everybody)
        self.cuts = {(a, b) for a in names for b in names if (a in inside) != (b in inside)}

    def block(self, sender: str, to: str) -> None:
        """Hold up what goes from `sender` to `to`, until `free`."""
        self._held.setdefault((sender, to), [])

    def free(self) -> None:
        """Let everything arrive that was held up."""
        held, self._held = self._held, {}
        for (sender, to), messages in held.items():
            for frames in messages:
                self._arrive(sender, to, frames)

    def _arrive(self, sender: str, to: str, frames: list[Buffer]) -> None:
        link = (sender, to)
        if link in self._held:
            self._held[link].append(frames)
        elif link not in self.cuts:
            self._deliver(sender, to, frames)
