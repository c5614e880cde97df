"""`ringlog job`: list and delete the jobs of `produce --job` and `ImportJob`."""

from collections.abc import Sequence
from contextlib import closing

import click

from ringlog.client import Consumer
from ringlog.client.errors import InvalidArgument, UnknownTopic
from ringlog.client.fetch.gaps import accept_gaps
from ringlog.client.jobs.positions import Position, file_state, read_positions
from ringlog.client.jobs.writer import JobWriter
from ringlog.client.protocol.owned_topics import JOBS_SUFFIX
from ringlog.services.files.formats.lines import listed
from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    bootstrap_option,
    json_option,
    open_admin,
)
from ringlog.tools.cli.output import print_json, print_table, say


@click.group(name="job")
def command() -> None:
    """List and delete the import jobs of a topic."""


@command.command(name="list")
@click.argument("topic")
@json_option
@bootstrap_option
def list_jobs(topic: str, *, as_json: bool, bootstrap_servers: str | None) -> None:
    """Show the import jobs of TOPIC, with the files or parts that they have begun."""
    rows = [
        (
            name,
            len(parts),
            sum(not one.is_done for one in parts.values()),
            sum(one.records for one in parts.values()),
            sum(one.bad_rows for one in parts.values()),
        )
        for name, parts in sorted(_jobs(topic, bootstrap_servers).items())
    ]
    _show(("job", "parts", "unfinished", "records", "bad_rows"), rows, as_json=as_json)


@command.command()
@click.argument("topic")
@click.argument("name")
@json_option
@bootstrap_option
def describe(topic: str, name: str, *, as_json: bool, bootstrap_servers: str | None) -> None:
    """Show how far each file or part of an import job has come."""
    rows = [
        (
            _label(part, one).encode(errors="backslashreplace").decode(),
            one.is_done,
            one.records,
            one.bad_rows,
            int(file_state(part, one).is_waiting),
        )
        for part, one in _parts(topic, name, bootstrap_servers).items()
    ]
    _show(("part", "done", "records", "bad_rows", "waiting"), sorted(rows), as_json=as_json)


@command.command()
@click.argument("topic")
@click.argument("name")
@click.option("--part", "parts", multiple=True, help="Forget only this file or part. Repeatable.")
@yes_option
@bootstrap_option
def delete(topic: str, name: str, *, parts: tuple[str, ...], bootstrap_servers: str | None) -> None:
    """Forget an import job, so that its next run sends everything again.

    Its records stay in TOPIC. A run that is in progress is fenced.
    """
    known = {_label(key, one): key for key, one in _parts(topic, name, bootstrap_servers).items()}
    for part in parts:
        if part not in known:
            raise InvalidArgument(
                f"job {name!r} has no part {part!r}", hint=f"it has {listed(known)}"
            )
    what = f"{listed(parts)} of job {name}" if parts else f"job {name}"
    confirm(f"Delete {what}?", lambda: [f"the next run would send {listed(parts or known)} again"])
    settings = {"bootstrap_timeout_ms": BOOTSTRAP_TIMEOUT_MS}
    with closing(JobWriter(topic, name, bootstrap_servers, settings)) as writer:
        writer.start()
        for one in parts or [None]:
            writer.delete(None if one is None else known[one])
    say(f"deleted {what}")


def _jobs(topic: str, servers: str | None) -> dict[str, dict[str, Position]]:
    with open_admin(servers) as admin:
        admin.describe_topic(topic)
        try:
            admin.describe_topic(topic + JOBS_SUFFIX)
        except UnknownTopic:
            return {}
    with Consumer(bootstrap_servers=servers, on_lost=accept_gaps) as consumer:
        return read_positions(consumer, topic)


def _parts(topic: str, name: str, servers: str | None) -> dict[str, Position]:
    if name not in (jobs := _jobs(topic, servers)):
        raise InvalidArgument(f"topic {topic!r} has no job {name!r}", hint=f"it has {listed(jobs)}")
    return jobs[name]


def _label(part: str, position: Position) -> str:
    state = file_state(part, position)
    return f"{part} (replaced)" if state.is_replaced else state.name


def _show(columns: Sequence[str], rows: Sequence[Sequence[object]], *, as_json: bool) -> None:
    if as_json:
        print_json([dict(zip(columns, row, strict=True)) for row in rows])
    else:
        print_table([name.replace("_", " ") for name in columns], rows)
