"""Test doubles for `RaftTransport`: a virtual clock, fake links and a recording replica."""

from collections import deque
from collections.abc import Callable, Sequence

from ringlog.broker.peers.raft_transport import RaftTransport
from ringlog.broker.runtime.timers import HeapTimer, TimerHeap
from ringlog.registry.model import BrokerInfo
from ringlog.replication.messages import BadMessage, Message, Payload
from ringlog.storage.types import Buffer

ReceivedMessage = tuple[str, Message, tuple[bytes, ...]]
"""A received message as (sender, message, payload frames)."""


class Clock:
    """A manually advanced implementation of `broker.runtime.links.Clock`."""

    def __init__(self, now_ms: int = 1000) -> None:
        self.now_ms = now_ms
        self._timers = TimerHeap()

    def monotonic_ms(self) -> int:
        return self.now_ms

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> HeapTimer:
        return self._timers.call_at(monotonic_ms, callback)

    def advance(self, by_ms: int = 0) -> None:
        """Advance the clock and run due timers in order, including any that they schedule."""
        end_ms = self.now_ms + by_ms
        while (due_ms := self._timers.next_deadline_ms()) is not None and due_ms <= end_ms:
            self.now_ms = max(self.now_ms, due_ms)
            self._timers.run_due(self.now_ms)
        self.now_ms = end_ms


class RecordingReplica:
    """A `raft_transport.Replica` that records the messages and peer events it receives."""

    def __init__(self) -> None:
        self.received: list[ReceivedMessage] = []
        self.peers: list[tuple[str, bool]] = []
        self.refuses = False
        self.on_any: Callable[[], None] = lambda: None

    def on_message(self, sender: str, message: Message, payload: Payload) -> None:
        self.on_any()
        if self.refuses:
            raise BadMessage("rejected by the test replica")
        self.received.append((sender, message, tuple(bytes(frame) for frame in payload)))

    def on_peer(self, peer: str, *, is_up: bool) -> None:
        self.on_any()
        self.peers.append((peer, is_up))


class FakePeerLinks:
    """A `PeerLinks` implementation that queues sent messages by destination broker."""

    def __init__(self) -> None:
        self.control: dict[int, deque[list[Buffer]]] = {}
        self.bulk: dict[int, deque[list[Buffer]]] = {}
        self.control_capacity = 1 << 30
        """The number of further control messages to accept before `send` returns False."""
        self.bulk_capacity = 1 << 30
        self.attempts = 0

    def connect(self, broker_id: int, endpoint: str) -> None:
        """Do nothing. `Gossip` opens connections, and the Raft transport only uses them."""

    def disconnect(self, broker_id: int) -> None:
        """Do nothing. `Gossip` closes connections, and the Raft transport only uses them."""

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        self.attempts += 1
        if self.control_capacity <= 0:
            return False
        self.control_capacity -= 1
        self.control.setdefault(broker_id, deque()).append(list(frames))
        return True

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        self.attempts += 1
        if self.bulk_capacity <= 0:
            return False
        self.bulk_capacity -= 1
        self.bulk.setdefault(broker_id, deque()).append(list(frames))
        return True


def directory(broker_id: int) -> str:
    return f"directory-{broker_id}"


def listed(*broker_ids: int) -> list[BrokerInfo]:
    return [BrokerInfo(number, "", directory_id=directory(number)) for number in broker_ids]


class Side:
    """One broker's Raft transport and the fake links that it sends on."""

    def __init__(self, broker_id: int, clock: Clock) -> None:
        self.broker_id = broker_id
        self.wire = FakePeerLinks()
        self.links = RaftTransport(broker_id, directory(broker_id), links=self.wire, shell=clock)

    def up(self, *broker_ids: int) -> None:
        """Report the control and bulk links to the given brokers as up."""
        for broker_id in broker_ids:
            self.links.on_up(broker_id)
            self.links.on_bulk_up(broker_id)

    def down(self, broker_id: int) -> None:
        self.links.on_down(broker_id)
        self.links.on_bulk_down(broker_id)
