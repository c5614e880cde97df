"""The producer table of a log that can be cut back: two snapshots and the batches since.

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

from typing import Final

from ringlog.storage.producer_state import ProducerTable, TableSnapshot
from ringlog.storage.record_batch import BatchHeader
from ringlog.storage.types import NO_PRODUCER_ID, Offset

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
