"""The seam between brokers' sockets and those who talk over them, as protocols.

Owns the words of both sides only. `broker.peers.transport` keeps the sockets, `broker.peers.gossip`
tells rows and
knows who speaks, `broker.peers.raft_transport` carries what replicas say; simulators stand in for
any.

A pair of brokers has two links in each direction. The control link is for what is small and must
not be late: announcements, heartbeats, votes, acks. The bulk link is for record batches, so that
nothing of the former waits behind megabytes. A broker is up when its control link is.

Invariants:
    LK1 Nothing here waits, and no event comes from inside a call.
    LK2 What is sent on one link arrives in that order, whole, once, or not at all; between the two
        links of a pair there is no order.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from ringlog.broker.runtime.interface import Timer
from ringlog.storage.types import Buffer


class Clock(Protocol):
    """What is asked of `broker.runtime.interface.Shell`."""

    def monotonic_ms(self) -> int:
        """Monotonic clock, milliseconds."""

    def call_at(self, monotonic_ms: int, callback: Callable[[], None]) -> Timer:
        """Call back once `monotonic_ms()` has reached the time given, never inside this call."""


class PeerEvents(Protocol):
    """Who hears of the sockets: `broker.peers.gossip.Mesh`."""

    def on_up(self, broker_id: int) -> None:
        """The control link can be written to, and nothing was sent on it yet."""

    def on_down(self, broker_id: int, reason: str) -> None:
        """The control link has ended, or could not be made; it is dialled again."""

    def on_bulk_up(self, broker_id: int) -> None:
        """As `on_up`, of the bulk link."""

    def on_bulk_down(self, broker_id: int) -> None:
        """As `on_down`, of the bulk link."""

    def on_message(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        """A message came on a connection that somebody has made to this broker.

        Without frames: it had more, or larger ones, than are kept.

        Returns:
            Whether the connection is one of a listed broker, and spoke sense.
        """


class PeerLinks(Protocol):
    """The links that this broker has dialled. Nothing here waits."""

    def dial(self, broker_id: int, endpoint: str) -> None:
        """Make both links to `host:port` and go on trying; tells `PeerEvents`."""

    def hang_up(self, broker_id: int) -> None:
        """End both links and no longer try. No event follows."""

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Send one message on the control link; False: it is down or takes no more now."""

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """As `send`, on the bulk link. The frames are not to change any more."""


class Links(PeerLinks, Protocol):
    """The way to other brokers, and who hears them."""

    def attach(self, events: PeerEvents) -> None:
        """Hand everything that comes to `events`. Called once."""


class NoPeers:
    """The links of a broker that stands alone (`Links`)."""

    def dial(self, broker_id: int, endpoint: str) -> None:
        """Nobody is there."""

    def hang_up(self, broker_id: int) -> None:
        """Nobody is there."""

    def send(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Nobody is there."""
        del broker_id, frames
        return False

    def send_bulk(self, broker_id: int, frames: Sequence[Buffer]) -> bool:
        """Nobody is there."""
        del broker_id, frames
        return False

    def attach(self, events: PeerEvents) -> None:
        """Nobody is there."""


class ReplicaEvents(Protocol):
    """Who hears what replicas of other brokers say: `broker.peers.raft_transport.ReplicaLinks`."""

    def on_up(self, broker_id: int) -> None:
        """The control link is up, and this broker has said on it who it is."""

    def on_down(self, broker_id: int) -> None:
        """The control link is no more, after `on_up`."""

    def on_bulk_up(self, broker_id: int) -> None:
        """As `on_up`, of the bulk link."""

    def on_bulk_down(self, broker_id: int) -> None:
        """As `on_down`, of the bulk link."""

    def on_frames(self, broker_id: int, directory_id: str, frames: Sequence[Buffer]) -> None:
        """A message of replicas of a listed broker, from its listed data directory."""
