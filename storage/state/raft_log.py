"""Raft control entries: their format in the `raft-log` file, and their in-memory index.

Control entries take no offsets. Entry number n is the count of earlier control entries, and is the
`own` field of a `Position`. See "Log positions" in docs/internals/storage.md. The file is a
sequence of big-endian records (sizes in bytes)::

    size 4 | crc 4 | format 1 | kind 1 | n 8 | offset 8 | term 8 | body

`size` counts the bytes after `crc` and is at least 26. `crc` is a CRC-32C of `size` and those
bytes, seeded with the partition seed so that another partition's file is rejected.

- Entry numbers are consecutive, starting at `base.own`.
- Offsets and terms never decrease, and are never below those of the base.
- `base.own` counts the entries below `base.offset`. Entries at that offset are retained.
- A scan always returns a prefix of the entries that were written.

See sections 5.3 and 5.4.1 of the Raft paper, and KIP-101 for the leader epoch history.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec
from crc32c import crc32c

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.types import Buffer, LeaderEpoch, Offset, Position

RAFT_LOG_NAME = "raft-log"
ENTRY_FORMAT = 1

_HEAD = struct.Struct(">II")
_SIZE = struct.Struct(">I")
_FIELDS = struct.Struct(">BBqqq")


class EntryKind(IntEnum):
    """The type of a control entry."""

    TERM_OPENING = 1
    CONFIGURATION = 2
    LOG_START = 3


_KINDS = frozenset(EntryKind)


class ControlEntry(msgspec.Struct, frozen=True, gc=False):
    """A Raft control entry, which spans the positions (offset, n) to (offset, n + 1)."""

    n: int
    """Number of earlier control entries since the partition was created."""
    offset: Offset
    """The log end offset when the entry was appended. It precedes the batch at this offset."""
    term: LeaderEpoch
    """Term of the leader that appended the entry."""
    kind: EntryKind
    body: bytes
    """The payload, which the `replication` package defines."""


def encode_entry(entry: ControlEntry, *, seed: int = 0) -> bytes:
    """Encode `entry` as a `raft-log` record, using the partition seed `seed`."""
    fields = _FIELDS.pack(ENTRY_FORMAT, entry.kind, entry.n, entry.offset, entry.term)
    size = _SIZE.pack(len(fields) + len(entry.body))
    crc = crc32c(entry.body, crc32c(fields, crc32c(size, seed)))
    return b"".join((size, _SIZE.pack(crc), fields, entry.body))


def encode_entries(entries: Iterable[ControlEntry], *, seed: int) -> bytes:
    """Return the contents of a `raft-log` file with these entries."""
    return b"".join([encode_entry(entry, seed=seed) for entry in entries])


def _encoded_size(entry: ControlEntry) -> int:
    return _HEAD.size + _FIELDS.size + len(entry.body)


def scan_entries(data: Buffer, *, seed: int = 0) -> tuple[list[ControlEntry], int]:
    """Decode entries up to the first corrupt or out-of-order record.

    Args:
        data: The contents of `raft-log`.
        seed: The partition seed.

    Returns:
        The valid entries and their total size in bytes.

    Raises:
        WrongDirectory: A valid record has a newer format. Treating it as a torn write would lose an
            entry written by a newer version.
    """
    view = memoryview(data)
    entries: list[ControlEntry] = []
    position = 0
    while True:
        record = _record_at(view, position, seed)
        if record is None:
            break
        entry = _decode_fields(record)
        if entries and not _follows(entry, entries[-1]):
            break
        entries.append(entry)
        position += _HEAD.size + len(record)
    return entries, position


def salvage_entries(data: Buffer, *, seed: int) -> Iterator[ControlEntry]:
    """Yield every entry that passes its CRC, also after corrupt ones. Raises as `scan_entries`."""
    view, position = memoryview(data), 0
    while position < len(view):
        record = _record_at(view, position, seed)
        if record is not None:
            yield _decode_fields(record)
        position += 1 if record is None else _HEAD.size + len(record)


def _record_at(view: memoryview, position: int, seed: int) -> memoryview | None:
    """Return the bytes after the CRC of the record at `position`, or None if it is corrupt."""
    if len(view) - position < _HEAD.size + _FIELDS.size:
        return None
    size, crc = _HEAD.unpack_from(view, position)
    begin = position + _HEAD.size
    if size < _FIELDS.size or size > len(view) - begin:
        return None
    record = view[begin : begin + size]
    # The CRC covers the size, so a corrupt size cannot pass as a shorter body.
    if crc32c(record, crc32c(view[position : position + _SIZE.size], seed)) != crc:
        return None
    return record


def _decode_fields(record: memoryview) -> ControlEntry:
    entry_format, kind, n, offset, term = _FIELDS.unpack_from(record)
    if entry_format != ENTRY_FORMAT or kind not in _KINDS:
        raise WrongDirectory(
            f"{RAFT_LOG_NAME} contains an entry of format {entry_format} and kind "
            f"{kind}; this version supports format {ENTRY_FORMAT} and kinds 1 to "
            f"{max(EntryKind)}",
            hint="use the ringlog version that wrote this data directory, or a newer one",
        )
    body = bytes(record[_FIELDS.size :])
    return ControlEntry(n, Offset(offset), LeaderEpoch(term), EntryKind(kind), body)


def _follows(entry: ControlEntry, previous: ControlEntry) -> bool:
    return (
        entry.n == previous.n + 1
        and entry.offset >= previous.offset
        and entry.term >= previous.term
    )


class _Columns(NamedTuple):
    """The entries' offsets and terms as sorted lists, for binary search.

    Removing entries replaces the whole tuple, so that readers on other threads see a consistent
    state. Appending adds the term before the offset, since those readers search only the offsets.
    """

    base_term: LeaderEpoch
    offsets: list[Offset]
    terms: list[LeaderEpoch]


class RaftLog:
    """The retained control entries in memory, which determine the term of every position.

    Only the thread that owns the `PartitionLog` may call its methods, except for `epoch_at`.

    Attributes:
        base: The position at which the retained log begins.
        size_bytes: The size of the entries in `raft-log`.
    """

    __slots__ = ("_columns", "_entries", "base", "size_bytes")

    def __init__(
        self, base: Position, term_before: LeaderEpoch, entries: Iterable[ControlEntry] = ()
    ) -> None:
        self.base = base
        self.size_bytes = 0
        self._entries: list[ControlEntry] = []
        self._columns = _Columns(term_before, [], [])
        for entry in entries:
            self.append(entry)

    @classmethod
    def from_scan(
        cls, base: Position, term_before: LeaderEpoch, scanned: Iterable[ControlEntry]
    ) -> RaftLog:
        """Build a log from the result of `scan_entries`, keeping the entries from `base` on.

        Entries below the base are leftovers of an interrupted log start move. If the others do not
        continue from `base`, none are kept. The caller detects real losses by comparing with the
        durable mark.
        """
        log = cls(base, term_before)
        for entry in scanned:
            if entry.offset < base.offset:
                continue
            if entry.n != log.control_count or entry.term < log.last_term:
                break
            log.append(entry)
        return log

    def frozen_entries(self) -> Callable[[], list[ControlEntry]]:
        """Return a function that gives any thread the present entries.

        Nothing is copied now. A list of entries only grows, because a removal replaces it.
        """
        entries = self._entries
        count = len(entries)
        return lambda: entries[:count]

    def frozen_epoch_at(self) -> Callable[[Offset], LeaderEpoch]:
        """Return an `epoch_at` that ignores all later changes, as `frozen_entries` does."""
        base_term, offsets, terms = self._columns
        end = len(offsets)

        def epoch_at(offset: Offset) -> LeaderEpoch:
            count = bisect_right(offsets, offset, hi=end)
            return terms[count - 1] if count else base_term

        return epoch_at

    @property
    def entries(self) -> Sequence[ControlEntry]:
        """The retained entries, in order."""
        return self._entries

    @property
    def control_count(self) -> int:
        """The number that the next control entry will have."""
        return self.base.own + len(self._entries)

    @property
    def last_term(self) -> LeaderEpoch:
        """The term of the last control entry, or the term at the base if there is none."""
        base_term, _offsets, terms = self._columns
        return terms[-1] if terms else base_term

    def append(self, entry: ControlEntry) -> None:
        """Append `entry`, which must follow the last entry in number, offset and term."""
        assert entry.n == self.control_count, (
            f"entry {entry.n} is out of order, expected {self.control_count}"
        )
        _base_term, offsets, terms = self._columns
        last_offset = offsets[-1] if offsets else self.base.offset
        assert entry.offset >= last_offset, (
            f"offset {entry.offset} is out of order after {last_offset}"
        )
        assert entry.term >= self.last_term, (
            f"term {entry.term} is out of order after {self.last_term}"
        )
        self._entries.append(entry)
        self.size_bytes += _encoded_size(entry)
        terms.append(entry.term)
        offsets.append(entry.offset)

    def truncate(self, own: int) -> None:
        """Remove the control entries numbered `own` or higher."""
        assert own >= self.base.own, f"truncation to {own} is below base {self.base.own}"
        keep = own - self.base.own
        base_term, offsets, terms = self._columns
        self.size_bytes -= sum(map(_encoded_size, self._entries[keep:]))
        self._entries = self._entries[:keep]
        self._columns = _Columns(base_term, offsets[:keep], terms[:keep])

    def trim(self, base: Position) -> None:
        """Remove the entries before `base`, which must equal `lowest_at(base.offset)`."""
        assert base == self.lowest_at(base.offset), (
            f"{base} is not the lowest position at its offset"
        )
        drop = base.own - self.base.own
        base_term, offsets, terms = self._columns
        if drop:
            base_term = terms[drop - 1]
        self.size_bytes -= sum(map(_encoded_size, self._entries[:drop]))
        self._entries = self._entries[drop:]
        self._columns = _Columns(base_term, offsets[drop:], terms[drop:])
        self.base = base

    def lowest_at(self, offset: Offset) -> Position:
        """Return the position at `offset` that precedes all control entries at that offset."""
        assert offset >= self.base.offset, f"offset {offset} below base {self.base.offset}"
        return Position(offset, self.base.own + bisect_left(self._columns.offsets, offset))

    def highest_at(self, offset: Offset) -> Position:
        """Return the position at `offset` that follows all control entries at that offset."""
        assert offset >= self.base.offset, f"offset {offset} below base {self.base.offset}"
        return Position(offset, self.base.own + bisect_right(self._columns.offsets, offset))

    def epoch_at(self, offset: Offset) -> LeaderEpoch:
        """Return the leader epoch of the batch that starts at `offset`. Thread-safe.

        If the log is trimmed or truncated concurrently, the result may be wrong but no error is
        raised. Readers detect stale reads separately.
        """
        base_term, offsets, terms = self._columns
        count = bisect_right(offsets, offset)
        return terms[count - 1] if count else base_term

    def end_of_epoch(self, epoch: LeaderEpoch) -> Offset | None:
        """Return the offset at which the first epoch after `epoch` starts, or None if none does."""
        base_term, offsets, terms = self._columns
        if base_term > epoch:
            return self.base.offset
        place = bisect_right(terms, epoch)
        return offsets[place] if place < len(offsets) else None

    def epoch_starts(self) -> list[tuple[LeaderEpoch, Offset]]:
        """Return (epoch, start offset) for the last epoch and each earlier one that has batches."""
        last, offsets, terms = self._columns
        epochs = {self.base.offset: last}
        while (place := bisect_right(terms, last)) < len(terms):
            last = terms[place]
            epochs[offsets[place]] = last
        return [(epoch, offset) for offset, epoch in epochs.items()]

    def term_before(self, position: Position) -> LeaderEpoch:
        """Return the term of the entry that ends at `position`, which must be in this log."""
        base_term, _offsets, terms = self._columns
        count = position.own - self.base.own
        assert 0 <= count <= len(terms), f"{position} is outside the retained control entries"
        return terms[count - 1] if count else base_term

    def term_begin(self, position: Position) -> Position:
        """Return the start position of the term of the entry that ends at `position`.

        This is the start of its term-start entry, or the base if that entry is no longer retained.
        """
        base_term, _offsets, terms = self._columns
        count = position.own - self.base.own
        assert 0 <= count <= len(terms), f"{position} is outside the retained control entries"
        if not count or terms[count - 1] == base_term:
            return self.base
        opening = self._entries[bisect_left(terms, terms[count - 1])]
        return Position(opening.offset, opening.n)

    def contains(self, position: Position, log_end: Position) -> bool:
        """Return True if `position` is a valid position in this log, which ends at `log_end`.

        If another log has the same term at this position, the offset is a batch boundary in both
        logs.
        """
        # The control entry count must be within the retained range.
        if not self.base.own <= position.own <= self.control_count:
            return False
        if not self.base <= position <= log_end:
            return False
        # The control entry before the position must not have a higher offset,
        offsets = self._columns.offsets
        count = position.own - self.base.own
        if count and offsets[count - 1] > position.offset:
            return False
        # and the control entry after it must not have a lower offset.
        return count == len(offsets) or offsets[count] >= position.offset

    def last_of(self, kind: EntryKind, *, before_own: int | None = None) -> ControlEntry | None:
        """Return the last retained entry of `kind`, optionally only among n < `before_own`."""
        end = len(self._entries) if before_own is None else before_own - self.base.own
        for entry in reversed(self._entries[: max(end, 0)]):
            if entry.kind is kind:
                return entry
        return None

    def encode(self, *, seed: int = 0) -> bytes:
        """Return the contents of a `raft-log` file with the retained entries."""
        return encode_entries(self._entries, seed=seed)
