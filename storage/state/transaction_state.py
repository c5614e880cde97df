"""A partition's open and aborted transactions, as part of its producer state.

The state depends only on the headers of the log's batches. It is immutable, so snapshots and reads
on other threads share it. A transaction opens with its producer's first transactional batch and
ends with that producer's next marker.

The index of aborted transactions is a sequence of chunks. An entry is four big-endian 64-bit
integers: the producer id, the first offset, the marker's offset, and the first offset of the oldest
transaction that was still open after the marker. As in Kafka, the last one ends a search.

A range that was lost to damage may have held markers. The transactions that are open there have an
unknown outcome, and count as lost.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.records.markers import is_commit
from ringlog.storage.types import NO_PRODUCER_ID, Offset

_ENTRY: Final = struct.Struct(">qqqq")
_CHUNK_BYTES: Final = 128 * _ENTRY.size


class TransactionState(msgspec.Struct, frozen=True, array_like=True):
    """The transactions of one log at one offset."""

    open: dict[int, tuple[Offset, int]] = {}
    """The first offset and the epoch of each producer's open transaction, oldest first."""
    aborted: tuple[bytes, ...] = ()
    lost: tuple[tuple[int, int, int], ...] = ()
    """(producer id, first offset, end offset) of transactions. `NO_PRODUCER_ID` stands for all."""

    @property
    def first_open(self) -> Offset | None:
        """The first offset of the oldest open transaction."""
        return next(iter(self.open.values()))[0] if self.open else None

    def after(self, header: BatchHeader, offset: Offset) -> TransactionState:
        """Return the state after a transactional batch or a marker at `offset`."""
        producer_id = header.producer_id
        if header.is_control != (producer_id in self.open):
            return self
        if not header.is_control:
            return replace(self, open={**self.open, producer_id: (offset, header.producer_epoch)})
        others = dict(self.open)
        first, _ = others.pop(producer_id)
        state = replace(self, open=others)
        if is_commit(header):
            return state
        oldest = state.first_open
        chunks, entry = (
            self.aborted,
            _ENTRY.pack(producer_id, first, offset, offset if oldest is None else oldest),
        )
        if chunks and len(chunks[-1]) < _CHUNK_BYTES:
            chunks, entry = chunks[:-1], chunks[-1] + entry
        return replace(state, aborted=(*chunks, entry))

    def after_loss(self, begin: int, end: int) -> TransactionState:
        """Return the state after the offsets [`begin`, `end`), whose batches are unknown."""
        were_open = [(producer_id, first, begin) for producer_id, (first, _) in self.open.items()]
        lost = (*self.lost, *were_open, (NO_PRODUCER_ID, begin, end))
        return replace(self, open={}, lost=lost)

    def trimmed(self, offset: int) -> TransactionState:
        """Return the state for a log that has no transactional batch below `offset`."""
        aborted = self.aborted[bisect_left(self.aborted, offset, key=_last_marker) :]
        lost = tuple(one for one in self.lost if one[2] > offset)
        return replace(self, aborted=aborted, lost=lost)

    def aborted_in(self, begin: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yield (producer id, first offset, marker offset) of those that overlap a range."""
        chunks = self.aborted
        for index in range(bisect_left(chunks, begin, key=_last_marker), len(chunks)):
            for producer_id, first, marker, oldest_open in _ENTRY.iter_unpack(chunks[index]):
                if marker >= begin and first < end:
                    yield producer_id, first, marker
                if oldest_open >= end:
                    return


class Outcomes:
    """The outcomes of the transactions in the offsets [`begin`, `end`), which have all ended."""

    def __init__(self, state: TransactionState, begin: int, end: int) -> None:
        self._lost = [one for one in state.lost if one[1] < end and begin < one[2]]
        self._aborted: dict[int, list[int]] = {}
        for producer_id, first, marker in state.aborted_in(begin, end):
            self._aborted.setdefault(producer_id, []).extend((first, marker))

    @property
    def all_committed(self) -> bool:
        """True if no transaction in the range was aborted or lost."""
        return not self._aborted and not self._lost

    def of(self, header: BatchHeader) -> Literal["committed", "aborted", "lost"]:
        """Return the outcome for a transactional batch."""
        return self.at(header.producer_id, header.base_offset)

    def at(self, producer: int, offset: int) -> Literal["committed", "aborted", "lost"]:
        """Return the outcome for a producer's transactional batch at `offset`."""
        if bisect_right(self._aborted.get(producer, ()), offset) % 2:
            return "aborted"
        for producer_id, first, end in self._lost:
            if producer_id in {producer, NO_PRODUCER_ID} and first <= offset < end:
                return "lost"
        return "committed"


def _last_marker(chunk: bytes) -> int:
    return int(_ENTRY.unpack_from(chunk, len(chunk) - _ENTRY.size)[2])
