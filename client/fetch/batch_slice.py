"""Delivered records as they are stored, read from their batch again only if they are needed.

A group must know the key of each record that fails, and a batch that fails is decoded again.
Keeping every key would slow a quick handler by a fifth, because the memory of its records could
not be reused at once.
"""

from ringlog.client.record import Record
from ringlog.storage.records.lazy import LazyRecords, Parser


class BatchSlice:
    """`count` records of a batch, from the index `first` on. It keeps the batch."""

    __slots__ = ("_batch", "_count", "_first")

    def __init__(self, batch: LazyRecords[Record], first: int, count: int) -> None:
        self._batch = batch
        self._first = first
        self._count = count

    def read(self, parse: Parser | None = None) -> list[Record]:
        """Decode the records again."""
        return self._batch.parsed(self._first, self._count, parse)


Keys = list[bytes | None] | BatchSlice
