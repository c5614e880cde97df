"""A partition's log as Raft sees it: places, terms, and the entries that leave for a follower.

Owns the newest batches in memory beside the log (`replication.entry_cache`). Must not know roles or
messages. Everything here is memory and never waits: what changes becomes steps that the driver
stores, and what has to be read from a disk is left to it.

Invariants:
    RV1 Every batch that is not written yet is in the tail.
    RV2 A slice holds the entries of one stretch of the log, whole and in order.

Source: ringlog's raft-log rules, "Positions".
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from ringlog.replication.entries import decode_log_start
from ringlog.replication.entry_cache import Tail, TailBudget
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.state.raft_log import EntryKind, OwnEntry
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LOG_BEGIN, Buffer, LeaderEpoch, Offset, Position

MAX_SLICE_OWN: Final = 1_000
TAIL_CAP_BYTES: Final = 4 << 20
"""Written batches beyond it are read from the page cache when a follower lags."""


class Slice(msgspec.Struct, frozen=True):
    """The entries between two positions."""

    own: Sequence[OwnEntry]
    batches: list[Buffer]
    end: Position
    size_bytes: int


class RaftView:
    """Owned by the replicator of the partition.

    Attributes:
        wall_ms: wall clock of the event under way, for rolling segments by age.
    """

    __slots__ = ("_log", "_tail", "wall_ms")

    def __init__(self, log: PartitionLog, budget: TailBudget) -> None:
        self._log = log
        self._tail = Tail(budget)
        self.wall_ms = 0

    # -- places and terms

    @property
    def end(self) -> Position:
        """Log end position (exclusive)."""
        return self._log.end

    @property
    def base(self) -> Position:
        """First position kept."""
        return self._log.base

    @property
    def log_start(self) -> Offset:
        """First offset that may be read; that all below it is deleted is committed."""
        return self._log.log_start

    @property
    def is_blank(self) -> bool:
        """Whether only a reset helps."""
        return self._log.is_blank

    @property
    def start_state(self) -> StartState | None:
        """What a reset of another replica carries; None for the moment a job needs."""
        return self._log.start_state

    @property
    def last_term(self) -> LeaderEpoch:
        """Term of the last entry."""
        return self._log.raft_log.last_term

    def own_entries(self) -> Sequence[OwnEntry]:
        """The own entries kept."""
        return self._log.raft_log.entries

    def log_start_moved_at(self) -> Position:
        """Where the entry ends that put the log start where it is.

        Behind the log end if it has not come yet: a reset brings the log start before its entry.
        """
        log_start = self._log.log_start
        if log_start == LOG_BEGIN.offset:
            return LOG_BEGIN
        for entry in self.own_entries():
            if entry.kind is EntryKind.LOG_START and decode_log_start(entry.body) == log_start:
                return Position(entry.offset, entry.n + 1)
        return Position(self.end.offset, self.end.own + 1)

    def matches(self, position: Position, term: LeaderEpoch) -> bool:
        """Whether `position` is in this log, behind an entry of `term`."""
        raft_log = self._log.raft_log
        return raft_log.holds(position, self._log.end) and raft_log.term_before(position) == term

    def term_before(self, position: Position) -> LeaderEpoch:
        """Term of the entry that ends at `position`, which is in this log."""
        return self._log.raft_log.term_before(position)

    def term_of_entry(self, begin: Position) -> LeaderEpoch:
        """Term of the entry that begins at `begin`, a position of this log below its end."""
        raft_log = self._log.raft_log
        number = begin.own - raft_log.base.own
        entries = raft_log.entries
        if number < len(entries) and entries[number].offset == begin.offset:
            return entries[number].term
        return raft_log.term_before(begin)

    def conflict_begin(self, position: Position) -> Position:
        """Where to go on after an entry that ends at `position` is not the leader's.

        The log end when `position` lies beyond it, else the begin of the term in the way: below
        `position`, or the base.
        """
        log, raft_log = self._log, self._log.raft_log
        if position > log.end:
            return log.end
        if position < log.base:
            return log.base
        own = min(position.own, raft_log.highest_at(position.offset).own)
        return raft_log.term_begin(Position(position.offset, max(own, raft_log.base.own)))

    def edge_at_or_below(self, position: Position, term: LeaderEpoch) -> Position | None:
        """Highest edge that is known without reading; None when `position` is below the base.

        It is `position` itself behind an entry of `term`, else the begin of an own entry, else
        the base.
        """
        if position < self._log.base:
            return None
        if self.matches(position, term):
            return position
        for entry in reversed(self._log.raft_log.entries):
            begin = Position(entry.offset, entry.n)
            if begin <= position:
                return begin
        return self._log.base

    # -- changes

    def cap_log_start(self) -> None:
        """See `PartitionLog.cap_log_start`."""
        self._log.cap_log_start()

    def append_own(self, kind: EntryKind, term: LeaderEpoch, body: bytes) -> Position:
        """Append an own entry and return the position where it ends."""
        return self._log.append_own(kind, term, body)

    def append_batch(self, batch: Buffer, header: BatchHeader, term: LeaderEpoch) -> None:
        """Append a checked batch of a leader."""
        offset = self._log.append(batch, header, leader_epoch=term, now_ms=self.wall_ms)
        self.note_batch(batch, offset)

    def note_batch(self, batch: Buffer, begin: Offset) -> None:
        """The newest batch of the log, which begins at `begin`."""
        self._tail.add(begin, self._log.end.offset, batch)

    def truncate(self, position: Position) -> None:
        """Cut the log back to `position`. Raises as `PartitionLog.truncate`."""
        self._log.truncate(position)
        self._tail.cut(position.offset)

    def reset(self, start: StartState) -> None:
        """Drop everything and begin at the base of `start`."""
        self._log.reset(start, now_ms=self.wall_ms)
        self._tail.cut(LOG_BEGIN.offset)

    # -- what leaves

    def slice(self, begin: Position, max_bytes: int) -> Slice | None:
        """Return the entries from `begin`, an edge; None when they have to be read."""
        own, limit = self._own_from(begin)
        found = self._tail.batches(begin.offset, limit, max_bytes)
        if found is None:
            if begin.offset < self._log.end.offset:
                return None
            found = begin.offset, []
        return self._join(begin, own, *found)

    def slice_read(self, begin: Position, data: bytes, next_offset: Offset) -> Slice:
        """As `slice`, with batches that were read: `data` from `begin` up to `next_offset`."""
        own, _limit = self._own_from(begin)
        return self._join(begin, own, next_offset, [data] if data else [])

    def read_limit(self, begin: Position) -> Offset:
        """Offset up to which batches may be read for `slice_read` (exclusive)."""
        return self._own_from(begin)[1]

    def forget(self, keep_from: Offset) -> None:
        """No follower that keeps up needs batches below `keep_from`."""
        written = self._log.written.offset
        self._tail.forget(keep_from, written=written, cap_bytes=TAIL_CAP_BYTES)

    def _own_from(self, begin: Position) -> tuple[Sequence[OwnEntry], Offset]:
        """Own entries from `begin` on, and the offset that batches beside them may reach."""
        entries = self._log.raft_log.entries
        first = begin.own - self._log.raft_log.base.own
        last = first + MAX_SLICE_OWN
        limit = entries[last].offset if last < len(entries) else self._log.end.offset
        return entries[first:last], limit

    def _join(
        self, begin: Position, own: Sequence[OwnEntry], end: Offset, batches: list[Buffer]
    ) -> Slice:
        kept = [entry for entry in own if entry.offset <= end]
        size_bytes = sum(map(len, batches)) + sum(len(entry.body) for entry in kept)
        return Slice(kept, batches, Position(end, begin.own + len(kept)), size_bytes)
