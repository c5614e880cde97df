"""Raft's view of a partition log: positions, terms, and slices of entries for followers.

All operations work in memory and never block. The driver writes changes to disk later, and reads
any batches that are no longer cached. Every batch that is not yet written is in the entry cache.

See docs/internals/storage.md, "Log positions".
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

import msgspec

from ringlog.replication.entries import decode_log_start
from ringlog.replication.entry_cache import CacheBudget, EntryCache
from ringlog.storage.log.partition_log import PartitionLog
from ringlog.storage.log.segment_times import SegmentAge
from ringlog.storage.records.batch import BatchHeader
from ringlog.storage.state.compaction_state import CompactionState
from ringlog.storage.state.raft_log import ControlEntry, EntryKind
from ringlog.storage.state.start_state import StartState
from ringlog.storage.types import LOG_BEGIN, Buffer, LeaderEpoch, Offset, Position

MAX_SLICE_CONTROL_ENTRIES: Final = 1_000
CACHE_CAP_BYTES: Final = 4 << 20
"""Size limit of one log's entry cache. Older batches are read from the log's files."""


class Slice(msgspec.Struct, frozen=True):
    """A contiguous run of whole entries, in log order, to be sent in one append."""

    own: Sequence[ControlEntry]
    batches: list[Buffer]
    end: Position
    size_bytes: int


class RaftView:
    """A partition log and its entry cache, as used by the Raft roles.

    Attributes:
        wall_ms: Wall-clock time of the current event, used to roll segments by age.
    """

    __slots__ = ("_cache", "_log", "wall_ms")

    def __init__(self, log: PartitionLog, budget: CacheBudget) -> None:
        self._log = log
        self._cache = EntryCache(budget)
        self.wall_ms = 0

    # -- positions and terms

    @property
    def end(self) -> Position:
        """The log end position (exclusive)."""
        return self._log.end

    @property
    def base(self) -> Position:
        """The position of the first retained entry."""
        return self._log.base

    @property
    def log_start(self) -> Offset:
        """The first readable offset. The deletion of all earlier records is committed."""
        return self._log.log_start

    @property
    def is_blank(self) -> bool:
        """Whether this replica has no log yet and needs a reset from the leader."""
        return self._log.is_blank

    @property
    def start_state(self) -> StartState | None:
        """The snapshot to send in a reset, or None while a disk job is updating it."""
        return self._log.start_state

    @property
    def last_term(self) -> LeaderEpoch:
        """The term of the last entry."""
        return self._log.raft_log.last_term

    @property
    def compaction(self) -> CompactionState:
        """The log's compaction progress."""
        return self._log.compaction

    def control_entries(self) -> Sequence[ControlEntry]:
        """Return the retained control entries."""
        return self._log.raft_log.entries

    def log_start_moved_at(self) -> Position:
        """Return the end position of the control entry that set the current log start offset.

        A reset can deliver the offset before its entry. In that case, return a position beyond the
        log end.
        """
        log_start = self._log.log_start
        if log_start == LOG_BEGIN.offset:
            return LOG_BEGIN
        for entry in self.control_entries():
            if entry.kind is EntryKind.LOG_START and decode_log_start(entry.body) == log_start:
                return Position(entry.offset, entry.n + 1)
        return Position(self.end.offset, self.end.own + 1)

    def matches(self, position: Position, term: LeaderEpoch) -> bool:
        """Return True if the log contains `position` and the entry ending there has `term`."""
        raft_log = self._log.raft_log
        return raft_log.contains(position, self._log.end) and raft_log.term_before(position) == term

    def term_before(self, position: Position) -> LeaderEpoch:
        """Return the term of the entry that ends at `position`, which must be in the log."""
        return self._log.raft_log.term_before(position)

    def term_of_entry(self, begin: Position) -> LeaderEpoch:
        """Return the term of the entry that starts at `begin`, which must be in the log."""
        raft_log = self._log.raft_log
        number = begin.own - raft_log.base.own
        entries = raft_log.entries
        if number < len(entries) and entries[number].offset == begin.offset:
            return entries[number].term
        return raft_log.term_before(begin)

    def batches_end(self, begin: Position) -> Offset:
        """Return the offset of the first control entry from `begin` on, or else of the log end."""
        raft_log = self._log.raft_log
        number, entries = begin.own - raft_log.base.own, raft_log.entries
        return entries[number].offset if number < len(entries) else self._log.end.offset

    def conflict_begin(self, position: Position) -> Position:
        """Return the position from which the leader should retry after a mismatch at `position`.

        This is the log end if `position` is beyond it. Otherwise it is the start of the conflicting
        term, or the base if that term starts before the base.
        """
        log, raft_log = self._log, self._log.raft_log
        if position > log.end:
            return log.end
        if position < log.base:
            return log.base
        own = min(position.own, raft_log.highest_at(position.offset).own)
        return raft_log.term_begin(Position(position.offset, max(own, raft_log.base.own)))

    def boundary_at_or_below(self, position: Position, term: LeaderEpoch) -> Position | None:
        """Return the highest entry boundary up to `position` that is known without a disk read.

        This is `position` itself if the entry ending there has `term`. Otherwise it is the start of
        the nearest control entry, or the base. Return None if `position` is below the base.
        """
        if position < self._log.base:
            return None
        if self.matches(position, term):
            return position
        entries = self._log.raft_log.entries
        count = bisect_right(entries, position, key=_begin_of)
        return _begin_of(entries[count - 1]) if count else self._log.base

    # -- changes

    def cap_log_start(self) -> None:
        """Lower the log start offset to the log end if it is beyond it."""
        self._log.cap_log_start()

    def set_compaction(self, state: CompactionState) -> None:
        """Replace the compaction state. It is stored before any entry that is appended later."""
        self._log.set_compaction(state)

    def append_control(self, kind: EntryKind, term: LeaderEpoch, body: bytes) -> Position:
        """Append a control entry and return its end position."""
        return self._log.append_own(kind, term, body)

    def append_batch(
        self, batch: Buffer, header: BatchHeader, term: LeaderEpoch, age: SegmentAge | None = None
    ) -> None:
        """Append a validated batch that was received from the leader. Without `age` it is new."""
        log = self._log
        if age is None:
            offset = log.append(batch, header, leader_epoch=term, now_ms=self.wall_ms)
        else:
            offset = log.append_copy(batch, header, age, leader_epoch=term, now_ms=self.wall_ms)
        self.cache_batch(batch, offset)

    def cache_batch(self, batch: Buffer, begin: Offset) -> None:
        """Cache the batch that was just appended to the log at offset `begin`."""
        self._cache.add(begin, self._log.end.offset, batch)

    def truncate(self, position: Position) -> None:
        """Truncate the log and the cache to `position`."""
        self._log.truncate(position)
        self._cache.truncate(position.offset)

    def reset(self, start: StartState) -> None:
        """Drop all entries and restart the log at the base given in `start`."""
        self._log.reset(start, now_ms=self.wall_ms)
        self._cache.truncate(LOG_BEGIN.offset)

    # -- entries for followers

    def slice(self, begin: Position, max_bytes: int) -> Slice | None:
        """Return the entries from the boundary `begin`, or None if they must be read from disk."""
        own, limit = self._control_entries_from(begin)
        found = self._cache.batches(begin.offset, limit, max_bytes)
        if found is None:
            if begin.offset < self._log.end.offset:
                return None
            found = begin.offset, []
        return self._join(begin, own, *found)

    def slice_read(self, begin: Position, data: bytes, next_offset: Offset) -> Slice:
        """Build a slice from batches read from disk, which span `begin` to `next_offset`."""
        own, _limit = self._control_entries_from(begin)
        return self._join(begin, own, next_offset, [data] if data else [])

    def age_of(self, begin: Position, piece: Slice) -> SegmentAge | None:
        """Return the times of the segment with the slice's last batch, if it has any batch."""
        return self._log.age_of(begin.offset, piece.end.offset) if piece.batches else None

    def read_limit(self, begin: Position) -> Offset:
        """Return the offset (exclusive) up to which batches may be read for `slice_read`."""
        return self._control_entries_from(begin)[1]

    def trim_cache(self, keep_from: Offset) -> None:
        """Evict cached batches below `keep_from`, which no up-to-date follower needs."""
        written = self._log.written.offset
        self._cache.trim(keep_from, written=written, cap_bytes=CACHE_CAP_BYTES)

    def _control_entries_from(self, begin: Position) -> tuple[Sequence[ControlEntry], Offset]:
        """Return one slice's control entries from `begin`, and the offset limit for its batches."""
        entries = self._log.raft_log.entries
        first = begin.own - self._log.raft_log.base.own
        last = first + MAX_SLICE_CONTROL_ENTRIES
        limit = entries[last].offset if last < len(entries) else self._log.end.offset
        return entries[first:last], limit

    def _join(
        self, begin: Position, own: Sequence[ControlEntry], end: Offset, batches: list[Buffer]
    ) -> Slice:
        if not own:
            return Slice(own, batches, Position(end, begin.own), sum(map(len, batches)))
        kept = [entry for entry in own if entry.offset <= end]
        size_bytes = sum(map(len, batches)) + sum(len(entry.body) for entry in kept)
        return Slice(kept, batches, Position(end, begin.own + len(kept)), size_bytes)


def _begin_of(entry: ControlEntry) -> Position:
    return Position(entry.offset, entry.n)
