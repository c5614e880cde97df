"""Applies users' connection quotas to the native listener.

ZeroMQ does not say which connection a key was accepted on, so a connection counts from its first
request. One that never sends a request is closed by `broker.network.connections`.
"""

from functools import partial

from ringlog.broker.network.connections import Connections
from ringlog.broker.runtime.links import Clock
from ringlog.broker.runtime.quotas import Quotas
from ringlog.client.errors import BrokerError

CLOSE_AFTER_MS = 200
"""Time for the error to be sent before a refused connection is closed."""


class ConnectionQuota:
    """Counts connections in `Quotas`, and closes those that are refused. Reactor thread only."""

    def __init__(self, quotas: Quotas, connections: Connections, clock: Clock) -> None:
        self._quotas = quotas
        self._connections = connections
        self._clock = clock
        connections.on_closed = quotas.disconnect
        quotas.make_room = self._make_room

    def admit(self, user: str, peer: bytes) -> BrokerError | None:
        """Return the error for a request that arrived on a connection over the quota."""
        if not self._connections.is_connected(peer):
            return None  # it has closed already, so nothing would ever release it
        refusal = self._quotas.connect(user, peer)
        if refusal is not None:
            due_ms = self._clock.monotonic_ms() + CLOSE_AFTER_MS
            self._clock.call_at(due_ms, partial(self._close, peer))
        return refusal

    def _make_room(self, user: str, newcomer: bytes) -> bool:
        if self._connections.is_optional(newcomer):
            return False
        return self._connections.close_optional(lambda peer: self._quotas.user_of(peer) == user)

    def _close(self, peer: bytes) -> None:
        if (descriptor := self._connections.descriptor_of(peer)) is not None:
            self._connections.close(descriptor)
