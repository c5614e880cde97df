"""`ringlog restore`: bring back a cluster's contents, or some topics, from its backup."""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import click

from ringlog.archive.formats import SKIP_HINT, time_of
from ringlog.archive.restore import Choice, Restore
from ringlog.archive.selection import Selection, find_archive
from ringlog.archive.target import Target
from ringlog.client.errors import RinglogError
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import RESTORE_REPORT_MS, BackupRequest
from ringlog.client.protocol.offset_gaps import MAX_TOTAL_GAP
from ringlog.client.runtime.config import ClientConfig
from ringlog.tools.cli.copies.backup import Store, checkpoint_options, progress_of
from ringlog.tools.cli.copies.backup_requests import client_config
from ringlog.tools.cli.copies.new_readers import check_readers
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import Brokers, context_option, json_option, parse_settings
from ringlog.tools.cli.output import counted, print_json, print_table, say, say_paragraph


@click.command(name="restore")
@click.option(
    "--from", "url", cls=Store, required=True, metavar="URL", help="The brokers' `object_store`."
)
@click.option(
    "--target",
    cls=Brokers,
    required=True,
    metavar="HOST:PORT[,...]",
    help="The brokers to restore onto.",
)
@click.option(
    "--credentials", metavar="FILE", help="Key file for the target. Default: $RINGLOG_CREDENTIALS."
)
@context_option
@checkpoint_options
@click.option(
    "--suffix",
    default="",
    metavar="TEXT",
    help="Add this to each topic's name, and restore only records and settings.",
)
@click.option(
    "--config",
    multiple=True,
    metavar="NAME=VALUE",
    help="Replace a setting of each restored topic. May be repeated.",
)
@click.option(
    "--without-schemas",
    is_flag=True,
    help="Do not bring the schema registry's topic along, or compare it with the target's.",
)
@click.option(
    "--skip-damaged",
    is_flag=True,
    help="Go on past missing or corrupt objects: restore every intact record, and list the rest.",
)
@click.option(
    "--offset-gap",
    type=click.IntRange(0, MAX_TOTAL_GAP),
    metavar="COUNT",
    help="Leave this many offsets unused at the end of each partition, so that offsets which "
    "applications have stored do not point at new records. Default: more than a partition can "
    "have received since the checkpoint, or 0 with --suffix.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Restore even if that opens records: onto a target without keys, or to a user who could "
    "not read them.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Print and check the plan, look for missing objects, and change nothing.",
)
@json_option
def command(  # noqa: PLR0913  one for each option
    *,
    url: str,
    target: str,
    credentials: str | None,
    topics: str | None,
    at: int | None,
    cluster: str | None,
    suffix: str,
    config: tuple[str, ...],
    without_schemas: bool,
    skip_damaged: bool,
    offset_gap: int | None,
    insecure: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Restore topics with their offsets, settings, groups and dead letters from a backup.

    Without --topics, users and ACLs are restored too, unless they were removed later. The target
    may have any number of brokers. A topic that holds other records is never changed. After an
    interruption, run the same command again. Tiered topics are copied last, and the others open
    without waiting for them. Groups wait for each topic until their progress is back.

    Exit codes: 0 everything is back; 1 a part is missing or out of date; 3 refused; 6 an object is
    missing or corrupt.

    Example: ringlog restore --from s3://backups/ringlog --target broker1:5555 --topics orders
    """
    choice = Choice(
        suffix,
        parse_settings(config),
        with_schemas=not without_schemas,
        skips_damage=skip_damaged,
        offset_gap=offset_gap,
    )
    warnings: list[str] = []

    def warn(text: str) -> None:
        if text not in warnings:
            warnings.append(text)
            say(f"warning: {text}")

    connection = client_config(target, "--target", credentials)
    with Target(connection) as written:
        archive = find_archive(url, cluster, topics, target=written)
        selection = Selection(archive, at, topics, warn)
        restore = Restore(selection, written, choice, warn)
        _print_plan(selection, restore, as_json=as_json)
        restore.check()
        if not insecure:
            check_readers(selection, restore, written)
        _run(restore, connection, dry_run=dry_run)
    if as_json:
        print_json({**_summary(selection, restore), "warnings": warnings, "dry_run": dry_run})
    else:
        say(_last_line(restore, dry_run=dry_run))
    return Exit.DAMAGED if restore.is_damaged else Exit.FAILED if restore.problems else Exit.DONE


def _run(restore: Restore, connection: ClientConfig, *, dry_run: bool) -> None:
    known = len(restore.problems)
    if dry_run:
        restore.find_absent_packs()
    else:
        with _reporting(connection), progress_of("restoring") as on_progress:
            restore.run(on_progress, say)
    for text in restore.problems[known:]:
        say(f"problem: {text}")


@contextmanager
def _reporting(connection: ClientConfig) -> Iterator[None]:
    """Keep telling the controller that a restore runs. A failed report only affects the status."""
    has_ended = threading.Event()

    def report() -> None:
        with suppress(RinglogError):
            client.call(
                AT_CONTROLLER, BackupRequest(is_restoring=True), timeout_ms=RESTORE_REPORT_MS
            )

    def keep_reporting() -> None:
        while not has_ended.wait(RESTORE_REPORT_MS / 1000):
            report()

    with closing(Client(connection)) as client:
        report()
        thread = threading.Thread(target=keep_reporting, name="ringlog-restore", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()


def _last_line(restore: Restore, *, dry_run: bool) -> str:
    if dry_run:
        return "dry run: nothing was changed" + (f"; {SKIP_HINT}" if restore.is_damaged else "")
    but = f", with {counted(len(restore.problems), 'problem')}" if restore.problems else ""
    return f"restored {counted(len(restore.plan()), 'topic')}{but}"


def _print_plan(selection: Selection, restore: Restore, *, as_json: bool) -> None:
    checkpoint = selection.checkpoint
    when = time_of(checkpoint.time_ms)
    say_paragraph(
        f"cluster {selection.archive.cluster_id}, checkpoint {checkpoint.number}, from {when}"
    )
    if as_json:  # standard output is for the result
        for one in restore.plan():
            say(f"{one.topic}: at most {one.offsets:,} records, complete up to {one.up_to}")
    else:
        sizes = ("partitions", "records (at most)", "groups")
        print_table(("topic", *sizes, "complete up to", "checkpoint"), restore.plan())
    for text in restore.problems:
        say(f"problem: {text}")


def _summary(selection: Selection, restore: Restore) -> dict[str, object]:
    return {
        "cluster_id": selection.archive.cluster_id,
        "checkpoint": selection.checkpoint.number,
        "time_ms": selection.checkpoint.time_ms,
        "topics": [one._asdict() for one in restore.plan()],
        "problems": restore.problems,
        "missing": [one._asdict() for one in restore.missing],
    }
