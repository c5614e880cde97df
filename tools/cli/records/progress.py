"""What `ringlog produce` says about its inputs: their progress, and how to resume."""

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import click
from click.core import ParameterSource

from ringlog.services.files.input_files import STDIN, InputFiles, ignore
from ringlog.storage import shell
from ringlog.tools.cli.options import named_context
from ringlog.tools.cli.output import bar, counted, escape_text, say

PROGRESS_INTERVAL_S = 10


@contextmanager
def progress(
    inputs: InputFiles, sent: Callable[[], int], *, quiet: bool
) -> Iterator[Callable[[int], object]]:
    """Yield the callback for `inputs.read`. It moves a bar on a terminal, or prints lines."""
    total = None if None in inputs.sizes else sum(filter(None, inputs.sizes))
    is_watched = sys.stderr.isatty()
    is_typed = STDIN in inputs.paths and sys.stdin.isatty()
    if quiet or is_typed or (total is None and not is_watched):  # a pipe may never end
        yield ignore
    elif total is not None and is_watched:
        with bar("sending", total) as advance:
            yield advance
    else:
        yield _ProgressLines(total, sent).advance


@contextmanager
def check_progress(total_bytes: int, *, quiet: bool) -> Iterator[Callable[[int], object]]:
    """Like `progress`, for the check before the first send."""
    if quiet or not total_bytes:
        yield ignore
    elif sys.stderr.isatty():
        with bar("checking", total_bytes) as advance:
            yield advance
    else:
        yield _ProgressLines(total_bytes, None).advance


def resume_advice(inputs: InputFiles, needed: Callable[[], list[str]]) -> Callable[[int], str]:
    """Return a function that says how to continue after a number of records.

    `needed` returns the options without which the command would stop at the same row.
    """
    # The name of any other pipe, such as /dev/fd/63, means nothing in a later command.
    sizes = zip(inputs.paths, inputs.sizes, strict=True)
    is_repeatable = all(size is not None or path == STDIN for path, size in sizes)
    action = "pipe the same input to" if STDIN in inputs.paths else "run"
    commands = {
        form: _command_around_skip(inputs.arguments, form or inputs.options.form)
        for form in (None, "csv", "export")
    }

    def advice(skip: int) -> str:
        # Without a format, `--skip 1` is refused as an attempt to skip the header row.
        before, after = map(shell.join, commands[inputs.csv_kind() if skip == 1 else None])
        added = shell.join([*needed(), "--skip", str(skip)])
        # `say` escapes control characters, which would change the command.
        if is_repeatable and escape_text(before + after) == before + after:
            return f"to resume, {action}: {before} {added} {after}".rstrip()
        return f"to resume, send the same input with {added}"

    return advice


def command_with_format(inputs: InputFiles, form: str | None) -> str:
    """Return the running command with another `--format`, or with none."""
    before, after = _command_around_skip(inputs.arguments, form)
    return shell.join(before + after)


class _ProgressLines:
    def __init__(self, total_bytes: int | None, sent: Callable[[], int] | None) -> None:
        """Without `sent`, the lines are about the check."""
        self._total_bytes = total_bytes
        self._sent = sent
        self._read_bytes = 0
        self._due_s = time.monotonic() + PROGRESS_INTERVAL_S

    def advance(self, size_bytes: int) -> None:
        self._read_bytes += size_bytes
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + PROGRESS_INTERVAL_S
            share = f" ({self._read_bytes / self._total_bytes:.0%})" if self._total_bytes else ""
            done = f"{self._read_bytes / 1e6:,.0f} MB{share}"
            if self._sent is None:
                say(f"checked {done}")
            else:
                say(f"read {done}, {counted(self._sent(), 'record')} so far")


def _command_around_skip(paths: Sequence[str], form: str | None) -> tuple[list[str], list[str]]:
    """Return the words of the running command that go before `--skip N`, and those after it."""
    context = click.get_current_context()
    values = {**context.params, "credentials": os.environ.get("RINGLOG_CREDENTIALS")}
    if named := named_context():
        values["context"] = named.name
    files = [f"./{path}" if path.startswith("-") and path != STDIN else path for path in paths]
    topic = context.params["topic"]
    words: list[str] = []
    for option in context.command.params:
        name = option.name or ""
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        is_replaced = name in {"skip", "paths", "form"}
        if name == "form" and form:
            words += ["--format", form]
        if isinstance(option, click.Option) and is_given and not is_replaced:
            for value in values[name] if option.multiple else [values[name]]:
                if not option.is_flag:
                    words += [option.opts[0], str(value)]
                else:
                    words.append(option.opts[0] if value else option.secondary_opts[0])
    # The variable may have been set for this command alone, and the default is another cluster.
    servers = os.environ.get("RINGLOG_BOOTSTRAP_SERVERS")
    if servers and values["bootstrap_servers"] is None:
        words += ["-b", servers]
    if topic.startswith("-"):
        return ["ringlog", "produce", *words], ["--", topic, *files]
    return ["ringlog", "produce", topic, *files, *words], []
