"""What a partition remembers of its idempotent producers, to answer duplicates.

Owns the rule of sequences: which batch of a producer may come next, which one is a duplicate
and of what offset, which one is fenced. Must not know files, clocks or the log; the same
batches in the same order give the same table on every replica.

Invariants:
    PT1  Rows are in the order of each producer's last batch; the first one is forgotten first,
         by count and never by clock, so all replicas forget the same one.
    PT2  A row holds one producer epoch and its last `remembered` batches, oldest first.
    PT3  `check` changes nothing; `note` judges nothing. The log is the truth: what was appended
         is noted, also when it is replayed from disk.
    PT4  Restoring a snapshot and noting the batches behind it equals noting them all.

A cache file `producer-snapshot`, big-endian::

    | format 1 | crc 4 | offset 8 | own 8 | MessagePack of TableSnapshot ... |
    crc = CRC-32C of all that follows it, seeded by the caller with the partition's identity

Source: KIP-98 (sequences), KIP-360 (unknown producers), Kafka's remembered batches.

The producer table of a log that can be cut back: two snapshots and the batches since.

Owns how the table of an earlier offset is found again after a truncation. Must not know files:
where memory does not reach back far enough the table is unknown, until the job that cuts the
files has replayed it and brings it back.

Invariants:
    H1  Restoring the older snapshot and noting all kept batches gives the present table.
    H2  While the table is known, at most two spans of batches are kept. A snapshot shares its rows
        with the table: it costs 8 bytes and some 20 ns a producer.
    H3  Where the files do not tell the table either, no batch is kept before they are read again.

Source: "Truncation: ... producer state is derived again", ringlog's raft-log rules.
"""

import struct
from typing import Final

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import ProducerFenced, SequenceError
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.types import NO_PRODUCER_ID, Buffer, Offset, Position, ProducerId

SNAPSHOT_NAME = "producer-snapshot"
SNAPSHOT_FORMAT = 1
MAX_SEQUENCE = 2**31 - 1
"""Largest sequence (inclusive); the next one is 0."""

_SNAPSHOT_HEAD = struct.Struct(">BI")
_SNAPSHOT_POSITION = struct.Struct(">qq")


class BatchSnapshot(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One batch of a producer, as remembered."""

    base_sequence: int
    """Sequence of its first record."""
    last_sequence: int
    """Sequence of its last record (inclusive)."""
    base_offset: Offset
    """Offset of its first record."""


class ProducerSnapshot(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One producer with its newest epoch: a row, which a table and its snapshots share."""

    producer_id: ProducerId
    producer_epoch: int
    batches: tuple[BatchSnapshot, ...]
    """Oldest first, at least one."""


class TableSnapshot(msgspec.Struct, frozen=True):
    """A whole table, as `start-state` and the cache file hold it."""

    producers: tuple[ProducerSnapshot, ...] = ()
    """The producer whose last batch is oldest comes first."""


def next_sequence(sequence: int, count: int = 1) -> int:
    """Return the sequence `count` after `sequence`; 0 follows `MAX_SEQUENCE`."""
    return (sequence + count) & MAX_SEQUENCE


def share_rows(snapshot: TableSnapshot, other: TableSnapshot) -> TableSnapshot:
    """Return the equal of `snapshot` that is made of the rows of `other` wherever they are equal.

    A log keeps the table at its base beside that at its end. Who last wrote below the base has the
    same row in both, and need not take memory twice.
    """
    known = {row.producer_id: row for row in other.producers}
    return TableSnapshot(
        tuple(
            known[row.producer_id] if known.get(row.producer_id) == row else row
            for row in snapshot.producers
        )
    )


class ProducerTable:
    """The producers of one partition. Owned by `PartitionLog`; its thread alone may call."""

    __slots__ = ("_max_producers", "_remembered", "_rows")

    def __init__(self, max_producers: int = 10_000, remembered: int = 16) -> None:
        self._max_producers = max_producers
        self._remembered = remembered
        self._rows: dict[ProducerId, ProducerSnapshot] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def check(self, header: BatchHeader) -> Offset | None:
        """Judge a batch that a producer asks to append.

        Returns:
            The base offset of the original when the batch is a duplicate, else None: append it.

        Raises:
            ProducerFenced: its epoch is older than the newest seen.
            SequenceError: it does not follow the producer's last batch.
        """
        if header.producer_id == NO_PRODUCER_ID:
            return None
        if header.producer_id < 0 or header.producer_epoch < 0 or header.base_sequence < 0:
            raise SequenceError(
                f"producer {header.producer_id} sent epoch {header.producer_epoch} and sequence "
                f"{header.base_sequence}; none of them may be negative",
                expected=0,
                hint="the producer must ask for a producer id before it sends sequences",
            )
        row = self._rows.get(header.producer_id)
        if row is None:
            # Forgotten or new: nothing is known that a first sequence could contradict.
            return None
        if header.producer_epoch < row.producer_epoch:
            raise ProducerFenced(
                f"producer {header.producer_id} is fenced: epoch {header.producer_epoch} is older "
                f"than {row.producer_epoch}",
                expected=next_sequence(row.batches[-1].last_sequence),
                hint="another incarnation of this producer is active; close this one",
            )
        if header.producer_epoch > row.producer_epoch:
            if header.base_sequence != 0:
                raise SequenceError(
                    f"producer {header.producer_id} begins epoch {header.producer_epoch} at "
                    f"sequence {header.base_sequence}",
                    expected=0,
                    hint="a new producer epoch begins at sequence 0",
                )
            return None
        return _check_same_epoch(header, row)

    def note(self, header: BatchHeader, base_offset: Offset) -> None:
        """Remember a batch that was appended at `base_offset`, or was read back from the log."""
        producer_id = header.producer_id
        if producer_id == NO_PRODUCER_ID:
            return
        rows = self._rows
        # Taken out and put back: the dict's order is the order of last batches (PT1).
        row = rows.pop(producer_id, None)
        epoch = header.producer_epoch
        last_sequence = next_sequence(header.base_sequence, header.last_offset_delta)
        before = () if row is None or row.producer_epoch != epoch else row.batches
        batches = (*before, BatchSnapshot(header.base_sequence, last_sequence, base_offset))
        rows[producer_id] = ProducerSnapshot(producer_id, epoch, batches[-self._remembered :])
        if len(rows) > self._max_producers:
            del rows[next(iter(rows))]

    def snapshot(self) -> TableSnapshot:
        """Return the whole table; the table may change afterwards."""
        return TableSnapshot(tuple(self._rows.values()))

    def restore(self, snapshot: TableSnapshot) -> None:
        """Become `snapshot`, cut to this table's bounds."""
        self._rows, most = {}, self._remembered
        for row in snapshot.producers[-self._max_producers :]:
            is_long = len(row.batches) > most
            kept = msgspec.structs.replace(row, batches=row.batches[-most:]) if is_long else row
            self._rows[row.producer_id] = kept

    def encode_snapshot(self, position: Position, *, seed: int = 0) -> bytes:
        """Return the cache file for the table as it is at `position`.

        Args:
            position: log end that the table belongs to.
            seed: CRC-32C of the partition's identity, so that another's file is not taken.
        """
        body = _SNAPSHOT_POSITION.pack(*position) + msgspec.msgpack.encode(self.snapshot())
        return _SNAPSHOT_HEAD.pack(SNAPSHOT_FORMAT, crc32c(body, seed)) + body


def decode_snapshot(data: Buffer, *, seed: int = 0) -> tuple[Position, TableSnapshot] | None:
    """Read a cache file, or return None on any doubt: the log tells the same, only slower."""
    smallest = _SNAPSHOT_HEAD.size + _SNAPSHOT_POSITION.size
    if len(data) < smallest:
        return None
    snapshot_format, crc = _SNAPSHOT_HEAD.unpack_from(data)
    body = memoryview(data)[_SNAPSHOT_HEAD.size :]
    if snapshot_format != SNAPSHOT_FORMAT or crc32c(body, seed) != crc:
        return None
    offset, own = _SNAPSHOT_POSITION.unpack_from(body)
    try:
        table = msgspec.msgpack.decode(body[_SNAPSHOT_POSITION.size :], type=TableSnapshot)
    except msgspec.DecodeError:
        return None
    return Position(Offset(offset), own), table


def _check_same_epoch(header: BatchHeader, row: ProducerSnapshot) -> Offset | None:
    expected = next_sequence(row.batches[-1].last_sequence)
    if header.base_sequence == expected:
        return None
    last_sequence = next_sequence(header.base_sequence, header.last_offset_delta)
    # Newest first: a retry is nearly always of the last batches.
    for batch in reversed(row.batches):
        if batch.base_sequence == header.base_sequence and batch.last_sequence == last_sequence:
            return batch.base_offset
    raise SequenceError(
        f"producer {header.producer_id} sent sequences {header.base_sequence} to "
        f"{last_sequence}, but {expected} is next and no remembered batch has them",
        expected=expected,
        hint="a batch before it is missing, or it repeats one that is no longer remembered; "
        "if its outcome matters, read the topic, then go on under a new producer epoch",
    )


SPAN_BATCHES: Final = 256
"""Truncation this many batches back needs no disk. Each takes some 400 bytes of memory."""


class ProducerHistory:
    """Owned by `PartitionLog`; its thread alone may call."""

    __slots__ = ("_batches", "_is_lost", "_newer", "_newer_begin", "_older", "_older_offset",
                 "_span", "_table", "is_known")  # fmt: skip

    def __init__(
        self, table: ProducerTable | None, offset: Offset, *, span: int = SPAN_BATCHES
    ) -> None:
        """Begin with `table`, which belongs to the log end `offset`; None: files do not tell it."""
        self._span = span
        self._table = ProducerTable() if table is None else table
        self._batches: list[tuple[BatchHeader, Offset]] = []
        self._newer: tuple[TableSnapshot, Offset] | None = None
        self._newer_begin = 0
        self._older, self._older_offset = self._table.snapshot(), offset
        self._begin_at(self._older, offset)
        if table is None:
            self.expect(offset)
            self.bring_back(None, offset)

    @property
    def table(self) -> ProducerTable:
        """The table at the log end, which must be known."""
        assert self.is_known, "the table is being replayed: nobody may ask for it"
        return self._table

    def snapshot(self) -> TableSnapshot | None:
        """Return the whole table, or None while it is unknown."""
        return self._table.snapshot() if self.is_known else None

    def note(self, header: BatchHeader, offset: Offset) -> None:
        """Note a batch that was appended at `offset`."""
        if header.producer_id == NO_PRODUCER_ID or self._is_lost:
            return
        if self.is_known:
            if len(self._batches) - self._newer_begin >= self._span:
                self._rotate(offset)
            self._table.note(header, offset)
        self._batches.append((header, offset))

    def restart(self, snapshot: TableSnapshot, offset: Offset) -> None:
        """Forget everything; the log now ends at `offset`, where `snapshot` is the table."""
        self._table.restore(snapshot)
        self._begin_at(snapshot, offset)

    def truncate(self, offset: Offset) -> bool:
        """Become the table at `offset`, or return False: it is unknown until `bring_back`."""
        while self._batches and self._batches[-1][1] >= offset:
            self._batches.pop()
        if offset < self._older_offset or self._is_lost:
            assert not self._batches
            self.expect(offset)
            return False
        if self._newer is not None and len(self._batches) < self._newer_begin:
            self._newer, self._newer_begin = None, 0
        if self.is_known:
            self._replay()
        return self.is_known

    def expect(self, offset: Offset) -> None:
        """Become unknown until `bring_back` or `lose`; `offset` is the end of the log.

        What is known from here on are the batches that will be appended.
        """
        self.is_known, self._is_lost, self._older_offset = False, False, offset
        self._newer, self._newer_begin = None, 0
        self._batches = []

    def bring_back(self, snapshot: TableSnapshot | None, offset: Offset) -> None:
        """Take the table at `offset` that was expected, perhaps no longer; None: H3."""
        if self.is_known or offset != self._older_offset:
            return
        if snapshot is None:
            self._is_lost, self._batches = True, []
            return
        self._older, self.is_known = snapshot, True
        self._replay()

    def _begin_at(self, snapshot: TableSnapshot, offset: Offset) -> None:
        self.is_known, self._is_lost = True, False
        self._older, self._older_offset = snapshot, offset
        self._newer, self._newer_begin = None, 0
        self._batches = []

    def _rotate(self, offset: Offset) -> None:
        if self._newer is not None:
            self._older, self._older_offset = self._newer
            del self._batches[: self._newer_begin]
        self._newer, self._newer_begin = (self._table.snapshot(), offset), len(self._batches)

    def _replay(self) -> None:
        self._table.restore(self._older)
        for header, offset in self._batches:
            self._table.note(header, offset)
