"""The list that `poll` returns in a group that keeps order across retries.

After a nack, the later records of the same key are taken back, although the application has them in
its list. A loop over the list skips them, or they would run before the retry and again after it.

Only the first loop does so. A program that has already been through the list, or has indexed it,
may be pairing the records with results, as in `zip(records, results)`. Skipping a record there
would give its result to the next one.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, compress, repeat
from typing import Any

from ringlog.client.group.acks.in_flight_blocks import Block
from ringlog.client.record import Record


class PolledRecords(list[Record]):
    """A list whose first iterator leaves out the records that are taken back meanwhile."""

    _is_read = False
    _wanted: bytearray | None = None
    """A flag for each record, which that iterator reads as it goes."""

    def __iter__(self) -> Iterator[Record]:
        if self._is_read:
            self._wanted = None
            return super().__iter__()
        self._is_read = True
        self._wanted = bytearray(b"\1") * len(self)
        return compress(super().__iter__(), chain(self._wanted, repeat(1)))  # it may be extended

    def __getitem__(self, index: Any) -> Any:  # noqa: ANN401 a record or a list of them
        self._is_read = True
        self._wanted = None
        return super().__getitem__(index)

    def __reduce__(self) -> tuple[object, ...]:
        return list, (self.copy(),)

    def skip(self, places: set[tuple[str, int, int]]) -> None:
        """Have the first iterator leave out the records with these topics, partitions, offsets."""
        if (wanted := self._wanted) is not None:
            for index, record in zip(range(len(wanted)), self.copy(), strict=False):
                is_record = isinstance(record, Record)  # the application may change its list
                if is_record and (record.topic, record.partition, record.offset) in places:
                    wanted[index] = 0


def skip_in_polled_lists(taken_back: Iterable[tuple[Block, int]]) -> None:
    """Have the loops over the results of `poll` leave out these records."""
    places: dict[Any, set[tuple[str, int, int]]] = {}
    for block, offset in taken_back:
        places.setdefault(block.poll_batch, set()).add((*block.partition, offset))
    for poll_batch, own in places.items():
        if (records := poll_batch.records()) is not None:
            records.skip(own)
