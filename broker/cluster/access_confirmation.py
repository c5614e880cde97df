"""Finds the brokers that have not applied a change of the users and ACLs.

Each broker authorizes from its own view of the registry, and one without a ZooKeeper session keeps
its cached copy. Brokers gossip the version of their view, which is their confirmation.
"""

from collections.abc import Sequence

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.runtime.interface import Reply
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.client.protocol.messages import AccessChanged, Message
from ringlog.storage.types import Buffer

MAX_WAIT_MS = 2_000
POLL_MS = 10


class ConfirmedReply(ObservedReply):
    """Delays the response to a stored change until the other brokers have applied it."""

    def __init__(self, context: Context, routing: Routing, reply: Reply, timeout_ms: int) -> None:
        super().__init__(reply)
        self._context = context
        self._routing = routing
        # The change is stored by then, so the wait must not make the client time out.
        self._latest_ms = context.runtime.monotonic_ms() + timeout_ms // 2

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        """Respond with `AccessChanged` instead of `body`, now or after a short wait."""
        del body, frames
        deadline_ms = min(self._latest_ms, self._context.runtime.monotonic_ms() + MAX_WAIT_MS)
        self._respond_or_wait(self._context.registry.view().access.version, deadline_ms)

    def _respond_or_wait(self, version: int, deadline_ms: int) -> None:
        if self.done:
            return
        runtime = self._context.runtime
        behind = self._routing.brokers_behind(version)
        registered = {one.broker_id for one in self._context.registry.membership().brokers}
        may_confirm = any(one in registered and self._routing.is_connected(one) for one in behind)
        now_ms = runtime.monotonic_ms()
        if may_confirm and now_ms < deadline_ms:
            runtime.call_at(now_ms + POLL_MS, lambda: self._respond_or_wait(version, deadline_ms))
        else:
            running = tuple(filter(self._routing.is_connected, behind))
            super().send(AccessChanged(tuple(behind), running))
