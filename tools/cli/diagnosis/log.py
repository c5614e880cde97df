"""`ringlog log`: options and output of `dump` and `verify`.

The work is done in `segment_dump` and `log_check`.
"""

import os
import sys
from collections.abc import Iterable
from pathlib import Path

import click

from ringlog.storage.errors import CorruptBatch, StorageError
from ringlog.storage.fs.interface import Directory
from ringlog.storage.integrity.findings import Finding, PartitionReport, Severity
from ringlog.storage.integrity.offline_repair import refuse
from ringlog.storage.journal.format import JOURNAL_NAME
from ringlog.tools.cli.diagnosis import log_check, segment_dump
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import json_option
from ringlog.tools.cli.output import escape_text, print_json, progress, say


@click.group(name="log")
def command() -> None:
    """Inspect, verify and repair log files."""


@command.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option("--records", is_flag=True, help="Show records instead of batches.")
@json_option
def dump(path: Path, *, records: bool, as_json: bool) -> int:
    """Print the batches or records stored at PATH.

    PATH is a segment file, a partition directory or a data directory. Nothing is modified. If a
    broker is running, the last batch may be incomplete. --json prints one object per line.

    Records of aborted transactions are shown too. A producer's next marker gives the outcome.
    Batches that are still in the data directory's journal are shown with their segment.

    Example: ringlog log dump ringlog-data/orders-0 --records
    """
    files = segment_dump.segment_files(path)
    data_dir = files[0].absolute().parent.parent
    journaled, journal_damage = segment_dump.read_journaled(data_dir)
    damaged = bool(journal_damage)
    if journal_damage:
        say(f"ringlog log dump: the newest batches may be missing: {journal_damage}")
    for missing in segment_dump.missing_segments(path, data_dir, journaled):
        say(f"ringlog log dump: {missing} is missing, so its batches in the journal are not shown")
        damaged = True
    for file in files:
        surplus = segment_dump.trailing_bytes(file)
        if surplus:
            sys.stdout.flush()
            say(f"ringlog log dump: {file}: harmless: {surplus} extra bytes after the sealed end")
        try:
            entries = journaled.get((file.absolute().parent.name, file.name), [])
            batches = segment_dump.with_journaled(segment_dump.batches_of(file, surplus), entries)
            for line in _lines_of(file, batches, records=records, as_json=as_json):
                sys.stdout.write(f"{line}\n")
        except StorageError as error:
            sys.stdout.flush()
            place = f" at byte {error.position}" if isinstance(error, CorruptBatch) else ""
            say(f"ringlog log dump: {file}{place}: {error}")
            damaged = True
    return Exit.DAMAGED if damaged else Exit.DONE


def _lines_of(
    file: Path, batches: Iterable[segment_dump.Batch], *, records: bool, as_json: bool
) -> Iterable[str]:
    if not as_json:
        yield escape_text(str(file))
        if not records:
            yield segment_dump.BATCH_TITLE
    for batch in batches:
        if not records:
            row = (
                segment_dump.batch_json(file, batch) if as_json else segment_dump.batch_line(batch)
            )
            yield row
            continue
        for record in segment_dump.records_of_batch(batch):
            if as_json:
                yield segment_dump.record_json(file, record, batch.header)
            else:
                yield segment_dump.record_line(record, batch.header)


@command.command()
@click.argument("data_dir", type=click.Path(path_type=Path))
@click.option("--repair", is_flag=True, help="Remove the damaged batches.")
@click.option(
    "--truncate",
    is_flag=True,
    help="With --repair: drop everything after the first damage, instead of leaving a gap.",
)
@click.option(
    "--dry-run", is_flag=True, help="With --repair: show the plan without changing anything."
)
@click.option(
    "--replicated",
    is_flag=True,
    help="With --repair: include replicated partitions. Use only if no replica is intact.",
)
@click.option(
    "--drop-journaled",
    is_flag=True,
    help="With --repair: give up the journal's records of partitions that cannot be found.",
)
@json_option
def verify(
    data_dir: Path,
    *,
    repair: bool,
    truncate: bool,
    dry_run: bool,
    replicated: bool,
    drop_journaled: bool,
    as_json: bool,
) -> int:
    """Check every byte of a stopped broker's data directory.

    Data is read from the disk instead of the page cache where the kernel allows it.

    --repair removes the damaged batches of a partition with one replica, and saves a copy of their
    bytes. The other records keep their offsets, and consumers are told which ones were lost. For a
    replicated partition, the command prints what to do. If no replica is intact, truncate one with
    --replicated and then run `ringlog cluster recover`. See docs/reference/recovery.md.

    After a crash, --repair also replays the journal.

    Exits with code 6 if damage was found and not repaired.

    Example: ringlog log verify ringlog-data --repair --dry-run
    """
    if (dry_run or truncate or replicated) and not repair:
        raise click.UsageError("--dry-run, --truncate and --replicated require --repair")
    if drop_journaled and not repair:
        raise click.UsageError("--drop-journaled requires --repair")
    with log_check.locked_data_directory(data_dir) as root:
        root.drop_page_cache()
        plans: list[dict[str, object]] = []
        # This comes first, because a partition's repair writes a mark, which voids its entries.
        if repair and (
            lines := log_check.replay_journal(root, data_dir, dry_run=dry_run, drop=drop_journaled)
        ):
            path = f"{root.path}/{JOURNAL_NAME}"
            plans.append(_show_plan(path, [f"{path}:", *lines], done=not dry_run, quiet=as_json))
        if repair and not dry_run:
            log_check.finish_interrupted(root, data_dir)
        reports = _verify_all(root)
        if not as_json:
            _show(reports)
        if repair and not dry_run and any(report.is_damaged for report in reports):
            log_check.check_owner(data_dir)
        if repair:
            plans += _repair_all(
                root,
                reports,
                dry_run=dry_run,
                truncate=truncate,
                replicated=replicated,
                quiet=as_json,
            )
    damaged = any(report.is_damaged for report in reports)
    if as_json:
        rows = [_report_json(report) for report in reports]
        print_json({"damaged": damaged, "verdicts": rows, "repairs": plans})
    return Exit.DAMAGED if damaged else Exit.DONE


def _verify_all(root: Directory) -> list[PartitionReport]:
    """Return the report for the data directory itself, followed by one for each partition."""
    marks = log_check.open_marks(root)
    names, listed = log_check.partition_names(root), log_check.replicas_listed(root)
    root_report = log_check.verify_root(root)
    partitions = [
        log_check.check_partition(root, name, marks, listed.get(name, 1))
        for name in progress(names, "verifying")
    ]
    log_check.check_journal(root, root_report, partitions)
    return [root_report, *partitions]


def _repair_all(
    root: Directory,
    reports: list[PartitionReport],
    *,
    dry_run: bool,
    truncate: bool,
    replicated: bool,
    quiet: bool,
) -> list[dict[str, object]]:
    """Plan the repair of each damaged partition, and apply it unless this is a dry run.

    The reports of the repaired partitions and of the data directory are replaced in place.
    """
    plans: list[dict[str, object]] = []
    marks = log_check.open_marks(root)
    journaled = set() if dry_run else log_check.journaled_partitions(root)
    for place, report in enumerate(reports[1:], start=1):
        name = Path(report.path).name
        if not report.is_damaged:
            continue
        plan = log_check.plan_of(root, report, marks, replicated=replicated, truncate=truncate)
        if plan is None:
            continue
        if report.identity is not None and report.identity.mark_key in journaled:
            plan = refuse(report, "its records in the journal must be replayed or given up first")
        done = not dry_run and not plan.refusal
        if done:
            reports[place] = log_check.repair(root, name, plan)
        lines = plan.lines() + ([] if done else log_check.drop_oldest_advice(report, plan))
        plans.append(_show_plan(plan.path, lines, done=done, quiet=quiet))
    if not dry_run:
        reports[0] = log_check.verify_root(root)
        log_check.check_journal(root, reports[0], [])
    return plans


def _show_plan(path: str, lines: list[str], *, done: bool, quiet: bool) -> dict[str, object]:
    if not quiet:
        click.echo(f"{'repaired' if done else 'not repaired'}:")
        for line in lines:
            click.echo(f"  {escape_text(line)}")
    return {"path": path, "done": done, "plan": lines}


def _show(reports: list[PartitionReport]) -> None:
    for report in reports:
        for finding in report.findings:
            click.echo(escape_text(f"{finding.severity.value}: {_place_of(report, finding)}"))
    for report in reports:
        if report.replicas > 1 and (step := log_check.next_step(report)):
            click.echo(escape_text(f"{report.path} has replicas on other brokers: {step}"))
    partitions = reports[1:]
    damaged = sum(report.is_damaged for report in reports)
    click.echo(
        f"{len(partitions)} partitions, "
        f"{sum(report.batch_count for report in partitions)} batches, "
        f"{sum(report.record_count for report in partitions)} records, "
        f"{sum(report.size_bytes for report in partitions)} bytes read: "
        + (f"damage in {damaged}" if damaged else "no damage")
    )


def _place_of(report: PartitionReport, finding: Finding) -> str:
    # Normalize `..`: a partition's durable mark is stored in the parent directory.
    path = os.path.normpath(f"{report.path}/{finding.path}")
    return f"{path}{_finding_text(finding)}"


def _finding_text(finding: Finding) -> str:
    costs = finding.end_offset > finding.first_offset
    place = f" at byte {finding.position}" if costs or finding.position else ""
    text = f"{place}: {finding.text}"
    if costs:
        offsets = f"offsets {finding.first_offset} to {finding.end_offset} (exclusive)"
        if finding.severity is Severity.DAMAGE:
            text += f"; records are lost within {offsets}"
        else:
            text += f"; {offsets} were never acknowledged"
    return text


def _report_json(report: PartitionReport) -> dict[str, object]:
    return {
        "path": report.path,
        "damaged": report.is_damaged,
        "log_start": report.log_start,
        "end_offset": report.end.offset,
        "batches": report.batch_count,
        "records": report.record_count,
        "size_bytes": report.size_bytes,
        "findings": [
            {
                "severity": finding.severity.value,
                "file": finding.path,
                "position": finding.position,
                "text": finding.text,
                "first_offset": finding.first_offset,
                "end_offset": finding.end_offset,
            }
            for finding in report.findings
        ],
    }
