"""Delivered records of which only the values exist, until something needs the records.

A worker's function usually takes a value, or a list of values. For a quick function, making and
freeing a `Record` for each value would be a large part of the cost.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from ringlog.client.fetch.batch_slice import BatchSlice
from ringlog.client.record import Record
from ringlog.storage.types import TopicPartition


class Placeholders(Sequence[Record]):
    """Records without content, which stand for consecutive first deliveries in the bookkeeping."""

    __slots__ = ("_offsets", "_partition")

    def __init__(self, partition: TopicPartition, offsets: range) -> None:
        self._partition = partition
        self._offsets = offsets

    def __len__(self) -> int:
        return len(self._offsets)

    def __getitem__(self, index: int) -> Record:  # type: ignore[override]  # nothing slices it
        return Record(*self._partition, self._offsets[index])


class ValueRecords(Sequence[Record]):
    """The parsed values of some slices of batches. Reading it as a sequence makes their records."""

    __slots__ = ("_made", "_slices", "firsts", "values")

    def __init__(self, values: list[Any], stored: BatchSlice, first: Record) -> None:
        self.values = values
        self.firsts = [first]
        """A placeholder for the first record of each slice. Each slice is one block in flight."""
        self._slices = [stored]
        self._made: list[list[Record]] = []

    def add(self, following: ValueRecords) -> None:
        """Append more values, before any record has been made."""
        self.values += following.values
        self.firsts += following.firsts
        self._slices += following._slices

    def records(self) -> list[Record]:
        """Return the records, which have the very objects in `values`. This needs no lock."""
        made, slices = self._made, self._slices  # `clear` may replace them meanwhile
        if not made:
            next_value = partial(next, iter(self.values))  # it ignores the stored bytes
            # The worker and the I/O thread may both be here. They must get the same objects,
            # because the queue and the failure policy compare identities, so the first list counts.
            made.append([record for stored in slices for record in stored.read(next_value)])
        return made[0]

    def clear(self) -> None:
        """Free the values, the records and the batches."""
        self.values, self._slices, self._made = [], [], []

    def __len__(self) -> int:
        return len(self.values)

    def __iter__(self) -> Iterator[Record]:
        return iter(self.records())

    def __getitem__(self, index: Any) -> Any:  # noqa: ANN401 a record, or a list for a slice
        return self.records()[index]
