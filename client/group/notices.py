"""What the application of a member has yet to be told.

Owns the order, and that assignments in a row are told as one. Must not know who tells, or when.

Invariants:
    NTC1 Nothing is told before what happened earlier.
"""

from collections import deque
from typing import NamedTuple

from ringlog.client.errors import RinglogError
from ringlog.client.group.holding import Holding
from ringlog.storage.types import TopicPartition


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
