"""`ringlog dlq`: dead letters, shown, brought back and removed.

Owns the commands' arguments and what they print. Must not know the wire: `client.admin` does.
"""

import re
from collections.abc import Callable
from contextlib import ExitStack

import click

from ringlog.client.group_info import DeadLetter
from ringlog.client.letter_box import DEAD_LETTER_OF
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.json_records import json_record
from ringlog.tools.cli.options import FiniteRange, admin_of, bootstrap_option, json_option
from ringlog.tools.cli.output import bar, counted, is_confirmed, print_json, print_table, say


@click.group(name="dlq")
def command() -> None:
    """Dead letters: records that a group could not process."""


@command.command(name="list")
@bootstrap_option
@json_option
def list_topics(bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the topics that hold dead letters, whose these are, and their number.

    Letters that were brought back count until they are purged; `redrive --dry-run` counts the rest.
    """
    with admin_of(bootstrap_servers) as admin:
        topics = [admin.describe_topic(name) for name in admin.list_topics()]
    names = {topic.topic_uuid.hex(): topic.name for topic in topics}
    rows = []
    for topic in topics:
        source, _, group_id = topic.config.get(DEAD_LETTER_OF, "").partition(":")
        if source:
            count = sum(max(0, row.high_watermark - row.log_start) for row in topic.partitions)
            rows.append((topic.name, names.get(source), group_id, count))
    if as_json:
        keys = ("topic", "source", "group_id", "letters")
        print_json([dict(zip(keys, row, strict=True)) for row in rows])
        return
    if not rows:
        say("no group has dead letters; the first one makes their topic")
        return
    print_table(
        ("dead-letter topic", "of topic", "group", "letters"),
        [(name, source or "(deleted)", group, n) for name, source, group, n in rows],
    )


@command.command()
@click.argument("topic")
@click.argument("group_id")
@click.option(
    "--max-records",
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    help="No more than so many.",
)
@bootstrap_option
@json_option
def show(
    topic: str, group_id: str, max_records: int, bootstrap_servers: str | None, *, as_json: bool
) -> None:
    """Show records of TOPIC that GROUP_ID could not process, the oldest first, and why."""
    with admin_of(bootstrap_servers) as admin:
        letters = admin.list_dead_letters(topic, group_id, max_records)
    if as_json:
        for letter in letters:
            print_json(_as_json(letter))
        return
    if not letters:
        say(f"{group_id} has no dead letters of {topic}")
        return
    print_table(
        ("from", "attempts", "reason", "key", "value", "brought back"),
        [
            (
                f"{row.topic}-{row.partition}@{row.offset}",
                row.attempts,
                row.reason,
                _text(row.record.key),
                _text(row.record.value),
                "yes" if row.redriven else "",
            )
            for row in letters
        ],
    )


@command.command()
@click.argument("topic")
@click.argument("group_id")
@click.option("--match", metavar="REGEX", help="Only letters whose reason matches.")
@click.option("--rate", type=FiniteRange(min=0, min_open=True), help="Records a second.")
@click.option("--dry-run", is_flag=True, help="Count only.")
@bootstrap_option
def redrive(
    topic: str,
    group_id: str,
    match: str | None,
    rate: float | None,
    bootstrap_servers: str | None,
    *,
    dry_run: bool,
) -> None:
    """Send dead letters of TOPIC and GROUP_ID back to the topic, each of them once.

    Every group that reads the topic gets them. What is left out stays for another run.
    """
    chosen = _matching(match)
    with admin_of(bootstrap_servers) as admin, ExitStack() as stack:
        progress = _Progress(stack)
        found = admin.redrive(
            topic, group_id, match=chosen, rate=rate, dry_run=dry_run, on_progress=progress.at
        )
    verb = "would go back" if dry_run else "went back"
    say(
        f"{counted(found.redriven, 'record')} {verb}; left out: {found.unmatched}, "
        f"back before: {found.already}"
    )
    if found.refused:
        say(f"{counted(found.refused, 'record')} cannot go back: {found.why}")
    if found.stopped:
        say(f"stopped: {found.stopped}")
    if found.refused or found.stopped:
        raise click.exceptions.Exit(Exit.FAILED)


@command.command()
@click.argument("topic")
@click.argument("group_id")
@click.option("--yes", is_flag=True, help="Do not ask.")
@bootstrap_option
def purge(topic: str, group_id: str, bootstrap_servers: str | None, *, yes: bool) -> int:
    """Remove all dead letters of TOPIC and GROUP_ID, brought back or not."""
    if not (yes or is_confirmed(f"remove all dead letters of {topic} and {group_id}?")):
        say("nothing was changed")
        return Exit.FAILED
    with admin_of(bootstrap_servers) as admin:
        count = admin.purge_dead_letters(topic, group_id)
    say(f"removed {counted(count, 'record')}")
    return Exit.DONE


class _Progress:
    """A bar that begins when its length is known, and ends with `stack`."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._done = 0
        self._advance: Callable[[int], object] | None = None

    def at(self, done: int, total: int) -> None:
        """So many letters were looked at."""
        if self._advance is None:
            self._advance = self._stack.enter_context(bar("letters", total))
        self._advance(done - self._done)
        self._done = done


def _matching(pattern: str | None) -> Callable[[DeadLetter], object] | None:
    if pattern is None:
        return None
    try:
        found = re.compile(pattern)
    except re.error as error:
        raise click.UsageError(f"--match is no regular expression: {error}") from error
    return lambda letter: found.search(letter.reason)


def _as_json(letter: DeadLetter) -> dict[str, object]:
    record = letter.record
    return {
        "topic": letter.topic,
        "partition": letter.partition,
        "offset": letter.offset,
        "group_id": letter.group_id,
        "member_id": letter.member_id,
        "attempts": letter.attempts,
        "reason": letter.reason,
        "parked_ms": letter.parked_ms,
        "redriven": letter.redriven,
        **json_record(letter.timestamp_ms, record.key, record.value, letter.headers),
    }


def _text(data: bytes | None) -> str:
    return "" if data is None else data[:80].decode(errors="backslashreplace")
