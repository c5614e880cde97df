"""The network of the Raft simulator, which loses, delays, reorders and duplicates messages.

Messages travel in their real wire encoding and are never altered. A message is dropped if its link
is cut at the time of arrival. A blocked link holds its messages, and delivers them in a burst when
it is unblocked.
"""

import random
from collections.abc import Callable, Iterable, Sequence

import msgspec

from ringlog.replication.messages import Addressed, Message, Payload, encode
from ringlog.storage.types import Buffer
from ringlog.tools.simulator.scheduler import Scheduler

Deliver = Callable[[str, str, Sequence[Buffer]], None]


class NetworkFaults(msgspec.Struct):
    """The probabilities of message loss, duplication and delay, which may change at any time."""

    loss: float = 0.0
    doubling: float = 0.0
    slow: float = 0.0
    """The fraction of messages that take far longer than usual."""


class Network:
    """The links between all pairs of nodes.

    Attributes:
        cuts: The (sender, receiver) pairs between which messages are dropped.
    """

    def __init__(
        self, rng: random.Random, scheduler: Scheduler, faults: NetworkFaults, deliver: Deliver
    ) -> None:
        self._rng = rng
        self._scheduler = scheduler
        self._deliver = deliver
        self.faults = faults
        self.cuts: set[tuple[str, str]] = set()
        self._held: dict[tuple[str, str], list[list[Buffer]]] = {}

    def send(
        self, sender: str, to: str, partition: int, message: Message, payload: Payload
    ) -> None:
        """Send a message, which may be lost, delayed or duplicated."""
        frames = encode([Addressed(bytes(16), partition, message, payload)])
        rng, faults = self._rng, self.faults
        for _ in range(1 + (rng.random() < faults.doubling)):
            if rng.random() >= faults.loss:
                slow = rng.random() < faults.slow
                delay_ms = rng.randint(15, 900) if slow else rng.randint(1, 15)
                self._scheduler.after_ms(delay_ms, lambda: self._arrive(sender, to, list(frames)))

    def split(self, side: Iterable[str], all_nodes: Iterable[str]) -> None:
        """Replace all cuts with a two-way partition between `side` and the other nodes."""
        inside = set(side)
        names = sorted(all_nodes)
        self.cuts = {(a, b) for a in names for b in names if (a in inside) != (b in inside)}

    def block(self, sender: str, to: str) -> None:
        """Hold all messages from `sender` to `to` until `unblock_all` is called."""
        self._held.setdefault((sender, to), [])

    def unblock_all(self) -> None:
        """Unblock all links and deliver the messages that they held."""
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
