"""The list that `poll` returns in a group, which follows the application's loops over it.

It knows how far each loop has come, so that what a loop has left can be delivered again.

After a nack, the later records of the same key are taken back, although the application has them in
its list. A loop over the list skips them, or they would run before the retry and again after it.

Only the first loop does so. A program that has already been through the list, or has indexed it,
may be pairing the records with results, as in `zip(records, results)`. Skipping a record there
would give its result to the next one. Reading the first or the last record pairs nothing.
"""

import weakref
from collections.abc import Iterable, Iterator
from itertools import chain, compress, repeat
from operator import length_hint
from typing import Any

from ringlog.client.group.acks.in_flight_blocks import Block
from ringlog.client.group.acks.poll_timeout import PollBatch
from ringlog.client.record import Record


class _Iterator(chain[Record]):
    """A subclass can have weak references, and still runs no Python code for each record."""


class ListLoop:
    """One loop over a polled list. It is in `unfinished` until it has passed the last record.

    Its thread changes that dictionary without the consumer's lock, so others must read a copy.
    """

    is_superseded = False
    """Whether it was left, and another loop has then gone through the whole list."""

    def __init__(
        self, poll_batch: PollBatch, records: list[Record], unfinished: dict[Any, None]
    ) -> None:
        self.runner = poll_batch.runner
        self.since_ms = poll_batch.returned_ms
        """When the loop's current record was delivered."""
        self.poll_batch = poll_batch
        self.records = records
        self.wanted = bytearray(b"\1") * len(records)
        """A flag for each record, which the iterator reads as it goes."""
        self._flags = iter(self.wanted)
        self._unfinished = unfinished

    def start(self, items: Iterator[Record]) -> Iterator[Record]:
        """Return the iterator for the application."""
        chosen = compress(items, chain(self._flags, repeat(1)))  # the list may be extended
        iterator = _Iterator(chosen, iter(self._finish, None))
        self._iterator = weakref.ref(iterator)
        self._unfinished[self] = None
        return iterator

    def _finish(self) -> None:
        self._unfinished.pop(self, None)
        for loop in self._unfinished.copy():
            if isinstance(loop, ListLoop) and loop.poll_batch is self.poll_batch and loop.was_left:
                loop.is_superseded = True

    @property
    def was_left(self) -> bool:
        """Whether the application has dropped the iterator, as `break` and exceptions do."""
        return self._iterator() is None

    def rest(self, *, with_current: bool) -> list[Record]:
        """Return the records that the loop has not reached, perhaps after its current one."""
        reached = len(self.records) - length_hint(self._flags)
        start = max(0, reached - 1) if with_current else reached
        rest: list[object] = [*self.records[start:]]  # the application may have added other things
        return [item for item in rest if isinstance(item, Record)]


class PolledRecords(list[Record]):
    """A list whose first iterator leaves out the records that are taken back meanwhile."""

    _is_read = False
    _skipping: ListLoop | None = None

    def follow(self, poll_batch: PollBatch, unfinished: dict[Any, None]) -> None:
        """Note the loops over this list in `unfinished`."""
        self._poll_batch = poll_batch
        self._unfinished = unfinished
        poll_batch.records = weakref.ref(self)

    def __iter__(self) -> Iterator[Record]:
        loop = ListLoop(self._poll_batch, self.copy(), self._unfinished)
        self._skipping = None if self._is_read else loop
        self._is_read = True
        return loop.start(super().__iter__())

    def __getitem__(self, index: Any) -> Any:  # noqa: ANN401 a record or a list of them
        if index not in (0, -1):
            self._is_read = True
            self._skipping = None
        return super().__getitem__(index)

    def __reduce__(self) -> tuple[object, ...]:
        return list, (self.copy(),)

    def skip(self, places: set[tuple[str, int, int]]) -> None:
        """Have the first iterator leave out the records with these topics, partitions, offsets."""
        if (loop := self._skipping) is not None:
            for index, record in zip(range(len(loop.wanted)), self.copy(), strict=False):
                is_record = isinstance(record, Record)  # the application may change its list
                if is_record and (record.topic, record.partition, record.offset) in places:
                    loop.wanted[index] = 0


def skip_in_polled_lists(taken_back: Iterable[tuple[Block, int]]) -> None:
    """Have the loops over the results of `poll` leave out these records."""
    places: dict[PollBatch, set[tuple[str, int, int]]] = {}
    for block, offset in taken_back:
        if block.poll_batch is not None:
            places.setdefault(block.poll_batch, set()).add((*block.partition, offset))
    for poll_batch, own in places.items():
        if (records := poll_batch.records()) is not None:
            records.skip(own)
