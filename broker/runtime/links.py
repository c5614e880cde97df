"""The protocols between the broker-to-broker transport and the code that uses it.

`broker.peers.transport` manages the sockets. `broker.peers.gossip` identifies the senders and
spreads replica states, and `broker.peers.raft_transport` carries Raft messages. The simulator can
replace any of them.

A broker opens two one-way connections, called links, to each other broker. The control link carries
small, urgent messages: gossip, heartbeats, votes and acks. The bulk link carries record batches, so
that they do not delay the control messages. A broker counts as up when the control link to it is
up.

No method blocks, and events are never delivered from inside a method call. Messages on one link
arrive in order, complete and at most once. There is no ordering between the two links.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from ringlog.broker.runtime.interface import Timer
from ringlog.storage.types import Buffer


class Clock(Protocol):
    """The subset of `broker.runtime.interface.Runtime` that provides time and timers."""

    def monotonic_ms(self) -> int:
        """Return the monotonic time in milliseconds."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Schedule `callback` for the given monotonic time. It never runs inside this call."""


class PeerEvents(Protocol):
    """The receiver of transport events, implemented by `broker.peers.gossip.Gossip`."""

    def on_up(self, broker_id: int) -> None:
        """Handle a newly connected control link, on which nothing has been sent yet."""

    def on_down(self, broker_id: int, reason: str) -> None:
        """Handle a control link that closed or failed to connect. The transport reconnects it."""

    def on_bulk_up(self, broker_id: int) -> None:
        """Handle a newly connected bulk link, on which nothing has been sent yet."""

    def on_bulk_down(self, broker_id: int) -> None:
        """Handle a bulk link that closed or failed to connect. The transport reconnects it."""

    def on_message(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        """Handle a message from an incoming connection.

        `frames` is empty if the message exceeded the size limits and was discarded.

        Returns:
            True if the message was valid and came from a registered broker.
        """


class PeerLinks(Protocol):
    """The outgoing links to other brokers. No method blocks."""

    def connect(self, broker_id: int, endpoint: str) -> None:
        """Open both links to `host:port`, retrying forever and reporting to `PeerEvents`."""

    def disconnect(self, broker_id: int) -> None:
        """Close both links and stop reconnecting, without reporting an event."""

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Send a message on the control link. Return False if the link is down or full."""

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Like `send`, but on the bulk link. The caller must not modify the frames afterwards."""


class Links(PeerLinks, Protocol):
    """The whole broker-to-broker transport: outgoing links and incoming events."""

    def attach(self, events: PeerEvents) -> None:
        """Start delivering link events and incoming messages to `events`. Called once."""


class NoPeers:
    """The `Links` implementation of a standalone broker, which has no peers."""

    def connect(self, broker_id: int, endpoint: str) -> None:
        """Do nothing."""

    def disconnect(self, broker_id: int) -> None:
        """Do nothing."""

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Discard the message and return False."""
        del broker_id, frames
        return False

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Discard the message and return False."""
        del broker_id, frames
        return False

    def attach(self, events: PeerEvents) -> None:
        """Do nothing."""


class ReplicaEvents(Protocol):
    """The receiver of Raft traffic, implemented by `broker.peers.raft_transport.RaftTransport`."""

    def on_up(self, broker_id: int) -> None:
        """Handle a control link that has connected and on which the Hello has been sent."""

    def on_down(self, broker_id: int) -> None:
        """Handle the loss of a control link that was reported by `on_up`."""

    def on_bulk_up(self, broker_id: int) -> None:
        """Handle a bulk link that has connected and on which the Hello has been sent."""

    def on_bulk_down(self, broker_id: int) -> None:
        """Handle the loss of a bulk link that was reported by `on_bulk_up`."""

    def on_frames(self, broker_id: int, directory_id: str, frames: Sequence[Buffer]) -> None:
        """Handle Raft messages from a broker whose ID and data directory match the registry."""
