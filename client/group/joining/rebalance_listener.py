"""Queue rebalance events for the application, and select the callbacks that receive them.

Events are reported in the order in which they happened, and consecutive assignments are merged.

`on_assign` and `on_revoke` belong to a subscription. The active pair is that of the last
subscription that the coordinator accepted. A refused subscription changes nothing, whether or not
its `subscribe` call is still waiting. Guarded by the consumer's lock.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.io_driver import Callback
from ringlog.client.group.assigned_partition import AssignedPartition
from ringlog.storage.types import TopicPartition


class Callbacks(NamedTuple):
    """The rebalance callbacks of one subscription."""

    on_assign: Callback | None = None
    on_revoke: Callback | None = None


class SubscriptionCallbacks:
    """Tracks which subscription's callbacks are active."""

    def __init__(self, is_accepted: Callable[[tuple[str, ...]], bool]) -> None:
        """`is_accepted(topics)` returns True if that subscription is in effect."""
        self._is_accepted = is_accepted
        self._active = Callbacks()
        self._pending: dict[tuple[str, ...], Callbacks] = {}
        """The callbacks of subscriptions that are not accepted yet, oldest first."""

    def register(self, topics: tuple[str, ...], callbacks: Callbacks) -> None:
        """Register the callbacks of a subscription that is about to be requested."""
        self.active()
        self._pending.pop(topics, None)
        self._pending[topics] = callbacks
        self.active()

    def active(self) -> Callbacks:
        """Return the callbacks of the subscription that is in effect."""
        while self._pending and any(map(self._is_accepted, self._pending)):
            self._active = self._pending.pop(next(iter(self._pending)))
        return self._active


class Notice(NamedTuple):
    """An assignment, revocation or error to report on the polling thread."""

    assigned: list[TopicPartition]
    revoked: list[AssignedPartition]
    error: RinglogError | None = None


class Notices:
    """The queue of events that the application has not received yet."""

    def __init__(self) -> None:
        self._waiting: deque[Notice] = deque()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, notice: Notice) -> None:
        """Queue an event, merging consecutive assignments."""
        if self._waiting and self._waiting[-1].assigned and notice.assigned:
            self._waiting[-1].assigned.extend(notice.assigned)
        else:
            self._waiting.append(notice)

    def put_back(self, notice: Notice) -> None:
        """Requeue an event whose callback was interrupted."""
        self._waiting.appendleft(notice)

    def drop_errors(self) -> None:
        """Discard the queued errors, which a new subscription makes obsolete."""
        self._waiting = deque(one for one in self._waiting if one.error is None)

    def take(self) -> Notice | None:
        """Remove and return the oldest event, or None."""
        return self._waiting.popleft() if self._waiting else None
