"""The rows of the producer table, and the compressed form in which idle producers are kept.

A producer that has stopped writing may still retry a batch, and no age rules that out. Its row
therefore leaves the table, but stays here without loss, in a small part of the memory. This form
exists only in memory: files and Raft messages hold plain rows.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from itertools import chain, takewhile
from typing import Final, NamedTuple

import msgspec

from ringlog.storage.types import Offset, ProducerId

BLOCK_ROWS: Final = 128
"""The most rows that are compressed together. A returning producer costs decoding one block."""

_ID = struct.Struct(">q")


class BatchSnapshot(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The sequence range and offset of one of a producer's recent batches."""

    base_sequence: int
    """Sequence number of the first record."""
    last_sequence: int
    """Sequence number of the last record."""
    base_offset: Offset
    """Offset of the first record."""


class ProducerSnapshot(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One producer's row in the table. It is immutable, so tables and snapshots can share it."""

    producer_id: ProducerId
    producer_epoch: int
    batches: tuple[BatchSnapshot, ...]
    """The recent batches of this epoch, oldest first. Never empty."""


_decode_rows = msgspec.msgpack.Decoder(list[ProducerSnapshot]).decode


class _Block(NamedTuple):
    ids: bytes
    """The ids of the rows that still count. Removing a row leaves `data` as it is."""
    data: bytes
    stored: int
    """The number of rows in `data`."""
    last_offset: Offset
    """No row has a batch above this offset."""

    @classmethod
    def of(cls, rows: Sequence[ProducerSnapshot]) -> _Block:
        ids = b"".join(_ID.pack(row.producer_id) for row in rows)
        data = zlib.compress(msgspec.msgpack.encode(rows), level=1)
        return cls(ids, data, len(rows), max(row.batches[-1].base_offset for row in rows))

    @property
    def size(self) -> int:
        return len(self.ids) // _ID.size

    def rows(self) -> list[ProducerSnapshot]:
        rows = _decode_rows(zlib.decompress(self.data))
        if self.stored == self.size:
            return rows
        kept = {producer_id for (producer_id,) in _ID.iter_unpack(self.ids)}
        return [row for row in rows if row.producer_id in kept]


class IdleProducers:
    """An immutable sequence of rows, the least recently active first. Copies share their blocks."""

    __slots__ = ("_blocks", "_size")

    def __init__(self, blocks: Sequence[_Block] = ()) -> None:
        self._blocks = tuple(block for block in blocks if block.ids)
        self._size = sum(block.size for block in blocks)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[ProducerSnapshot]:
        return chain.from_iterable(block.rows() for block in self._blocks)

    def __contains__(self, producer_id: ProducerId) -> bool:
        return self._locate(producer_id) is not None

    def get(self, producer_id: ProducerId) -> ProducerSnapshot | None:
        """Return a producer's row, if it is here."""
        if (place := self._locate(producer_id)) is None:
            return None
        block, index = place
        return self._blocks[block].rows()[index]

    def without(self, producer_id: ProducerId) -> IdleProducers:
        """Return a copy without a producer that is here."""
        place = self._locate(producer_id)
        assert place is not None
        return self._without_row(*place)

    def without_oldest(self) -> IdleProducers:
        """Return a copy without the first row."""
        return self._without_row(0, 0)

    def split(self, offset: Offset) -> tuple[IdleProducers, IdleProducers]:
        """Split before the first block that may have a batch from `offset` on. Decodes no row."""
        older = list(takewhile(lambda block: block.last_offset < offset, self._blocks))
        return IdleProducers(older), IdleProducers(self._blocks[len(older) :])

    def extended(self, rows: Sequence[ProducerSnapshot]) -> IdleProducers:
        """Return a copy with more rows at its end.

        Neighbouring blocks that fit into one are merged, which frees their removed rows and keeps
        the average block at least half full.
        """
        new = [_Block.of(rows[at : at + BLOCK_ROWS]) for at in range(0, len(rows), BLOCK_ROWS)]
        blocks: list[_Block] = []
        for block in [*self._blocks, *new]:
            if blocks and blocks[-1].size + block.size <= BLOCK_ROWS:
                blocks[-1] = _Block.of(blocks[-1].rows() + block.rows())
            else:
                blocks.append(block)
        return IdleProducers(blocks)

    def _locate(self, producer_id: ProducerId) -> tuple[int, int] | None:
        """Return the number of a producer's block, and its index there."""
        wanted = _ID.pack(producer_id)
        for number, block in enumerate(self._blocks):
            at = block.ids.find(wanted)
            while at > 0 and at % _ID.size:  # the end of one id and the start of the next
                at = block.ids.find(wanted, at + 1)
            if at >= 0:
                return number, at // _ID.size
        return None

    def _without_row(self, number: int, index: int) -> IdleProducers:
        blocks = list(self._blocks)
        ids = blocks[number].ids
        at = index * _ID.size
        blocks[number] = blocks[number]._replace(ids=ids[:at] + ids[at + _ID.size :])
        return IdleProducers(blocks)


NO_IDLE_PRODUCERS: Final = IdleProducers()
