"""Iterations over a member whose `ack_policy` is after, and the record that one was left at.

Owns whether a loop can still go on. Must not know what becomes of that record. Guarded by the lock
of the consumer.

Invariants:
    LP1 A loop is left when nothing refers to its iterator any more. Why, nobody tells: a generator
        hears the same of `break` and of an exception, and an asynchronous one hears it only later.
"""

import weakref

from ringlog.client.group.held import Held
from ringlog.client.record import Record

LEFT = "the loop was left at this record"


class Loops:
    """See the module."""

    def __init__(self, held: Held) -> None:
        self._held = held
        self.iterators: weakref.WeakSet[object] = weakref.WeakSet()
        self.was_last = False
        """Whether a loop has been the last to take records out."""
        self.listed: Record | None = None
        """The last of what a `poll` returned, which a loop's body may call: that is no loop's."""

    def left_at(self, *, besides: int = 0) -> Record | None:
        """That record, if it has no verdict and no loop can go on `besides` so many new ones."""
        record = self._held.current
        if not self.was_last or record is None or record is self.listed:
            return None
        if len(self.iterators) > besides:
            return None
        return record if self._held.is_open(record) else None
