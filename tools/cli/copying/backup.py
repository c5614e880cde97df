"""`ringlog backup`: ask for a checkpoint, and show and check the backup."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import ParamSpec, TypeVar

import click
import msgspec

from ringlog.client.errors import DeadlineExceeded, InvalidConfig
from ringlog.client.network.io_thread import Client
from ringlog.client.network.requests import AT_CONTROLLER
from ringlog.client.protocol.backup import OVERDUE_INTERVALS, BackupRequest, BackupStatus
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.credentials import credentials_from
from ringlog.client.runtime.units import DURATION
from ringlog.copying import backups
from ringlog.copying.formats import REPAIR_HINT
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    Amount,
    FiniteRange,
    bootstrap_option,
    json_option,
    pattern,
    time_ms,
)
from ringlog.tools.cli.output import bar_on_demand, counted, escape_text, print_json, say

P = ParamSpec("P")
R = TypeVar("R")

POLL_S = 0.1
PROGRESS_INTERVAL_S = 5


@click.group(name="backup")
def command() -> None:
    """Control the continuous backup, which the broker setting `object_store` turns on.

    `ringlog restore` reads it.
    """


def client_config(servers: str | None, option: str, credentials: str | None = None) -> ClientConfig:
    """Return the settings for a connection to the cluster that `option` names."""
    return ClientConfig(
        bootstrap_addresses(servers, os.environ, option),
        client_id="ringlog-backup",
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        credentials=credentials_from(credentials, os.environ),
    )


def _ask(client: Client, request: BackupRequest) -> BackupStatus:
    found = client.call(AT_CONTROLLER, request).expect(BackupStatus)
    if not found.object_store:
        raise InvalidConfig(
            "the controller makes no backup",
            hint="restart every broker with the setting object_store, such as file:///mnt/backup",
        )
    return found


def _print_status(found: BackupStatus, *, as_json: bool) -> None:
    if as_json:
        print_json(msgspec.structs.asdict(found))
        return
    lines = [f"cluster {found.cluster_id} is backed up to {found.object_store}"]
    if found.checkpoint:
        size = f"{counted(found.topics, 'topic')}, {found.size_bytes / 1e6:,.1f} MB"
        lines.append(f"checkpoint {found.checkpoint} at {backups.time_of(found.time_ms)}: {size}")
    if found.complete_ms:
        age_s = max(0, found.now_ms - found.complete_ms) / 1000
        lines.append(f"complete up to {backups.time_of(found.complete_ms)}, {age_s:,.0f} s ago")
    else:
        lines.append("no checkpoint is complete yet")
    for line in [*lines, *(f"problem: {text}" for text in found.problems)]:
        click.echo(escape_text(line))


@command.command()
@bootstrap_option
@json_option
def status(bootstrap_servers: str | None, *, as_json: bool) -> int:
    """Show the newest checkpoint, and what keeps it from being complete.

    Exits with 1 if something has failed, or if no checkpoint was complete for three intervals.
    """
    with closing(Client(client_config(bootstrap_servers, "-b"))) as client:
        found = _ask(client, BackupRequest())
    _print_status(found, as_json=as_json)
    is_overdue = found.now_ms - found.complete_ms > OVERDUE_INTERVALS * found.interval_ms
    return Exit.FAILED if is_overdue or found.problems else Exit.DONE


@command.command()
@bootstrap_option
@click.option("--full", is_flag=True, help="Copy all records again, to replace damaged objects.")
@click.option(
    "--timeout",
    type=Amount(DURATION, "s", FiniteRange(min=0)),
    default="1h",
    show_default=True,
    help="How long to wait. The backup continues afterwards.",
)
@json_option
def now(bootstrap_servers: str | None, timeout: float, *, full: bool, as_json: bool) -> None:
    """Wait for a checkpoint with everything that has been acknowledged so far."""
    deadline_s, said = time.monotonic() + timeout, set[str]()
    with closing(Client(client_config(bootstrap_servers, "-b"))) as client:
        request = BackupRequest(_ask(client, BackupRequest()).now_ms + 1, full)
        time.sleep(0.002)
        while (found := _ask(client, request)).complete_ms < request.wanted_ms:
            for text in sorted(set(found.problems) - said):
                say(f"waiting: {text}")
            said.update(found.problems)
            if time.monotonic() > deadline_s:
                raise DeadlineExceeded(
                    f"no checkpoint was complete within {timeout:g} s",
                    hint="see ringlog backup status",
                )
            time.sleep(POLL_S)
    _print_status(found, as_json=as_json)


def checkpoint_options(function: Callable[P, R]) -> Callable[P, R]:
    """Add the options that choose a checkpoint and its topics, except for the store."""
    for option in (
        click.option(
            "--cluster", metavar="ID", help="The cluster to use, if the store holds several."
        ),
        click.option(
            "--at",
            type=time_ms,
            metavar="TIME",
            help="Use the last checkpoint up to this time, such as -2h or 2026-01-31T08:00.",
        ),
        click.option(
            "--topics",
            type=pattern,
            metavar="PATTERN",
            help="Only the topics whose whole name matches this regular expression, from the "
            "last checkpoint that has one.",
        ),
    ):
        function = option(function)
    return function


@contextmanager
def progress_of(verb: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a function that takes bytes done and in all. It draws a bar, or prints a few lines."""
    due_s = time.monotonic() + PROGRESS_INTERVAL_S

    def print_line(done: int, total: int) -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + PROGRESS_INTERVAL_S
            say(f"{verb}: {done / 1e6:,.0f} of {total / 1e6:,.0f} MB")

    with bar_on_demand(verb) as draw:
        yield draw if sys.stderr.isatty() else print_line


@command.command()
@click.option("--from", "url", metavar="URL", help="The store. Default: that of the cluster at -b.")
@checkpoint_options
@bootstrap_option
@json_option
def verify(
    url: str | None,
    topics: str | None,
    at: int | None,
    cluster: str | None,
    *,
    bootstrap_servers: str | None,
    as_json: bool,
) -> int:
    """Read every object of a checkpoint, and name those that are missing or corrupt.

    With --from, no broker is needed. Exit codes: 0 intact; 1 intact, but a part of the cluster is
    missing or out of date; 6 damaged.
    """
    if url is None:
        with closing(Client(client_config(bootstrap_servers, "-b"))) as client:
            found = _ask(client, BackupRequest())
        url, cluster = found.object_store, cluster or found.cluster_id
    archive = backups.find_archive(url, cluster)
    checkpoint = backups.find_checkpoint(archive, at, topics, lambda text: say(f"warning: {text}"))
    chosen = backups.matching(checkpoint, topics)
    with progress_of("verifying") as on_progress:
        damaged = backups.damaged_objects(archive, chosen, on_progress)
    size_bytes = sum(one.done.size_bytes for one in chosen if one.done)
    if as_json:
        head = {"checkpoint": checkpoint.number, "time_ms": checkpoint.time_ms}
        sizes = {"topics": len(chosen), "size_bytes": size_bytes}
        print_json({**head, **sizes, "damaged": damaged, "problems": checkpoint.problems})
    else:
        for line in (*damaged, *(f"problem: {text}" for text in checkpoint.problems)):
            click.echo(escape_text(line))
        click.echo(
            f"checkpoint {checkpoint.number} at {backups.time_of(checkpoint.time_ms)}: "
            f"{counted(len(chosen), 'topic')}, {size_bytes / 1e6:,.1f} MB, "
            + (f"damaged; {REPAIR_HINT}" if damaged else "intact")
        )
    return Exit.DAMAGED if damaged else Exit.FAILED if checkpoint.problems else Exit.DONE
