"""`ringlog group inspect`: what a group's members are doing."""

import sys
import time

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.text import Text

from ringlog.client.admin.inspection import DEFAULT_LIMIT, GroupInspection
from ringlog.client.network.engine import wall_ms
from ringlog.client.protocol.inspection import MAX_INSPECTED
from ringlog.client.runtime.units import DURATION
from ringlog.services.console import inspection_text as words
from ringlog.services.console.lag_text import seconds_text
from ringlog.tools.cli.options import (
    Amount,
    FiniteRange,
    bootstrap_option,
    json_option,
    open_admin,
)
from ringlog.tools.cli.output import escape_text, print_json, print_table, say_verbatim, time_text
from ringlog.tools.cli.terminal import layout

MEMBER_ID_CHARS = 8
"""Number of leading characters of a member ID that are shown."""
_ERROR_CHARS = 200


@click.command(name="inspect")
@click.argument("group_id")
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_INSPECTED),
    default=DEFAULT_LIMIT,
    show_default=True,
    help="Show at most this many records.",
)
@click.option(
    "--watch",
    type=Amount(DURATION, "s", FiniteRange(0.2, 86_400)),
    metavar="SECONDS",
    help="Refresh at this interval until Ctrl-C.",
)
@bootstrap_option
@json_option
def command(
    group_id: str, limit: int, watch: float | None, bootstrap_servers: str | None, *, as_json: bool
) -> None:
    """Show the running calls and the failed records of GROUP_ID, oldest first.

    A `waiting` record has used no attempt, as in an outage, and a `retrying` record has. The age
    counts from the start of the call, or else from the first failure.

    Example: ringlog group inspect billing --watch 2
    """
    console = Console(highlight=False)
    with open_admin(bootstrap_servers) as admin:
        if watch is not None and console.is_terminal and not as_json:
            with Live(console=console, auto_refresh=False) as live:
                while True:
                    live.update(_screen(admin.inspect_group(group_id, limit=limit)), refresh=True)
                    time.sleep(watch)
        while True:
            _print(admin.inspect_group(group_id, limit=limit), as_json=as_json)
            if watch is None:
                return
            sys.stdout.flush()  # otherwise a pipe receives nothing until the buffer fills
            time.sleep(watch)


def _print(found: GroupInspection, *, as_json: bool) -> None:
    if as_json:
        document = msgspec.to_builtins(found)
        for fields, record in zip(document["records"], found.records, strict=True):
            if record.key is not None:
                fields["key"] = record.key.decode(errors="backslashreplace")
        print_json(document)
        return
    print_table(*_table(found), title=_title(found))
    for text in _warnings(found):
        say_verbatim(f"warning: {text}")


def _screen(found: GroupInspection) -> Text:
    """The table comes last, because whatever does not fit into the terminal is cut off."""
    notes = [f"{_title(found)} (as of {time_text(wall_ms())})", *_warnings(found)]
    return Text("\n".join([*map(escape_text, notes), *layout.table_lines(*_table(found))]))


def _title(found: GroupInspection) -> str:
    return f"{found.group_id}: {words.totals_text(found)}"


def _table(found: GroupInspection) -> tuple[list[str], list[list[object]]]:
    members = {member.member_id: member for member in found.members}
    columns = ["partition", "offset", "key", "state", "age", "attempt", "member", "process"]
    has_failures = any(record.error or record.next_try_seconds >= 0 for record in found.records)
    if has_failures:
        columns += ["next try", "error"]
    rows: list[list[object]] = []
    for record in found.records:
        row: list[object] = [
            f"{record.topic}-{record.partition}",
            record.offset,
            words.key_text(record),
            words.state_text(record),
            seconds_text(record.age_seconds),
            record.attempt,
            record.member_id[:MEMBER_ID_CHARS] or "-",
            words.process_text(members.get(record.member_id)),
        ]
        if has_failures:
            row += [words.next_try_text(record), record.error[:_ERROR_CHARS] or "-"]
        rows.append(row)
    return columns, rows


def _warnings(found: GroupInspection) -> list[str]:
    return [
        f"the calls of member {member.member_id[:MEMBER_ID_CHARS]} ({member.client_id}, "
        f"{words.process_text(member)}) are missing: {member.no_answer}"
        for member in found.members
        if member.no_answer
    ]
