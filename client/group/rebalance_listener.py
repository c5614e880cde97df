"""What the application of a member has yet to be told.

Owns the order, and that assignments in a row are told as one. Must not know who tells, or when.

Invariants:
    NTC1 Nothing is told before what happened earlier.

Whose `on_assign` and `on_revoke` are called: they belong to a subscription.

Owns the functions that were named with each. Must not know when they are called, or on which
thread. Guarded by the lock of the consumer.

Invariants:
    CB1 In force are those of the last subscription that the coordinator has taken. One that is
        refused changes nothing, whether or not its call still waits.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.fetch.io_driver import Callback
from ringlog.client.group.assigned_partition import Holding
from ringlog.storage.types import TopicPartition


class Callbacks(NamedTuple):
    """Those of one subscription."""

    on_assign: Callback | None = None
    on_revoke: Callback | None = None


class Offers:
    """See the module."""

    def __init__(self, is_taken: Callable[[tuple[str, ...]], bool]) -> None:
        """`is_taken` says of some topics whether they are the subscription in force."""
        self._is_taken = is_taken
        self._in_force = Callbacks()
        self._open: dict[tuple[str, ...], Callbacks] = {}
        """Of subscriptions that were asked for since, the newest last."""

    def offer(self, topics: tuple[str, ...], callbacks: Callbacks) -> None:
        """A subscription is about to be asked for."""
        self.in_force()
        self._open.pop(topics, None)
        self._open[topics] = callbacks
        self.in_force()

    def in_force(self) -> Callbacks:
        """Those to be called now."""
        while self._open and any(map(self._is_taken, self._open)):
            self._in_force = self._open.pop(next(iter(self._open)))
        return self._in_force


class Notice(NamedTuple):
    """Something the application is told on the thread that polls."""

    assigned: list[TopicPartition]
    revoked: list[Holding]
    error: RinglogError | None = None


class Notices:
    """See the module."""

    def __init__(self) -> None:
        self._waiting: deque[Notice] = deque()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, notice: Notice) -> None:
        """Something has happened."""
        if self._waiting and self._waiting[-1].assigned and notice.assigned:
            self._waiting[-1].assigned.extend(notice.assigned)
        else:
            self._waiting.append(notice)

    def put_back(self, notice: Notice) -> None:
        """It was taken, and not told to the end."""
        self._waiting.appendleft(notice)

    def drop_errors(self) -> None:
        """The application subscribes anew: why it was out is of no interest any more."""
        self._waiting = deque(one for one in self._waiting if one.error is None)

    def take(self) -> Notice | None:
        """The oldest, if any."""
        return self._waiting.popleft() if self._waiting else None
