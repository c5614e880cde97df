"""The keys of delivered records, read from their batch only if they are needed.

A group must know the key of each record that fails. Keeping every key would slow a quick handler by
a fifth, because the memory of its records could not be reused at once.
"""

from ringlog.client.record import Record
from ringlog.storage.records.lazy import LazyRecords


class BatchKeys:
    """The keys of `count` records of a batch, from the index `first` on. It keeps the batch."""

    __slots__ = ("_batch", "_count", "_first")

    def __init__(self, batch: LazyRecords[Record], first: int, count: int) -> None:
        self._batch = batch
        self._first = first
        self._count = count

    def __getitem__(self, index: int) -> bytes | None:
        key: bytes | None = self._batch[self._first + index].key
        return key

    def read_all(self) -> list[bytes | None]:
        """Return the keys, so that the batch can be freed."""
        return [one.key for one in self._batch[self._first : self._first + self._count]]


Keys = list[bytes | None] | BatchKeys
