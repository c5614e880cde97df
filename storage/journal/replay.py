"""Writing journal entries to the segments of partitions that are not open.

Replay finishes what a checkpoint would have done: it writes the batches at their byte positions,
flushes them and advances the durable mark. It reads nothing of the log, so it also works for a
damaged partition, and ordinary recovery follows it.

- **A mark voids all earlier entries of its partition.** Whoever writes a mark has either flushed
  those batches in their segment, or discards them on purpose, as a truncation does.
- A power cut can leave the stored mark older than an entry. Everything between the two is flushed
  and was never truncated, because lowering a mark flushes it.
- The mark also advances past damaged entries. They thus become damage in a segment, which is
  reported and repaired like any other.
- Entries that cannot be written are kept, and their partition does not open without them. The
  journal is then replaced with one that holds nothing else, which erases all other records.
"""

import contextlib
import itertools
import threading
from collections.abc import Iterable, Iterator

from ringlog.storage.errors import (
    AccessRefused,
    DamagedLog,
    DamagedState,
    DiskFull,
    FileMissing,
    ReadFailed,
    StorageError,
    WrongDirectory,
)
from ringlog.storage.fs.interface import Directory, File
from ringlog.storage.journal.file import remove_journal, replace_journal
from ringlog.storage.journal.format import JOURNAL_NAME, Entry
from ringlog.storage.journal.scan import FoundEntry, JournalScan, scan_journal
from ringlog.storage.journal.votes import restrict_all_votes
from ringlog.storage.segments.checksum import crc_of
from ringlog.storage.segments.failed_writes import check_readable, discard_failed_writes
from ringlog.storage.segments.segment import segment_base, segment_name
from ringlog.storage.state.durable_marks import DurableMarks, Mark, MarkKey
from ringlog.storage.state.partition_identity import (
    DELETED_SUFFIX,
    load_partition_identity,
    name_ending,
)
from ringlog.storage.state.start_state import load_start_state
from ringlog.storage.types import Offset, Position

_PARTITION_ERRORS = (
    AccessRefused,
    DamagedLog,
    DamagedState,
    DiskFull,
    FileMissing,
    ReadFailed,
    WrongDirectory,
)
"""Errors that keep one partition's entries in the journal, and do not stop the broker."""


def needed_entries(
    entries: Iterable[FoundEntry], marks: DurableMarks
) -> dict[MarkKey, list[FoundEntry]]:
    """Return the entries that no mark has voided, by partition."""
    by_partition: dict[tuple[bytes, int], list[FoundEntry]] = {}
    for found in entries:
        by_partition.setdefault((found.entry.topic_uuid, found.entry.partition), []).append(found)
    needed = {}
    for found_entries in by_partition.values():
        newest = found_entries[-1].entry
        key = newest.key
        # Without a mark, all that is known is that the newest entry's mark voided those before it.
        sequence = marks.sequence(key) or newest.mark_sequence
        if newest.mark_sequence >= sequence:
            needed[key] = [one for one in found_entries if one.entry.mark_sequence >= sequence]
    return needed


class JournalReplay:
    """The journal entries that no open log will write. Thread-safe.

    They come from the last run's journal, or from a log that was abandoned in this run.
    """

    def __init__(self, root: Directory, marks: DurableMarks, scan: JournalScan | None) -> None:
        self.root = root
        self.marks = marks
        self.found_journal = scan is not None
        entries = [] if scan is None else scan.entries
        self._entries = needed_entries(entries, marks)
        self._locks = {key: threading.RLock() for key in self._entries}
        marks.begin_sequences_after(max((one.entry.mark_sequence for one in entries), default=0))
        self.damaged_parts = sum(one.batches is None for one in entries)
        """The number of damaged headers, tables and entries in the last run's journal."""
        self.damaged_parts += 0 if scan is None else scan.recovered_tables + scan.damaged_headers
        self.copy_note = "" if scan is None else scan.copy_note
        self._replaced_for: set[MarkKey] = set()
        """The partitions that have entries in the file, if `clear_file` has replaced it."""

    @classmethod
    def load(cls, root: Directory, marks: DurableMarks) -> JournalReplay:
        """Read the last run's journal, if it left one.

        Raises:
            DamagedState: Any partition may have lost records, so none may be opened.
            WrongDirectory: The journal has a newer format.
            DiskFull, LogDirFailed: The journal has a gap, and a write or flush failed.
        """
        scan = scan_journal(root, marks)
        if scan is not None and scan.unknown_loss:
            raise DamagedState(
                f"{scan.unknown_loss}, so any partition may lack its newest acknowledged records",
                path=f"{root.path}/{JOURNAL_NAME}",
                hint="put the file back if it was left out of a copy; otherwise run ringlog log "
                "verify --repair --dry-run DATA_DIR",
            )
        if scan is not None and scan.ends_at_gap:
            restrict_all_votes(root)
            # After another crash, an entry that was left out could fit, and overwrite new records.
            replace_journal(root, marks, *frame_contents(scan.entries))
        return cls(root, marks, scan)

    def add(self, entry: Entry, batches: bytes) -> None:
        """Take over the journaled batches of a log that writes no more. Does not block."""
        key = entry.key
        assert key not in self._entries, "the log was opened without its journal entries"
        self._locks[key] = threading.RLock()
        self._entries[key] = [FoundEntry(entry, batches)]

    @contextlib.contextmanager
    def paused(self, key: MarkKey) -> Iterator[None]:
        """Keep other threads from replaying into a partition while its files are removed."""
        with self._locks.get(key) or contextlib.nullcontext():
            yield

    def apply(self, key: MarkKey) -> None:
        """Write a partition's entries to its segments. Call this before its log is opened.

        Raises:
            StorageError: The entries are kept. After LogDirFailed, the broker must stop.
        """
        lock = self._locks.get(key)
        if lock is None:
            return
        with lock:
            if self._locks.get(key) is not lock:
                return  # another thread has written them meanwhile
            if entries := needed_entries(self._entries[key], self.marks).get(key):
                _replay(self.root, self.marks, key, entries)
            del self._entries[key]
            del self._locks[key]

    def apply_together(self) -> None:
        """Write the entries of all partitions with one flush, and leave any failure to `apply`.

        The data directory must have been flushed, and no other thread may be using it yet.
        """
        written: dict[MarkKey, Mark] = {}
        for key, entries in self._entries.items():
            with contextlib.suppress(*_PARTITION_ERRORS):
                if (mark := self.marks.get(key)) is not None:
                    written[key] = _extend(self.root, self.marks, mark, entries, flush=False)
        if not written or not self.root.sync_all():
            return
        for key, mark in written.items():
            with contextlib.suppress(DiskFull):
                self.marks.put(key, mark, after_sequence=self._entries[key][-1].entry.mark_sequence)
                del self._entries[key]
                del self._locks[key]

    def apply_all(self) -> dict[str, StorageError]:
        """Write all entries, and return why some are kept, by partition. Raises LogDirFailed."""
        errors: dict[str, StorageError] = {}
        for key, entries in self._entries.copy().items():
            try:
                self.apply(key)
            except _PARTITION_ERRORS as error:
                errors[entries[0].entry.directory] = error
        return errors

    def clear_file(self) -> dict[str, StorageError]:
        """Like `apply_all`, and then remove the retired journal, or all but its kept entries.

        Raises:
            DiskFull, LogDirFailed: A write or flush failed.
        """
        errors = self.apply_all()
        if not errors:
            remove_journal(self.root, self.marks)
            self._replaced_for = set()
            return errors
        kept = self._entries.copy()
        is_full = any(isinstance(error, DiskFull) for error in errors.values())
        if kept.keys() != self._replaced_for and not is_full:
            found = [one for entries in kept.values() for one in entries]
            replace_journal(self.root, self.marks, *frame_contents(found))
            self._replaced_for = set(kept)
        return errors


def frame_contents(found: list[FoundEntry]) -> tuple[list[Entry], list[bytes]]:
    """Return the entries and batches for a new frame. Damaged batches stay damaged."""
    batches = [one.batches or bytes(one.entry.size_bytes) for one in found]
    return [one.entry for one in found], batches


def is_deleted(root: Directory, entry: Entry) -> bool:
    """Return True if a deletion has renamed the entry's partition, which may still have a mark."""
    ending = name_ending(entry.key, DELETED_SUFFIX)
    return not root.exists(entry.directory) and any(name.endswith(ending) for name in root.names())


def why_unplaced(root: Directory, mark: Mark, entries: list[FoundEntry]) -> StorageError | None:
    """Return why a partition's entries have no place to go, if so. Changes nothing."""
    try:
        _places(root, mark, entries)
    except _PARTITION_ERRORS as error:
        return error
    return None


def _places(
    root: Directory, mark: Mark, entries: list[FoundEntry]
) -> dict[Offset, list[FoundEntry]]:
    """Group a partition's entries by segment, without those that retention has deleted.

    Raises:
        DamagedLog: A segment is missing or incomplete. It may yet be put back.
        StorageError: The partition's directory or identity is missing or wrong.
    """
    last = entries[-1].entry
    directory = root.subdirectory(last.directory)
    identity = load_partition_identity(directory)
    if identity.mark_key != last.key:
        raise WrongDirectory(
            f"{directory.path} is not the partition for which the journal has records",
            hint="move the original directory back",
        )
    places = {}
    for base, in_segment in itertools.groupby(entries, lambda one: one.entry.segment_base):
        if directory.exists(segment_name(base)):
            with contextlib.closing(directory.open(segment_name(base))) as file:
                size_bytes = file.size_bytes()
            if size_bytes >= mark.bytes_in(base):
                places[base] = list(in_segment)
                continue
            fault = "the segment is too short"
        elif _is_below_start(directory, base, identity.checksum_seed):
            continue
        else:
            size_bytes = 0
            fault = "the segment is missing"
        raise DamagedLog(
            fault,
            path=f"{directory.path}/{segment_name(base)}",
            position=size_bytes,
            first_offset=base,
            end_offset=last.end_offset,
        )
    return places


def _is_below_start(directory: Directory, base: Offset, seed: int) -> bool:
    """Return True if `start-state`, which is flushed first, shows that a segment was deleted."""
    with contextlib.suppress(DamagedState):
        start = load_start_state(directory, seed=seed)
        return start is not None and base < start.base_offset
    return False


def give_up(root: Directory, marks: DurableMarks, entries: list[FoundEntry]) -> None:
    """Void a partition's entries, after writing those that have a file for a repair to salvage."""
    last = entries[-1].entry
    directory = root.subdirectory(last.directory)
    with contextlib.suppress(AccessRefused, DamagedState, FileMissing, ReadFailed, WrongDirectory):
        if load_partition_identity(directory).mark_key == last.key:
            with contextlib.closing(directory.open(segment_name(last.segment_base))) as file:
                _write(
                    file, [one for one in entries if one.entry.segment_base == last.segment_base]
                )
                file.sync()
    # With this mark, the partition cannot pass for whole if its files come back.
    marks.put(last.key, end_mark(last, None), after_sequence=last.mark_sequence)


def _replay(root: Directory, marks: DurableMarks, key: MarkKey, entries: list[FoundEntry]) -> None:
    last = entries[-1].entry
    if is_deleted(root, last):
        return
    mark = marks.get(key) if marks.sequence(key) else None
    if mark is None:
        _append_without_mark(root.subdirectory(last.directory), key, entries)
        return
    new_mark = _extend(root, marks, mark, entries, flush=True)
    marks.put(key, new_mark, after_sequence=last.mark_sequence)


def _extend(
    root: Directory, marks: DurableMarks, mark: Mark, entries: list[FoundEntry], *, flush: bool
) -> Mark:
    """Write a partition's entries, and return the mark that holds once they are flushed."""
    last = entries[-1].entry
    directory = root.subdirectory(last.directory)
    places = _places(root, mark, entries)
    end_bytes = last.position + last.size_bytes
    # The new mark's CRC continues the old one's, so that it still vouches for the older bytes.
    crc = mark.segment_crc if mark.segment_base == last.segment_base else None
    if last.segment_base not in places or any(one.batches is None for one in entries):
        crc = None
    for base, in_segment in places.items():
        with contextlib.closing(directory.open(segment_name(base))) as file:
            if file.size_bytes() > in_segment[0].entry.position:
                # An earlier write of these entries may have failed.
                if flush:
                    file.sync()
                newest = in_segment[-1].entry
                has_more = file.size_bytes() > newest.position + newest.size_bytes
                if has_more and not marks.follows_failed_flush:
                    check_readable(file, in_segment[0].entry.position)
                discard_failed_writes(file, in_segment[0].entry.position)
            _write(file, in_segment)
            if flush:
                file.sync()
            if crc is not None:
                crc = crc_of(file, end_bytes, crc, mark.position_bytes)
    return end_mark(last, crc)


def end_mark(entry: Entry, segment_crc: int | None) -> Mark:
    """Return the durable mark of a log that ends with this entry."""
    end = Position(entry.end_offset, entry.control_count)
    end_bytes = entry.position + entry.size_bytes
    return Mark(end, entry.segment_base, end_bytes, clean=False, segment_crc=segment_crc)


def _write(file: File, entries: list[FoundEntry]) -> None:
    """Write the intact entries of one segment."""
    runs: dict[int, list[bytes]] = {}
    begin = end = -1
    for found in entries:
        if found.batches is not None:
            begin = begin if found.entry.position == end else found.entry.position
            runs.setdefault(begin, []).append(found.batches)
            end = found.entry.position + found.entry.size_bytes
        elif found.entry.position == end:
            # A damaged range takes every second frame. A repair keeps a single batch between two
            # lost ones only if the next base offset confirms its own, so write that field.
            runs[begin].append(found.entry.first_offset.to_bytes(8))
    for begin, batches in runs.items():
        # Writing part of an unreadable page would stop the broker. This fails only the partition.
        file.pread(1, max(begin - 1, 0))
        file.pwrite([b"".join(batches)], begin)


def _append_without_mark(directory: Directory, key: MarkKey, entries: list[FoundEntry]) -> None:
    """Handle a partition that was deleted, or that has lost its mark and needs a repair.

    The entries may be void, so they only extend the log and never overwrite a batch.
    """
    with contextlib.suppress(FileMissing):
        if load_partition_identity(directory).mark_key != key:
            return
        name = segment_name(entries[-1].entry.segment_base)
        if any(other > name and segment_base(other) for other in directory.names()):
            return
        with contextlib.closing(directory.open(name)) as file:
            size_bytes = file.size_bytes()
            _write(file, [one for one in entries if one.entry.position >= size_bytes])
            file.sync()
