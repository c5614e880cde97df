"""A partition's idempotent producer state, used to detect duplicates and fence old epochs.

`ProducerTable` has one row per producer, with its current epoch and most recent batches. It depends
only on the sequence of appended batches, so it is the same on every replica. For that reason, the
least recently active producer is evicted by count and never by time. Restoring a snapshot and
applying the later batches gives the same table as applying all batches. The sequence rules follow
Kafka's KIP-98 and KIP-360.

The rows of idle producers expire into a compressed form (`idle_producers`). That changes no answer
of the table, so each replica may do it at any time.

`ProducerHistory` keeps two snapshots and the batches since the older one, so that a short
truncation can be undone in memory. After a deeper truncation, the table is unknown until a job has
rebuilt it from disk. Snapshots share their rows with the table, and cost 8 bytes and about 20 ns
per producer.

The `producer-snapshot` cache file is big-endian (sizes in bytes)::

    format 1 | crc 4 | offset 8 | control entry count 8 | TableSnapshot as MessagePack

`crc` is a CRC-32C of everything after it, seeded with the partition seed. The format is 2 if the
table has transactions (`storage.state.transaction_state`).
"""

import struct
from collections.abc import Callable
from itertools import islice, takewhile
from typing import Final

import msgspec
from crc32c import crc32c
from msgspec import UNSET, UnsetType

from ringlog.storage.errors import ProducerFenced, SequenceError
from ringlog.storage.records.batch import LOST_FLAG, TRANSACTIONAL_FLAG, BatchHeader, read_header
from ringlog.storage.records.runs import NEWEST_BATCHES, Run
from ringlog.storage.state.idle_producers import (
    BLOCK_ROWS,
    NO_IDLE_PRODUCERS,
    BatchSnapshot,
    IdleProducers,
    ProducerSnapshot,
)
from ringlog.storage.state.transaction_state import TransactionState
from ringlog.storage.types import NO_PRODUCER_ID, Buffer, Offset, Position, ProducerId

SNAPSHOT_NAME = "producer-snapshot"
SNAPSHOT_FORMAT = 2
MAX_SEQUENCE = 2**31 - 1
"""Largest sequence number, after which sequences wrap to 0."""

EXPIRED_AT_ONCE: Final = 4 * BLOCK_ROWS
"""The most rows that one call of `expire` compresses, since it runs on the reactor."""

_SNAPSHOT_HEAD = struct.Struct(">BI")
_SNAPSHOT_POSITION = struct.Struct(">qq")


class TableSnapshot(msgspec.Struct, frozen=True):
    """An immutable copy of a producer table, as stored in `start-state` and snapshot files."""

    producers: tuple[ProducerSnapshot, ...] = ()
    """The rows, with the least recently active producer first."""
    transactions: TransactionState | UnsetType = UNSET
    """Set only if the log has had a transactional batch."""
    idle: IdleProducers | UnsetType = UNSET
    """The rows before `producers`. They cannot be encoded, so use `expanded` first."""

    def expanded(self) -> TableSnapshot:
        """Return the stored form, in which `producers` has all rows."""
        if not self.idle:
            return self
        return TableSnapshot((*self.idle, *self.producers), self.transactions)

    def compressed(self) -> TableSnapshot:
        """Return the form to keep in memory if all producers are idle."""
        if len(self.producers) < BLOCK_ROWS:
            return self
        idle = (self.idle or NO_IDLE_PRODUCERS).extended(self.producers)
        return TableSnapshot((), self.transactions, idle)

    def below(self, offset: Offset) -> TableSnapshot:
        """Return the rows without their batches from `offset` on, and without transactions.

        This stands in for the table at `offset`. It lacks only what later batches have displaced,
        so applying those batches to it gives this table again.
        """
        dead, others = (self.idle or NO_IDLE_PRODUCERS).split(offset)
        rows = []
        for row in (*others, *self.producers):
            if row.batches[-1].base_offset < offset:
                rows.append(row)
            elif row.batches[0].base_offset < offset:
                batches = tuple(one for one in row.batches if one.base_offset < offset)
                rows.append(msgspec.structs.replace(row, batches=batches))
        # The shortened rows stay last, even if they are now older than others. Their later
        # batches move them there anyway.
        return TableSnapshot(tuple(rows), idle=dead or UNSET)


def next_sequence(sequence: int, count: int = 1) -> int:
    """Return `sequence + count`, wrapping to 0 after `MAX_SEQUENCE`."""
    return (sequence + count) & MAX_SEQUENCE


class ProducerTable:
    """The producer state of one partition. Not thread-safe."""

    __slots__ = ("_idle", "_max_producers", "_remembered", "_rows", "transactions")

    def __init__(self, max_producers: int = 10_000, remembered: int = 16) -> None:
        self._max_producers = max_producers
        self._remembered = remembered
        self._rows: dict[ProducerId, ProducerSnapshot] = {}
        self._idle = NO_IDLE_PRODUCERS
        """Each of these last wrote before every producer in `_rows`."""
        self.transactions: TransactionState | None = None

    def __len__(self) -> int:
        return len(self._rows) + len(self._idle)

    def __contains__(self, producer_id: ProducerId) -> bool:
        return producer_id in self._rows or producer_id in self._idle

    def check(self, header: BatchHeader) -> Offset | None:
        """Check a produced batch's epoch and sequence numbers, without changing the table.

        Returns:
            The original batch's base offset if this is a duplicate, or None if it should be
                appended.

        Raises:
            ProducerFenced: The batch's epoch is older than the producer's current one.
            SequenceError: The batch is out of sequence.
        """
        if header.producer_id == NO_PRODUCER_ID:
            return None
        if header.producer_id < 0 or header.producer_epoch < 0 or header.base_sequence < 0:
            raise SequenceError(
                f"producer {header.producer_id} sent epoch {header.producer_epoch} and sequence "
                f"{header.base_sequence}; none of them may be negative",
                expected=0,
                hint="the producer must obtain a producer id before it sends sequence numbers",
            )
        row = self._rows.get(header.producer_id) or self._idle.get(header.producer_id)
        if row is None:
            # The producer is new or was evicted, so any sequence number is accepted.
            return None
        if header.producer_epoch < row.producer_epoch:
            raise ProducerFenced(
                f"producer {header.producer_id} is fenced: epoch {header.producer_epoch} is older "
                f"than {row.producer_epoch}",
                expected=next_sequence(row.batches[-1].last_sequence),
                hint="a newer instance of this producer is active; close this one",
            )
        if header.producer_epoch > row.producer_epoch:
            if header.base_sequence != 0:
                raise SequenceError(
                    f"producer {header.producer_id} begins epoch {header.producer_epoch} at "
                    f"sequence {header.base_sequence}",
                    expected=0,
                    hint="a new producer epoch must begin at sequence 0",
                )
            return None
        return _check_same_epoch(header, row)

    def note(self, header: BatchHeader, base_offset: Offset) -> None:
        """Record a batch or run that is in the log at `base_offset`, without validating it."""
        producer_id = header.producer_id
        if producer_id == NO_PRODUCER_ID:
            if isinstance(header, Run):
                self._note_run(header)
            elif header.is_lost and self.transactions is not None:
                end = base_offset + header.last_offset_delta + 1
                self.transactions = self.transactions.after_loss(base_offset, end)
            return
        if header.attributes & TRANSACTIONAL_FLAG:
            self.transactions = (self.transactions or TransactionState()).after(header, base_offset)
            if header.is_control:
                return
        rows = self._rows
        # Remove and reinsert the row, to keep the dict ordered by most recent batch.
        row = rows.pop(producer_id, None) or self._admit(producer_id)
        epoch = header.producer_epoch
        last_sequence = next_sequence(header.base_sequence, header.last_offset_delta)
        before = () if row is None or row.producer_epoch != epoch else row.batches
        batches = (*before, BatchSnapshot(header.base_sequence, last_sequence, base_offset))
        rows[producer_id] = ProducerSnapshot(producer_id, epoch, batches[-self._remembered :])

    def _note_run(self, run: Run) -> None:
        """Note only the batches that the rows will keep, unless the others can have an effect."""
        headers = [read_header(run.data, position) for position in run.newest]
        new = sum(one not in self for one in {header.producer_id for header in headers})
        # Any batch can change which producer is evicted.
        if len(self) + new > self._max_producers or self._remembered > NEWEST_BATCHES:
            headers = [header for _, header in run.batches()]
        for header in headers:
            self.note(header, header.base_offset)

    def _admit(self, producer_id: ProducerId) -> ProducerSnapshot | None:
        """Take out the row of an idle producer, or else make room for a new one."""
        row = self._idle.get(producer_id)
        if row is not None:
            self._idle = self._idle.without(producer_id)
        elif len(self) >= self._max_producers:
            self._evict()
        return row

    def _evict(self) -> None:
        if self._idle:
            self._idle = self._idle.without_oldest()
        else:
            del self._rows[next(iter(self._rows))]

    def expire(self, offset: Offset) -> bool:
        """Compress some producers that last wrote below `offset`. Return False if too few did."""
        oldest = islice(self._rows.values(), EXPIRED_AT_ONCE)
        idle = list(takewhile(lambda row: row.batches[-1].base_offset < offset, oldest))
        if len(idle) < BLOCK_ROWS:
            return False
        self._idle = self._idle.extended(idle)
        # A new dict, because one does not shrink when its entries are deleted.
        self._rows = dict(islice(self._rows.items(), len(idle), None))
        return True

    def snapshot(self) -> TableSnapshot:
        """Return an immutable copy of the table."""
        return TableSnapshot(
            tuple(self._rows.values()), self.transactions or UNSET, self._idle or UNSET
        )

    def restore(self, snapshot: TableSnapshot) -> None:
        """Replace the table's contents with `snapshot`, trimmed to this table's limits."""
        self._rows, limit = {}, self._remembered
        self.transactions = snapshot.transactions or None
        for row in snapshot.producers[-self._max_producers :]:
            is_long = len(row.batches) > limit
            kept = msgspec.structs.replace(row, batches=row.batches[-limit:]) if is_long else row
            self._rows[row.producer_id] = kept
        self._idle = snapshot.idle or NO_IDLE_PRODUCERS
        while len(self) > self._max_producers:
            self._evict()

    def encode_snapshot(self, position: Position, *, seed: int = 0) -> bytes:
        """Encode the table as a snapshot file.

        Args:
            position: The log position that the table describes.
            seed: The partition seed, which makes the file invalid for other partitions.
        """
        body = _SNAPSHOT_POSITION.pack(*position) + msgspec.msgpack.encode(
            self.snapshot().expanded()
        )
        snapshot_format = 1 if self.transactions is None else SNAPSHOT_FORMAT
        return _SNAPSHOT_HEAD.pack(snapshot_format, crc32c(body, seed)) + body


def decode_snapshot(data: Buffer, *, seed: int = 0) -> tuple[Position, TableSnapshot] | None:
    """Decode a snapshot file. Return None if it is invalid, so the caller replays the log."""
    smallest = _SNAPSHOT_HEAD.size + _SNAPSHOT_POSITION.size
    if len(data) < smallest:
        return None
    snapshot_format, crc = _SNAPSHOT_HEAD.unpack_from(data)
    body = memoryview(data)[_SNAPSHOT_HEAD.size :]
    if not 1 <= snapshot_format <= SNAPSHOT_FORMAT or crc32c(body, seed) != crc:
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
    # Search newest first, since a retry is almost always of a recent batch.
    for batch in reversed(row.batches):
        if batch.base_sequence == header.base_sequence and batch.last_sequence == last_sequence:
            return batch.base_offset
    raise SequenceError(
        f"producer {header.producer_id} sent sequences {header.base_sequence} to "
        f"{last_sequence}, but {expected} is next and they match no recent batch",
        expected=expected,
        hint="an earlier batch is missing, or this is a retry of a batch that is no longer "
        "remembered; read the topic if its outcome matters, then continue with a new "
        "producer epoch",
    )


SPAN_BATCHES: Final = 256
"""Number of batches that can be truncated without reading the disk. Each takes about 400 bytes."""


class ProducerHistory:
    """A producer table with enough history to undo recent batches. Not thread-safe.

    While the table is known, it equals the older snapshot plus the kept batches, of which there are
    at most two spans.
    """

    __slots__ = ("_batches", "_is_lost", "_newer", "_newer_begin", "_older", "_older_offset",
                 "_span", "_table", "is_known")  # fmt: skip

    def __init__(
        self, table: ProducerTable | None, offset: Offset, *, span: int = SPAN_BATCHES
    ) -> None:
        """Start with the `table` for log end `offset`, or None if damage made it unavailable."""
        self._span = span
        self._table = ProducerTable() if table is None else table
        self._batches: list[tuple[BatchHeader, Offset]] = []
        self._newer: tuple[TableSnapshot, Offset] | None = None
        self._newer_begin = 0
        self._older, self._older_offset = self._table.snapshot(), offset
        self._begin_at(self._older, offset)
        if table is None:
            self.start_rebuild(offset)
            self.finish_rebuild(None, offset)

    @property
    def table(self) -> ProducerTable:
        """The table at the log end. Only available while `is_known` is True."""
        assert self.is_known, "the producer table is unavailable while it is being replayed"
        return self._table

    def snapshot(self) -> TableSnapshot | None:
        """Return a snapshot of the table, or None while it is unknown."""
        return self._table.snapshot() if self.is_known else None

    def below(self, offset: Offset) -> Callable[[], TableSnapshot] | None:
        """Capture the table for a log that now begins at `offset`, or return None if unknown.

        The returned function does the work, on any thread. It starts from the older snapshot and
        not from the log end, because the newest batches may yet be truncated.
        """
        if not self.is_known:
            return None
        older = self._older
        batches = list(takewhile(lambda noted: noted[1] < offset, self._batches))

        def compute() -> TableSnapshot:
            table = ProducerTable()
            table.restore(older.below(offset))
            for header, base_offset in batches:
                table.note(header, base_offset)
            return table.snapshot()

        return compute

    def note(self, header: BatchHeader, offset: Offset) -> None:
        """Record a batch that was appended at `offset`."""
        is_anonymous = header.producer_id == NO_PRODUCER_ID and not header.attributes & LOST_FLAG
        if is_anonymous or self._is_lost:
            return
        if self.is_known:
            if len(self._batches) - self._newer_begin >= self._span:
                self._rotate(offset)
            self._table.note(header, offset)
        self._batches.append((header, offset))

    def note_run(self, run: Run) -> None:
        """Record an appended run. A truncation of a long one then reads the disk."""
        if not run.newest:
            return
        if self.is_known and run.batch_count > self._span:
            self._table.note(run, run.base_offset)
            self._begin_at(self._table.snapshot(), run.next_offset)
        else:
            for _, header in run.batches():
                self.note(header, header.base_offset)

    def expire(self, idle_below: Offset, end: Offset) -> bool:
        """Like `ProducerTable.expire`. The log ends at `end`."""
        if not self.is_known or not self._table.expire(idle_below):
            return False
        # The snapshots would keep the plain rows. A truncation below `end` now reads the disk.
        self._begin_at(self._table.snapshot(), end)
        return True

    def restart(self, snapshot: TableSnapshot, offset: Offset) -> None:
        """Discard the history and restart from `snapshot`, the table at log end `offset`."""
        self._table.restore(snapshot)
        self._begin_at(snapshot, offset)

    def truncate(self, offset: Offset) -> bool:
        """Roll the table back to `offset`. Return False if it is unknown until `finish_rebuild`."""
        while self._batches and self._batches[-1][1] >= offset:
            self._batches.pop()
        if offset < self._older_offset or self._is_lost:
            assert not self._batches
            self.start_rebuild(offset)
            return False
        if self._newer is not None and len(self._batches) < self._newer_begin:
            self._newer, self._newer_begin = None, 0
        if self.is_known:
            self._replay()
        return self.is_known

    def start_rebuild(self, offset: Offset) -> None:
        """Mark the table at log end `offset` as unknown until `finish_rebuild` is called.

        Batches appended in the meantime are buffered and applied afterwards.
        """
        self.is_known, self._is_lost, self._older_offset = False, False, offset
        self._newer, self._newer_begin = None, 0
        self._batches = []

    def finish_rebuild(self, snapshot: TableSnapshot | None, offset: Offset) -> None:
        """Install the rebuilt table for `offset`, unless that rebuild has become obsolete.

        None means that the rebuild failed. No batches are then buffered until the next
        `start_rebuild`.
        """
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
