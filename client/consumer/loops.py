"""Follow the application's loops over records, and deliver again what a loop has left.

A loop is *left* when its iterator is dropped before its end, whatever the reason. Its *rest* is its
current record and, in a list, the later ones. The rest is given back by the next poll of the same
thread or task, and not at once, because until then the application can still answer it.

A loop that was left may have processed its rest, as `zip(results, records)` has. That only causes a
repeat. A record that is left twice in a row has failed, which bounds the repeats.
"""

import logging
import weakref
from collections.abc import Callable
from operator import attrgetter

from ringlog.client.fetch.prefetch import PrefetchQueue
from ringlog.client.group.acks.polled_records import ListLoop
from ringlog.client.group.failures.failed_call import Source
from ringlog.client.group.member import GroupCore
from ringlog.client.group.redelivery.take_backs import Place
from ringlog.client.protocol.groups import NACK
from ringlog.client.record import Record
from ringlog.client.runtime.green import has_ended

log = logging.getLogger("ringlog.client")

RETRY_BACKOFFS = 60
"""A left record is retried so many backoffs after its delivery, in case of an outage."""

LOOP_EXITED = "the loop exited without acknowledging this record"
_LEFT = (
    "%s-%d: a loop stopped at offset %d, so what it has left is delivered again; ack the records "
    "that are done before the next poll, and nack a record that has failed"
)


class Iteration:
    """One `for` loop over a consumer. It has the same interface as `ListLoop`."""

    is_superseded = False
    since_ms = 0
    last_record: Record | None = None
    """The record that the loop has yielded, until the application asks for the next."""

    def __init__(self, runner: object, iterator: Callable[[], object] = object) -> None:
        """`iterator` is a weak reference to an iterator that cannot call `leave` when dropped."""
        self.runner = weakref.ref(runner)  # weak, because the runner may reference the consumer
        self._iterator = iterator
        self._is_over = False

    def leave(self) -> None:
        """Note that the loop has ended. This needs no lock."""
        self._is_over = True

    @property
    def was_left(self) -> bool:
        """Whether the loop has ended."""
        return self._is_over or self._iterator() is None

    def rest(self, *, with_current: bool) -> list[Record]:
        """Return the current record, if wanted. The later ones are still the consumer's."""
        record = self.last_record
        return [record] if with_current and record is not None else []


class Loops:
    """The unfinished loops of one consumer. The caller holds the consumer's lock."""

    def __init__(self, core: GroupCore, prefetched: PrefetchQueue, *, acks_after: bool) -> None:
        self.unfinished: dict[ListLoop | Iteration, None] = {}
        """Oldest first. A list's loops come and go without the lock, so read a copy."""
        self._acks_after = acks_after
        self._core = core
        self._prefetched = prefetched
        self._left_at: dict[tuple[str, int], int] = {}
        """The offset at which a loop was last left, for each partition."""

    def leave_iterations(self, runner: object) -> None:
        """Note that a thread or task begins to iterate. A variable may keep its old iterator."""
        for loop in self.unfinished.copy():
            if isinstance(loop, Iteration) and _belongs_to(loop, runner):
                loop.leave()

    @property
    def has_left_loop(self) -> bool:
        """Whether `give_back` may have anything to do. This needs no lock."""
        return any(map(attrgetter("was_left"), self.unfinished.copy()))

    def latest(self) -> list[ListLoop | Iteration]:
        """Return the loops, except those after which another has gone through the same list."""
        return [loop for loop in self.unfinished.copy() if not loop.is_superseded]

    def position(self) -> tuple[Place | None, set[Place]]:
        """Return the newest loop's current record, and the records that loops have not reached."""
        find = self._core.in_flight.block_of
        current, unreached = None, set()
        for loop in self.latest():
            for index, record in enumerate(loop.rest(with_current=True)):
                if (block := find(record)) is not None and index == 0:
                    current = block, record.offset
                elif block is not None:
                    unreached.add((block, record.offset))
        return current, unreached

    def give_back(self, runner: object, now_ms: int) -> bool:
        """Have the rest of a thread's or task's left loops delivered again, before later records.

        Returns:
            True if a record was unanswered.
        """
        in_flight = self._core.in_flight
        left: list[Record] = []
        stop = None
        for loop in self.unfinished.copy():
            if not loop.was_left:
                continue
            # With "after", any thread's poll acks the last list, as far as its latest loop came.
            is_acked_next = self._acks_after and isinstance(loop, ListLoop)
            rest = [] if is_acked_next and loop.is_superseded else loop.rest(with_current=True)
            unanswered = list(filter(in_flight.is_open, rest))
            if unanswered and not (is_acked_next or _belongs_to(loop, runner)):
                continue
            self.unfinished.pop(loop, None)
            left += unanswered
            if unanswered and unanswered[0] is rest[0]:
                stop = rest[0], loop.since_ms
        if stop is not None:
            self._note_stop(*stop, now_ms)
        back = in_flight.take_back(left)
        back.sort(key=lambda place: (place[0].serial, place[1]))  # the list may have been sorted
        self._core.take_backs.deliver_again(back, self._prefetched)
        return bool(left)

    def _note_stop(self, record: Record, delivered_ms: int, now_ms: int) -> None:
        """Fail the record at which a loop was left, if the last loop was left there too."""
        if not self._left_at:
            log.warning(_LEFT, record.topic, record.partition, record.offset)
        if self._left_at.get((record.topic, record.partition)) == record.offset:
            settings = self._core.member.group_settings
            delay_ms = RETRY_BACKOFFS * (settings.retry_backoff_ms or 0)
            delay_ms = min(delay_ms, settings.retry_backoff_max_ms or 0)
            delay_ms = max(0, delivered_ms + delay_ms - now_ms)
            self._core.fail(record, NACK, delay_ms, LOOP_EXITED, now_ms, source=Source.CONSUMER)
        self._left_at[record.topic, record.partition] = record.offset


def _belongs_to(loop: ListLoop | Iteration, runner: object) -> bool:
    return loop.runner() is runner or has_ended(loop.runner())
