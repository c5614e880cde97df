"""`ringlog group`: list, describe, pause, reset, alter and delete consumer groups."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.text import Text

from ringlog.client import Admin
from ringlog.client.admin.groups import ResetTarget
from ringlog.client.group.config import WORDS_FOR_OFF, group_settings
from ringlog.client.group_info import GroupInfo, GroupProgress, ResetPreview
from ringlog.client.network.engine import wall_ms
from ringlog.client.runtime.units import DURATION, parse_integer, quantity_of, unambiguous_time
from ringlog.services.console.diagnosis import diagnose, has_failing_calls
from ringlog.services.console.inspection_text import process_text
from ringlog.services.console.lag_text import catch_up_text, records_text, seconds_text
from ringlog.storage.suggestions import for_named_cluster
from ringlog.tools.cli import group_inspect
from ringlog.tools.cli.confirmation import confirm, must_confirm, yes_option
from ringlog.tools.cli.dry_runs import DryRun, print_dry_run
from ringlog.tools.cli.group_inspect import MEMBER_ID_CHARS
from ringlog.tools.cli.options import (
    Amount,
    FiniteRange,
    bootstrap_option,
    json_option,
    open_admin,
    parse_settings,
    time_ms,
)
from ringlog.tools.cli.output import (
    counted,
    escape_text,
    print_json,
    print_table,
    print_text,
    say,
    say_paragraph,
    say_verbatim,
    time_text,
)
from ringlog.tools.cli.terminal import layout
from ringlog.tools.cli.terminal.settings import print_settings

_NAMED_POSITIONS = ("earliest", "latest")
_COLUMNS = ("partition", "owner", "committed", "end", "lag")
_OPTIONAL_COLUMNS = (
    "waiting",
    "retrying",
    "suspects",
    "parking",
    "parked",
    "rejected",
    "lost",
    "rewound",
)
"""Columns that are shown only if a value is non-zero, so that the usual table fits 80 columns."""

_IN_TERMINAL = {"parking": "dead-lettering", "parked": "dead-lettered"}
"""A pipe keeps the names of the fields, because scripts read it."""


@click.group(name="group")
def command() -> None:
    """Manage consumer groups and their offsets."""


command.add_command(group_inspect.command)


@command.command(name="list")
@bootstrap_option
@json_option
def list_groups(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List all groups.

    A terminal also gets each group's lag and its pending dead letters. A group named
    GROUP.redrive tracks which dead letters of GROUP have been redriven.
    """
    with open_admin(bootstrap_servers) as admin:
        groups = admin.list_groups()
    if as_json:
        print_json([msgspec.to_builtins(row) for row in groups])
        return
    if sys.stdout.isatty():
        from ringlog.tools.cli.terminal.listings import print_groups  # slow to import

        print_groups(groups, bootstrap_servers)
    else:
        rows = [
            (
                row.group_id,
                "paused" if row.pause else "idle" if row.is_idle else row.state,
                row.group_mode,
                row.members,
                " ".join(row.topics),
            )
            for row in groups
        ]
        print_table(("group", "state", "mode", "members", "topics"), rows)
    for row in groups:
        if row.pause is not None:
            say_verbatim(f"{row.group_id} is {row.pause}")


@command.command()
@click.argument("group_id")
@click.option(
    "--watch",
    type=Amount(DURATION, "s", FiniteRange(0.2, 86_400)),
    metavar="SECONDS",
    help="Refresh at this interval until Ctrl-C.",
)
@click.option("--all", "show_all", is_flag=True, help="In a terminal, also show default settings.")
@bootstrap_option
@json_option
def describe(
    group_id: str,
    watch: float | None,
    bootstrap_servers: str | None,
    *,
    show_all: bool,
    as_json: bool,
) -> None:
    """Show the members, lag, settings and problems of GROUP_ID.

    `lag` is the number of records that the group has yet to finish. These columns appear only when
    they are non-zero:

    \b
    - `oldest`: how long the oldest of those records has waited.
    - `waiting`: acked ranges and retries after an older unacked record.
    - `retrying`: records waiting for another attempt.
    - `suspects`: records that may have crashed a consumer, and are tried alone.
    - `dead-lettering`: records being dead-lettered (`parking` in a pipe).
    - `dead-lettered`: all dead letters so far (`parked` in a pipe).
    - `rejected`: records dropped because dead-lettering is off.
    - `lost`: records deleted by retention before they were processed.
    - `rewound`: processed records that the log later lost. The group went
      back to read the new records at those offsets.

    `ok` means that the group is not blocked, even if some records fail. With --watch, --json prints
    one line per refresh.
    """  # noqa: D301  click needs the \b marker
    with open_admin(bootstrap_servers) as admin:
        if watch is not None:
            _watch(admin, group_id, watch, as_json=as_json)
            return
        found = admin.describe_group(group_id)
    if as_json:
        _print_document(found)
        return
    _print_progress(found)
    if found.members:
        _print_members(found)
    _print_settings(found, show_all=show_all)
    problems = _problems(found)
    # A group between two nightly runs, or in one slow call, must not look like an error to cron.
    is_note = found.health == "ok" and diagnose(found).state in {"no consumers", "stalled"}
    if problems and is_note and not sys.stderr.isatty():
        print_text(f"note: {problems.pop(0)}")
    for text in problems:
        say_paragraph(for_named_cluster(f"warning: {text}", stream=sys.stderr))


def _print_members(found: GroupInfo) -> None:
    without = "shared" if found.settings.get("group_mode") == "shared" else "none"
    has_release = any(row.release for row in found.members)
    print_table(
        ("member", "client", "partitions", "last heartbeat", *["release"] * has_release, "process"),
        [
            (
                row.member_id[:MEMBER_ID_CHARS],
                row.client_id,
                " ".join(map(str, row.partitions)) or without,
                f"{row.idle_ms / 1000:.1f} s ago",
                *[row.release or "-"] * has_release,
                process_text(row),
            )
            for row in found.members
        ],
    )


def _print_settings(found: GroupInfo, *, show_all: bool) -> None:
    settings = dict(sorted(found.settings.items()))
    if found.share_auto_offset_reset:
        settings["share.auto.offset.reset"] = found.share_auto_offset_reset
    if not sys.stdout.isatty():
        print_table(("setting", "value"), settings.items())
        return
    from ringlog.broker.groups.state.settings import Settings  # only a terminal needs the defaults

    defaults = msgspec.structs.asdict(Settings()) | {"share.auto.offset.reset": "latest"}
    changed = [name for name, value in settings.items() if value != defaults.get(name)]
    print_settings(settings, changed, show_all=show_all)


@command.command()
@click.argument("group_id")
@click.option("--reason", default="", help="Shown in descriptions, metrics and the members' logs.")
@bootstrap_option
def pause(group_id: str, reason: str, bootstrap_servers: str | None) -> None:
    """Stop all deliveries to GROUP_ID, and wait for its running calls.

    The members keep running, and the group can be reset without stopping them.

    Example: ringlog group pause billing --reason "wrong prices"
    """
    with open_admin(bootstrap_servers) as admin:
        found = admin.pause_group(group_id, reason=reason)
    say_verbatim(f"{group_id} is quiet, and {found}")


@command.command()
@click.argument("group_id")
@bootstrap_option
def resume(group_id: str, bootstrap_servers: str | None) -> None:
    """End the pause of GROUP_ID.

    If the group is not paused, records that wait after failures may use their attempts, and so
    become dead letters. While nothing succeeds, each repeat allows a further batch of them.
    """
    with open_admin(bootstrap_servers) as admin:
        before = admin.describe_group(group_id)
        admin.resume_group(group_id)
    is_failing = has_failing_calls(before)
    say(f"resumed {group_id}" if before.pause or is_failing else f"{group_id} was not paused")
    if is_failing and not before.pause:
        say("records that wait after failures may now use their attempts")


@command.command()
@click.argument("group_id")
@click.argument("topic")
@click.option(
    "--to",
    "place",
    metavar="PLACE",
    help="earliest, latest, or a time such as -1h or 2026-01-31T08:00.",
)
@click.option(
    "--offset",
    "offsets",
    multiple=True,
    metavar="PARTITION=OFFSET",
    help="Set one partition's offset. Repeatable.",
)
@click.option("--force", is_flag=True, help="Reset even if the group has members.")
@click.option("--dry-run", is_flag=True, help="Only count the records to repeat or skip.")
@click.option("--create", is_flag=True, help="Create the group if needed, to set where it starts.")
@click.option(
    "--require-complete/--allow-incomplete",
    default=True,
    help="With a time: whether to fail if later records have been deleted. Default: fail.",
)
@click.option(
    "--allow-repeats",
    is_flag=True,
    help="Reset even if the group would then read a rewound stage's outputs twice.",
)
@yes_option
@bootstrap_option
def reset(  # noqa: PLR0913 one for each option
    group_id: str,
    topic: str,
    place: str | None,
    offsets: tuple[str, ...],
    bootstrap_servers: str | None,
    *,
    force: bool,
    dry_run: bool,
    create: bool,
    require_complete: bool,
    allow_repeats: bool,
) -> None:
    """Reset the offsets of GROUP_ID for TOPIC.

    A time is local unless it includes a zone (2026-01-31T08:00Z). Unix milliseconds are also
    accepted. With --offset, the other partitions keep their offsets. Pause the group or stop its
    members first.

    Example: ringlog group reset billing orders --to earliest
    """
    target = _target(topic, place, offsets)
    with open_admin(bootstrap_servers) as admin:
        options = {"create": create, "allow_repeats": allow_repeats}
        count = partial(
            admin.preview_reset,
            group_id,
            topic,
            target,
            require_complete=require_complete,
            **options,
        )
        preview = count(wait=False)
        if preview.busy and not force:
            say_verbatim(f"waiting until {group_id} is quiet: {preview.busy}")
            preview = count()
        rows = [
            (one.partition, "-" if one.committed < 0 else one.committed, one.offset)
            for one in preview.partitions
        ]
        if dry_run:
            print_table(("partition", "current offset", "new offset"), rows)
            for line in _effects(group_id, preview, "would"):
                say_paragraph(line)
            is_busy = not force and _is_running(admin, group_id)
            advice = "; pause the group or stop its members first, or add --force"
            say(f"nothing was changed{advice if is_busy else ''}")
            return
        if must_confirm():
            lines = [f"would move {topic}-{n} from offset {old} to {new}" for n, old, new in rows]
            lines += _effects(group_id, preview, "would")
            cluster = DryRun(admin, bootstrap_servers).cluster()
            confirm(f"Reset group {group_id}?", lambda: [cluster, *lines])
        # Apply the offsets that were shown, although `latest` moves on during the question.
        admin.reset_group(group_id, topic, preview.offsets, force=force, **options)
    print_table(("partition", "old offset", "new offset"), rows)
    for line in _effects(group_id, preview, "will"):
        say_paragraph(line)


@command.command()
@click.argument("group_id")
@click.option(
    "--config",
    "pairs",
    multiple=True,
    required=True,
    metavar="NAME=VALUE",
    help="Setting to change. Repeatable.",
)
@bootstrap_option
def alter(group_id: str, pairs: tuple[str, ...], bootstrap_servers: str | None) -> None:
    """Change the settings of GROUP_ID.

    `dead_letter_topic=off` (or `none`) disables dead-lettering, and `rate=off` ends a rate.

    Example: ringlog group alter billing --config max_attempts=10
    """
    settings = {name: _setting(name, text) for name, text in parse_settings(pairs).items()}
    if str(settings.get("dead_letter_topic", "")).lower() in WORDS_FOR_OFF:
        settings["dead_letter_topic"] = ""
    group_settings(settings)  # validate first: a keyword like `group_id` would raise TypeError
    with open_admin(bootstrap_servers) as admin:
        admin.alter_group(group_id, **settings)
    say(f"altered {group_id}")


@command.command()
@click.argument("group_id")
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="TOPIC",
    help="Keep the group, and delete only its offsets in this topic. Repeatable.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Count its offsets, its lag and its pending dead letters. Change nothing.",
)
@yes_option
@bootstrap_option
def delete(
    group_id: str, topics: tuple[str, ...], bootstrap_servers: str | None, *, dry_run: bool
) -> None:
    """Delete GROUP_ID and its offsets.

    The group must have no members or, with --topic, none that reads that topic. Its dead letters
    and the group GROUP_ID.redrive are kept.

    Example: ringlog group delete mail --topic refunds
    """
    with open_admin(bootstrap_servers) as admin:
        lines = partial(DryRun(admin, bootstrap_servers).delete_group, group_id, topics)
        if dry_run:
            print_dry_run(lines())
            return
        confirm(f"Delete {'these offsets of ' if topics else ''}group {group_id}?", lines)
        for topic in dict.fromkeys(topics):
            admin.delete_group(group_id, topic=topic)
            say(f"deleted the offsets of {group_id} in {topic}")
        if not topics:
            admin.delete_group(group_id)
            say(f"deleted {group_id}")


def _watch(admin: Admin, group_id: str, seconds: float, *, as_json: bool) -> None:
    with _screen(as_json=as_json) as show:
        while True:
            show(admin.describe_group(group_id))
            sys.stdout.flush()  # otherwise a pipe receives nothing until the buffer fills
            time.sleep(seconds)


@contextmanager
def _screen(*, as_json: bool) -> Iterator[Callable[[GroupInfo], None]]:
    """Yield the function that displays each refresh of `--watch`."""
    console = Console(highlight=False)
    if as_json or not console.is_terminal:
        # Without a terminal, `Live` would print only the final refresh.
        yield _print_document if as_json else _print_progress
        return
    with Live(console=console, auto_refresh=False) as live:
        yield lambda found: live.update(_live_table(found), refresh=True)


def _live_table(found: GroupInfo) -> Text:
    """Build the `--watch` table, with a timestamp because it goes stale if no broker responds."""
    notes = [f"as of {time_text(wall_ms())}", *map(for_named_cluster, _problems(found))]
    lines = [escape_text(_title(found)), *layout.table_lines(*_progress(found)), ""]
    return Text("\n".join([*lines, *map(escape_text, notes)]))


def _print_progress(found: GroupInfo) -> None:
    print_table(*_progress(found), title=_title(found))


def _print_document(found: GroupInfo) -> None:
    derived = {
        "lag": found.lag,
        "lag_seconds": found.lag_seconds,
        "unread_topics": list(found.unread_topics),
    }
    print_json({**msgspec.to_builtins(found), **derived})


def _title(found: GroupInfo) -> str:
    members = counted(len(found.members), "member")
    lag = records_text(found.partitions, spec="")
    state = "paused" if found.pause else found.state
    title = f"{found.group_id}: {state}, {members}, lag {lag}, {found.health}"
    if found.lag > 0 and found.catch_up_seconds >= 0:
        return f"{title}, caught up in {catch_up_text(found)}"
    return title


def _progress(found: GroupInfo) -> tuple[list[str], list[list[object]]]:
    """Return the column names and rows of the partition table."""
    rare = [_optional_counts(row) for row in found.partitions]
    shown = [
        place for place in range(len(_OPTIONAL_COLUMNS)) if any(numbers[place] for numbers in rare)
    ]
    rows = [
        [*_row(row), *(numbers[place] for place in shown)]
        for row, numbers in zip(found.partitions, rare, strict=True)
    ]
    columns = [*_COLUMNS, *(_OPTIONAL_COLUMNS[place] for place in shown)]
    if sys.stdout.isatty():
        columns = [_IN_TERMINAL.get(name, name) for name in columns]
    if found.lag > 0:
        columns.append("oldest")
        for cells, row in zip(rows, found.partitions, strict=True):
            cells.append(seconds_text(row.lag_seconds) if row.lag else "-")
    return columns, rows


def _row(row: GroupProgress) -> list[object]:
    known = [row.committed, row.high_watermark, row.lag]
    return [
        f"{row.topic}-{row.partition}",
        row.owner[:MEMBER_ID_CHARS] or "-",
        *("?" if number < 0 else number for number in known),
    ]


def _optional_counts(row: GroupProgress) -> tuple[int, ...]:
    return (
        row.unsettled,
        row.retrying,
        row.suspects,
        row.parking,
        row.parked,
        row.rejected,
        row.lost,
        row.rewound,
    )


def _problems(found: GroupInfo) -> list[str]:
    rows = [
        f"{row.topic}-{row.partition}: {row.trouble} ({row.hint})"
        for row in found.partitions
        if row.trouble
    ]
    for problem in diagnose(found).problems:
        if not (rows and problem.reason == found.why):  # the rows give that reason in full
            rows.append(f"{problem.reason} ({problem.hint})")
    return rows


def _is_running(admin: Admin, group_id: str) -> bool:
    groups = admin.list_groups()
    return any(one.group_id == group_id and one.members and not one.pause for one in groups)


def _effects(group_id: str, preview: ResetPreview, verb: str) -> Iterator[str]:
    if all(one.committed < 0 for one in preview.partitions):
        return  # the reset sets where the group starts
    bound = "" if preview.is_exact else "up to "
    text = f"{group_id} {verb} get {bound}{counted(preview.repeated, 'record')} again"
    yield f"{text}, and skip {bound}{preview.skipped}" if preview.skipped else text
    for topic, readers in preview.outputs.items() if preview.repeated else ():
        names = ", ".join(readers) or "no group"
        yield f"repeated outputs {verb} reach topic {topic}, which is read by {names}"


def _target(topic: str, place: str | None, offsets: tuple[str, ...]) -> ResetTarget:
    if (place is None) == (not offsets):
        raise click.UsageError("give either --to PLACE or --offset PARTITION=OFFSET")
    if place is not None:
        return place if place in _NAMED_POSITIONS else _time(place)
    return {
        _partition(name, topic): _number(text, "an offset, such as 1500")
        for name, text in parse_settings(offsets, "--offset", "PARTITION=OFFSET", "0=1500").items()
    }


def _time(text: str) -> int | datetime:
    return unambiguous_time(time_ms(text))


def _setting(name: str, text: str) -> int | str:
    if quantity_of(name) is None and (name == "dead_letter_topic" or not text.isdecimal()):
        return text
    try:
        return parse_integer(name, text)
    except ValueError as error:
        raise click.UsageError(f"{name}={error}") from None


def _partition(text: str, topic: str) -> int:
    """Parse a partition given as a number (`0`) or as `describe` prints it (`orders-0`)."""
    return _number(
        text.removeprefix(f"{topic}-"), f"a partition of {topic}, such as 0 or {topic}-0"
    )


def _number(text: str, what: str) -> int:
    if not text.isdecimal():
        raise click.UsageError(f"{text!r} is not {what}")
    return int(text)
