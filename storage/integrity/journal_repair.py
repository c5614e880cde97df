"""Offline verification and repair of the journal that a crash has left in a data directory.

A repair replays the journal as a broker would, and removes it. Damaged entries thereby become
damage in their partitions, which `offline_repair` handles next. A damaged journal is saved first.

The entries of a missing or incomplete segment are given up, as the segment itself is. A partition
without its directory or identity cannot be repaired, so its entries are dropped only on request.
"""

import itertools
from collections.abc import Iterable, Mapping

from ringlog.storage.errors import DamagedLog, DiskFull, ReadFailed, StorageError
from ringlog.storage.fs.interface import Directory
from ringlog.storage.integrity.findings import COPY_INFIX, PartitionReport, Severity
from ringlog.storage.journal.file import encode_journal, remove_journal
from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.journal.replay import (
    JournalReplay,
    frame_contents,
    give_up,
    is_deleted,
    needed_entries,
    why_unplaced,
)
from ringlog.storage.journal.scan import FoundEntry, JournalScan, read_journal
from ringlog.storage.journal.votes import restrict_vote
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.segments.segment import write_whole
from ringlog.storage.state.durable_marks import DurableMarks, MarkKey

_SEGMENT_ERRORS = (DamagedLog, ReadFailed)


def report_journal(
    root: Directory,
    scan: JournalScan,
    marks: DurableMarks,
    root_report: PartitionReport,
    partitions: Iterable[PartitionReport],
) -> None:
    """Add the journal's findings to the directory's report, and its batches to their partitions."""
    if scan.unknown_loss:
        text = f"{scan.unknown_loss}, so any partition may lack its newest acknowledged records"
        root_report.add(Severity.DAMAGE, JOURNAL_NAME, text)
    else:
        text = "is left from an unclean shutdown; the next start or a repair replays it"
        root_report.add(Severity.HARMLESS, JOURNAL_NAME, text)
    _report_copy(scan, root_report)
    if scan.damaged_headers == 1 and not scan.unknown_loss:
        root_report.add(Severity.HARMLESS, JOURNAL_NAME, "one of its two headers is damaged")
    if scan.recovered_tables:
        text = f"{scan.recovered_tables} frame headers are damaged, but have intact copies"
        root_report.add(Severity.HARMLESS, JOURNAL_NAME, text)
    needed = needed_entries(scan.entries, marks)
    for report in partitions:
        for found in needed.get(report.identity.mark_key, ()) if report.identity else ():
            _count(found, report)
    for entries, error in _outcomes(root, scan, marks):
        if error is not None:
            text = f"holds {_offsets(entries)}, which cannot be replayed: {error}"
            root_report.add(Severity.DAMAGE, JOURNAL_NAME, text)
    for found in _damaged(scan, marks):
        root_report.add(
            Severity.DAMAGE,
            JOURNAL_NAME,
            f"batches of {found.entry.directory} are damaged",
            position=found.journal_position,
            first_offset=found.entry.first_offset,
            end_offset=found.entry.end_offset,
        )


def _report_copy(scan: JournalScan, report: PartitionReport) -> None:
    if scan.copy_note:
        report.add(Severity.HARMLESS, JOURNAL_NAME, scan.copy_note)
    for name in scan.incomplete:
        text = f"was copied too long after {name}, which lacks records; copy the journal first"
        report.add(Severity.DAMAGE, JOURNAL_NAME, text)


def _count(found: FoundEntry, report: PartitionReport) -> None:
    """Count the batches that continue the partition's segments."""
    for _at, header in iter_batches(found.batches or b""):
        if header.base_offset == report.end.offset:
            report.end = report.end._replace(offset=header.next_offset)
            report.batch_count += 1
            report.record_count += header.record_count
            report.size_bytes += header.size_bytes


def _damaged(scan: JournalScan, marks: DurableMarks) -> list[FoundEntry]:
    needed = needed_entries(scan.entries, marks)
    kept = (entries for key, entries in needed.items() if marks.sequence(key))
    return [found for entries in kept for found in entries if found.batches is None]


def _outcomes(
    root: Directory, scan: JournalScan, marks: DurableMarks
) -> list[tuple[list[FoundEntry], StorageError | None]]:
    """Return each existing partition's entries, and what prevents their replay."""
    outcomes = []
    for key, entries in needed_entries(scan.entries, marks).items():
        mark = marks.get(key) if marks.sequence(key) else None
        if mark is not None and not is_deleted(root, entries[-1].entry):
            outcomes.append((entries, why_unplaced(root, mark, entries)))
    return outcomes


def _offsets(entries: list[FoundEntry]) -> str:
    first = entries[0].entry
    last = entries[-1].entry
    return f"offsets {first.first_offset} to {last.end_offset} (exclusive) of {last.directory}"


def plan_journal_repair(
    root: Directory, scan: JournalScan, marks: DurableMarks, *, drop: bool
) -> list[str]:
    """Describe what `repair_journal` would do, one line for each action."""
    lines = []
    last_line = "removes the journal"
    for entries, error in _outcomes(root, scan, marks):
        if error is None:
            lines.append(
                f"writes {_offsets(entries)} to their segment; a repair that truncates that "
                "partition drops them too"
            )
        elif drop or isinstance(error, _SEGMENT_ERRORS):
            lines.append(
                f"LOSES records within {_offsets(entries)}, unless the files are put back "
                f"first: {error}"
            )
        else:
            lines.append(
                f"keeps {_offsets(entries)} until the files are put back, or --drop-journaled "
                f"gives them up: {error}"
            )
            last_line = "removes all other records from the journal"
    lines += [
        f"LOSES offsets {found.entry.first_offset} to {found.entry.end_offset} (exclusive) of "
        f"{found.entry.directory}, unless its segment or another replica has them"
        for found in _damaged(scan, marks)
    ]
    if scan.unknown_loss:
        lines.append(
            "LOSES an unknown number of the newest records of partitions with one replica; new "
            "records may reuse their offsets"
        )
    if scan.ends_at_gap:
        lines.append("LOSES the records after the gap among its newest frames")
    if scan.unknown_loss or scan.ends_at_gap:
        lines.append("bars all other replicas here from elections until they have caught up")
    return [*lines, last_line]


def repair_journal(
    root: Directory,
    marks: DurableMarks,
    scan: JournalScan,
    replicated: Iterable[str],
    *,
    keys: Mapping[str, MarkKey] | None = None,
    drop: bool = False,
) -> list[str]:
    """Replay and clear the journal, and return lines about anything that was not in the plan.

    The repair can be interrupted and repeated.

    Args:
        root: The data directory.
        marks: Its durable marks.
        scan: The contents of its journal.
        replicated: The partition directories that have replicas on other brokers.
        keys: The registry's key for each directory, for those whose files are missing.
        drop: Whether to give up all entries that cannot be written.

    Raises:
        DiskFull, LogDirFailed: A write or flush failed.
    """
    lines = []
    is_incomplete = bool(scan.unknown_loss) or scan.ends_at_gap
    if (is_incomplete or _damaged(scan, marks)) and root.exists(JOURNAL_NAME):
        lines.append(f"keeps a copy of the journal in {_save(root, bytes(read_journal(root)))}")
    for name in replicated if is_incomplete else ():
        if not restrict_vote(root.subdirectory(name)) and keys and name in keys:
            # If its files come back, a log without a mark is fetched again before it may vote.
            marks.forget(keys[name])
    replay = JournalReplay(root, marks, scan)
    errors = replay.apply_all()
    for entries, _ in _outcomes(root, scan, marks):
        error = errors.get(entries[-1].entry.directory)
        if isinstance(error, DiskFull):
            raise error
        if error is not None and (drop or isinstance(error, _SEGMENT_ERRORS)):
            copy = _save(root, encode_journal(*frame_contents(entries), journal_id=1, number=2))
            give_up(root, marks, entries)
            lines.append(f"gives up {_offsets(entries)}, and keeps a copy in {copy}: {error}")
    if drop:
        remove_journal(root, marks)
    else:
        replay.clear_file()
    return lines


def _save(root: Directory, data: bytes) -> str:
    """Durably save a journal under a new name, and return that."""
    names = (f"{JOURNAL_NAME}{COPY_INFIX}{number}" for number in itertools.count(1))
    name = next(name for name in names if not root.exists(name))
    write_whole(root, name, data, sync=True)
    root.sync()
    return name
