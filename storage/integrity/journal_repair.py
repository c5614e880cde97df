"""Offline verification and repair of the journal that a crash has left in a data directory.

A repair replays the journal as a broker would, and removes it. Damaged entries thereby become
damage in their partitions, which `offline_repair` handles next. A damaged journal is saved first.
"""

import contextlib
import itertools
from collections.abc import Iterable

from ringlog.storage.errors import DamagedState, FileMissing, ReadFailed
from ringlog.storage.fs.interface import Directory
from ringlog.storage.integrity.findings import COPY_INFIX, PartitionReport, Severity
from ringlog.storage.journal.file import remove_journal
from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.storage.journal.replay import JournalReplay, end_mark, needed_entries
from ringlog.storage.journal.scan import FoundEntry, JournalScan, read_journal
from ringlog.storage.records.batch import iter_batches
from ringlog.storage.segments.segment import write_whole
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.state.partition_identity import load_partition_identity
from ringlog.storage.state.raft_state import load_raft_state, save_raft_state, state_after_discard


def report_journal(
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
    if scan.recovered_tables:
        text = f"{scan.recovered_tables} frame headers are damaged, but have intact copies"
        root_report.add(Severity.HARMLESS, JOURNAL_NAME, text)
    needed = needed_entries(scan.entries, marks)
    for report in partitions:
        for found in needed.get(report.identity.mark_key, ()) if report.identity else ():
            _count(found, report)
    for found in _damaged(scan, marks):
        root_report.add(
            Severity.DAMAGE,
            JOURNAL_NAME,
            f"batches of {found.entry.directory} are damaged",
            position=found.journal_position,
            first_offset=found.entry.first_offset,
            end_offset=found.entry.end_offset,
        )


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


def plan_journal_repair(scan: JournalScan, marks: DurableMarks) -> list[str]:
    """Describe what `repair_journal` would do, one line for each action."""
    lines = [
        f"writes offsets {entries[0].entry.first_offset} to {entries[-1].entry.end_offset} "
        f"(exclusive) of {entries[0].entry.directory} to their segment; a repair that truncates "
        "that partition drops them too"
        for key, entries in needed_entries(scan.entries, marks).items()
        if marks.sequence(key)
    ]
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
        lines.append("bars all other replicas here from elections until they have caught up")
    return [*lines, "removes the journal"]


def repair_journal(
    root: Directory, marks: DurableMarks, scan: JournalScan, replicated: Iterable[str]
) -> list[str]:
    """Replay and remove the journal, and return lines about anything that was not in the plan.

    `replicated` names the partition directories that have replicas on other brokers. The repair
    can be interrupted and repeated.

    Raises:
        StorageError: Entries cannot be written until the operator has fixed something else.
    """
    lines = []
    is_damaged = bool(scan.unknown_loss or _damaged(scan, marks))
    if scan.unknown_loss:
        for name in replicated:
            _restrict_vote(root.subdirectory(name))
    errors = JournalReplay(root, marks, scan).apply_all()
    for name, error in errors.items():
        if root.exists(name) and not isinstance(error, ReadFailed):
            raise error
    if (is_damaged or errors) and root.exists(JOURNAL_NAME):
        names = (f"{JOURNAL_NAME}{COPY_INFIX}{number}" for number in itertools.count(1))
        copy_name = next(name for name in names if not root.exists(name))
        write_whole(root, copy_name, bytes(read_journal(root)), sync=True)
        root.sync()
        lines.append(f"keeps a copy of the journal in {copy_name}")
    for key, entries in needed_entries(scan.entries, marks).items():
        last = entries[-1].entry
        if last.directory in errors and marks.sequence(key):
            # With this mark, the partition cannot pass for whole if its files come back.
            marks.put(key, end_mark(last, None), after_sequence=last.mark_sequence)
            lines.append(
                f"LOSES the journal's records of {last.directory}: {errors[last.directory]}"
            )
    remove_journal(root, marks)
    return lines


def _restrict_vote(directory: Directory) -> None:
    """Keep a replica that may lack acknowledged records from electing a leader without them."""
    with contextlib.suppress(DamagedState, FileMissing):  # such a replica stays offline anyway
        seed = load_partition_identity(directory).checksum_seed
        state = load_raft_state(directory, seed=seed)
        save_raft_state(directory, state_after_discard(state), seed=seed)
