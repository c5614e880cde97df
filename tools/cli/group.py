"""`ringlog group`: consumer groups, shown, moved, changed and deleted.

Owns the commands' arguments and what they print. Must not know the wire: `client.admin.sync` does.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ringlog.client import Admin, UnknownGroup
from ringlog.client.admin.groups import ResetTarget
from ringlog.client.group.config import WORDS_FOR_OFF, group_settings
from ringlog.client.group_info import GroupInfo, GroupProgress
from ringlog.client.network.engine import wall_ms
from ringlog.client.runtime.arguments import is_too_early
from ringlog.tools.cli.options import (
    FiniteRange,
    admin_of,
    bootstrap_option,
    json_option,
    settings_from,
)
from ringlog.tools.cli.output import (
    counted,
    print_json,
    print_table,
    say,
    table_of,
    time_text,
    visible,
)

_WHOLE = ("earliest", "latest")
_COLUMNS = ("partition", "owner", "committed", "end", "lag")
_RARE = ("waiting", "retrying", "parking", "parked", "rejected", "lost", "rewound")
"""Columns that are shown where one of their numbers is not 0: 80 columns hold the others."""

_SHORT = 8
"""Digits of a member's id that tell it from the others."""


@click.group(name="group")
def command() -> None:
    """Consumer groups: who is in, how far they are, and where they go on."""


@command.command(name="list")
@bootstrap_option
@json_option
def list_groups(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List all groups.

    GROUP.redrive remembers which dead letters of GROUP were brought back.
    """
    with admin_of(bootstrap_servers) as admin:
        groups = admin.list_groups()
    if as_json:
        print_json([msgspec.to_builtins(row) for row in groups])
        return
    print_table(
        ("group", "state", "mode", "members", "topics"),
        [
            (row.group_id, row.state, row.group_mode, row.members, " ".join(row.topics))
            for row in groups
        ],
    )


@command.command()
@click.argument("group_id")
@click.option("--watch", type=FiniteRange(0.2, 86_400), metavar="SECONDS", help="Show it again.")
@bootstrap_option
@json_option
def describe(
    group_id: str, watch: float | None, bootstrap_servers: str | None, *, as_json: bool
) -> None:
    """Show members, lag, settings and troubles of GROUP_ID.

    `lag` counts the records that are left from the committed offset on. Where there are any,
    `waiting` counts the settled ranges and retries behind an older record that is not settled,
    `retrying` the records that wait for another attempt, `parking` those on their way to the dead
    letters, `parked` all that ever got there, `rejected` those that were dropped because the group
    has no dead letters, `lost` those that retention took first, `rewound` settled ones that their
    log has lost: the group went back for those that took their offsets.

    `ok` says that nothing stops the group, not that its records succeed: those that fail, or get
    no verdict in time, show as `retrying` and then `parked`. With --watch the partitions are shown
    again and again, until Ctrl-C; with --json too, all of it as one line each time.
    """
    with admin_of(bootstrap_servers) as admin:
        if watch is not None:
            _watch(admin, group_id, watch, as_json=as_json)
            return
        found = admin.describe_group(group_id)
    if as_json:
        _print_document(found)
        return
    _print_progress(found)
    if found.members:
        without = "shared" if found.settings.get("group_mode") == "shared" else "none"
        print_table(
            ("member", "client", "partitions", "silent for"),
            [
                (
                    row.member_id[:_SHORT],
                    row.client_id,
                    " ".join(map(str, row.partitions)) or without,
                    f"{row.idle_ms / 1000:.1f} s",
                )
                for row in found.members
            ],
        )
    print_table(("setting", "value"), sorted(found.settings.items()))
    for text in _troubles(found):
        say(f"warning: {text}")


@command.command()
@click.argument("group_id")
@click.argument("topic")
@click.option(
    "--to", "place", metavar="PLACE", help="earliest, latest, or a time, as 2026-01-31T08:00."
)
@click.option(
    "--offset", "offsets", multiple=True, metavar="PARTITION=OFFSET", help="Exactly there."
)
@click.option("--force", is_flag=True, help="Also while the group has members.")
@click.option("--dry-run", is_flag=True, help="Only show where it would go on.")
@bootstrap_option
def reset(
    group_id: str,
    topic: str,
    place: str | None,
    offsets: tuple[str, ...],
    bootstrap_servers: str | None,
    *,
    force: bool,
    dry_run: bool,
) -> None:
    """Let GROUP_ID go on elsewhere in TOPIC.

    A time is this machine's unless it names a zone (2026-01-31T08:00Z), or milliseconds since 1970.
    Partitions that --offset leaves out stay where they are.

    Example: ringlog group reset billing orders --to earliest
    """
    if (place is None) == (not offsets):
        raise click.UsageError("say where: --to PLACE, or --offset PARTITION=OFFSET")
    target: ResetTarget
    if place is None:
        target = {
            _partition(name, topic): _number(text, "an offset, as 1500")
            for name, text in settings_from(
                offsets, "--offset", "PARTITION=OFFSET", "0=1500"
            ).items()
        }
    else:
        target = place if place in _WHOLE else _time(place)
    with admin_of(bootstrap_servers) as admin:
        try:
            before = admin.describe_group(group_id)
        except UnknownGroup:
            before = None  # the reset says it, and what to do
        moved = admin.reset_group(group_id, topic, target, force=force, dry_run=dry_run)
    rows = before.partitions if before else ()
    old = {
        row.partition: row.committed for row in rows if row.topic == topic and row.committed >= 0
    }
    print_table(
        ("partition", "is at", "would go on at")
        if dry_run
        else ("partition", "was at", "goes on at"),
        [(number, old.get(number, "-"), offset) for number, offset in sorted(moved.items())],
    )
    if dry_run:
        is_busy = before and before.members and not force
        say("nothing was changed" + ("; stop its members first, or add --force" if is_busy else ""))


@command.command()
@click.argument("group_id")
@click.option(
    "--config", "pairs", multiple=True, required=True, metavar="NAME=VALUE", help="Set a setting."
)
@bootstrap_option
def alter(group_id: str, pairs: tuple[str, ...], bootstrap_servers: str | None) -> None:
    """Change settings of GROUP_ID; `dead_letter_topic=off`, or `=none`, turns dead letters off.

    Example: ringlog group alter billing --config max_attempts=10
    """
    settings = {
        name: int(text) if text.isdecimal() and name != "dead_letter_topic" else text
        for name, text in settings_from(pairs).items()
    }
    if str(settings.get("dead_letter_topic", "")).lower() in WORDS_FOR_OFF:
        settings["dead_letter_topic"] = ""
    group_settings(settings)  # first: as a keyword, a name such as `group_id` is a TypeError
    with admin_of(bootstrap_servers) as admin:
        admin.alter_group(group_id, **settings)
    say(f"altered {group_id}")


@command.command()
@click.argument("group_id")
@bootstrap_option
def delete(group_id: str, bootstrap_servers: str | None) -> None:
    """Forget GROUP_ID, which has no members, and its offsets. Topics stay.

    So do its dead letters, and the group GROUP_ID.redrive, which notes those that went back.
    """
    with admin_of(bootstrap_servers) as admin:
        admin.delete_group(group_id)
    say(f"deleted {group_id}")


def _watch(admin: Admin, group_id: str, seconds: float, *, as_json: bool) -> None:
    with _screen(as_json=as_json) as show:
        while True:
            show(admin.describe_group(group_id))
            sys.stdout.flush()  # a pipe would get it only when the buffer is full
            time.sleep(seconds)


@contextmanager
def _screen(*, as_json: bool) -> Iterator[Callable[[GroupInfo], None]]:
    """What shows a group, again and again."""
    console = Console(highlight=False)
    if as_json or not console.is_terminal:
        # Where nothing can be overwritten `Live` shows the last one only.
        yield _print_document if as_json else _print_progress
        return
    with Live(console=console, auto_refresh=False) as live:
        yield lambda found: live.update(_live_table(found), refresh=True)


def _live_table(found: GroupInfo) -> Table:
    """With its time: it stays on the screen while no broker answers."""
    table = table_of(*_progress(found), _title(found))
    lines = [f"as of {time_text(wall_ms())}", *_troubles(found)]
    table.caption, table.caption_justify = Text("\n".join(map(visible, lines))), "left"
    return table


def _print_progress(found: GroupInfo) -> None:
    print_table(*_progress(found), title=_title(found))


def _print_document(found: GroupInfo) -> None:
    print_json({**msgspec.to_builtins(found), "lag": found.lag})


def _title(found: GroupInfo) -> str:
    members = counted(len(found.members), "member")
    more = " or more" if any(row.lag < 0 for row in found.partitions) else ""
    return f"{found.group_id}: {found.state}, {members}, lag {found.lag}{more}, {found.health}"


def _progress(found: GroupInfo) -> tuple[list[str], list[list[object]]]:
    """Columns and rows of the partitions."""
    rare = [_rare(row) for row in found.partitions]
    shown = [place for place in range(len(_RARE)) if any(numbers[place] for numbers in rare)]
    rows = [
        [*_row(row), *(numbers[place] for place in shown)]
        for row, numbers in zip(found.partitions, rare, strict=True)
    ]
    return [*_COLUMNS, *(_RARE[place] for place in shown)], rows


def _row(row: GroupProgress) -> list[object]:
    known = [row.committed, row.high_watermark, row.lag]
    return [
        f"{row.topic}-{row.partition}",
        row.owner[:_SHORT] or "-",
        *("?" if number < 0 else number for number in known),
    ]


def _rare(row: GroupProgress) -> tuple[int, ...]:
    return (
        row.unsettled,
        row.retrying,
        row.parking,
        row.parked,
        row.rejected,
        row.lost,
        row.rewound,
    )


def _troubles(found: GroupInfo) -> list[str]:
    rows = [
        f"{row.topic}-{row.partition}: {row.trouble} ({row.hint})"
        for row in found.partitions
        if row.trouble
    ]
    return rows or ([f"{found.why} ({found.hint})"] if found.health != "ok" else [])


def _time(text: str) -> int | datetime:
    if text.isdecimal():
        if is_too_early(int(text)):
            raise click.UsageError(
                f"{text} ms is a time before 1974: give milliseconds since 1970, a date as "
                "2026-01-31, or --offset"
            )
        return int(text)
    try:
        return datetime.fromisoformat(text).astimezone()
    except (ValueError, OverflowError) as error:
        raise click.UsageError(
            f"{text!r} is not earliest, latest or a time, as 2026-01-31T08:00"
        ) from error


def _partition(text: str, topic: str) -> int:
    """By its number, or by its name as `describe` prints it."""
    return _number(text.removeprefix(f"{topic}-"), f"a partition of {topic}, as 0 or {topic}-0")


def _number(text: str, what: str) -> int:
    if not text.isdecimal():
        raise click.UsageError(f"{text!r} is not {what}")
    return int(text)
