"""The inputs of `ringlog produce`: reading them in turn, their progress, and how to resume."""

import dataclasses
import errno
import os
import shlex
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click
from click.core import ParameterSource

from ringlog.client.errors import InvalidArgument, RinglogError, reworded
from ringlog.tools.cli.output import bar, counted, escape_text, say
from ringlog.tools.cli.records.input_formats import InputFormat, Rows

STDIN = "-"
PROGRESS_INTERVAL_S = 10


class InputFiles:
    """Files or standard input. Each has its own format and header row, and `--skip` spans all."""

    def __init__(self, paths: Sequence[str], options: InputFormat) -> None:
        """Raises an error for a missing input, and for one of several whose start is unreadable."""
        self.paths = paths or [STDIN]
        self._options = options
        self._sizes = [_size_of(path) for path in self.paths]
        self._current = ""
        if len(self.paths) > 1:
            self._check_starts()

    def _check_starts(self) -> None:
        layouts: dict[tuple[str, ...], str] = {}
        for path, size in zip(self.paths, self._sizes, strict=True):
            if path == STDIN or size is None:
                continue  # it can be read only once
            reader = dataclasses.replace(self._options, skip=0, warn=_ignore)
            try:
                with _opened(path) as stream:
                    next(reader.rows(stream, _ignore).entries, None)
            except RinglogError as error:
                raise reworded(error, about=path) from None
            if reader.csv_columns and not reader.csv_as_json:
                layouts.setdefault(reader.csv_columns, path)
        if len(layouts) > 1:
            first, second, *_ = layouts.values()
            raise InvalidArgument(
                f"{first} and {second} have different header rows, which are not sent",
                hint="add --csv-as-json, or send each file by itself",
            )
        if len(set(self.paths)) < len(self.paths):
            self._options.warn("a file is named more than once, and is sent each time")

    def read(self, on_read: Callable[[int], object]) -> Iterator[tuple[str, Rows]]:
        """Yield each input's path and rows. Exhaust the rows before you take the next input."""
        skip = self._options.skip
        for path in self.paths:
            self._current = path if len(self.paths) > 1 else ""
            reader = dataclasses.replace(self._options, skip=skip, warn=self._warn)
            with _opened(path) as stream:
                yield path, reader.rows(stream, on_read)
            skip -= reader.skipped
        self._current = ""
        if skip:
            found = counted(self._options.skip - skip, "record")
            raise InvalidArgument(
                f"--skip is {self._options.skip}, but the input has only {found}",
                hint="give the same input and options as in the run that you are resuming",
            )

    def _warn(self, text: str) -> None:
        self._options.warn(f"{self._current}: {text}" if self._current else text)

    def located(self, error: RinglogError) -> RinglogError:
        """Add the name of the input that is being read to an error, if there are several."""
        return reworded(error, about=self._current)

    @contextmanager
    def progress(
        self, sent: Callable[[], int], *, quiet: bool
    ) -> Iterator[Callable[[int], object]]:
        """Yield the function for `read`. It moves a bar on a terminal, or else prints lines."""
        total = None if None in self._sizes else sum(filter(None, self._sizes))
        is_watched = sys.stderr.isatty()
        is_typed = STDIN in self.paths and sys.stdin.isatty()
        if quiet or is_typed or (total is None and not is_watched):  # a pipe may never end
            yield _ignore
        elif total is not None and is_watched:
            with bar("sending", total) as advance:
                yield advance
        else:
            yield _ProgressLines(total, sent).advance

    def resume_advice(self) -> Callable[[int], str]:
        """Return a function that says how to continue after a number of records."""
        before, after = map(shlex.join, _command_around_skip(self.paths))
        # `say` escapes control characters, which would change the command.
        is_repeatable = STDIN not in self.paths and None not in self._sizes
        is_printable = escape_text(before + after) == before + after
        if not (is_repeatable and is_printable):
            return "to resume, send the same input with --skip {}".format
        return lambda skip: f"to resume, run: {before} --skip {skip} {after}".rstrip()


class _ProgressLines:
    def __init__(self, total_bytes: int | None, sent: Callable[[], int]) -> None:
        self._total_bytes = total_bytes
        self._sent = sent
        self._read_bytes = 0
        self._due_s = time.monotonic() + PROGRESS_INTERVAL_S

    def advance(self, size_bytes: int) -> None:
        self._read_bytes += size_bytes
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + PROGRESS_INTERVAL_S
            share = f" ({self._read_bytes / self._total_bytes:.0%})" if self._total_bytes else ""
            records = counted(self._sent(), "record")
            say(f"read {self._read_bytes / 1e6:,.0f} MB{share}, {records} so far")


def _command_around_skip(paths: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words of the running command that go before `--skip N`, and those after it."""
    context = click.get_current_context()
    values = {**context.params, "credentials": os.environ.get("RINGLOG_CREDENTIALS")}
    files = [f"./{path}" if path.startswith("-") else path for path in paths]
    topic = context.params["topic"]
    words: list[str] = []
    for option in context.command.params:
        name = option.name or ""
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if isinstance(option, click.Option) and is_given and name not in {"skip", "paths"}:
            for value in values[name] if option.multiple else [values[name]]:
                words += [option.opts[0]] if option.is_flag else [option.opts[0], str(value)]
    # The variable may have been set for this command alone, and the default is another cluster.
    servers = os.environ.get("RINGLOG_BOOTSTRAP_SERVERS")
    if servers and values["bootstrap_servers"] is None:
        words += ["-b", servers]
    if topic.startswith("-"):
        return ["ringlog", "produce", *words], ["--", topic, *files]
    return ["ringlog", "produce", topic, *files, *words], []


def _ignore(_value: object) -> None:
    pass


@contextmanager
def _opened(path: str) -> Iterator[BinaryIO]:
    if path == STDIN:
        yield sys.stdin.buffer
    else:
        with Path(path).open("rb") as stream:
            yield stream


def _size_of(path: str) -> int | None:
    """Return the size of a regular file in bytes, or None for a pipe or terminal."""
    if path == STDIN and sys.stdin is None:
        raise InvalidArgument(
            "standard input is closed", hint="use --file, or pipe records to the command"
        )
    status = os.fstat(sys.stdin.fileno()) if path == STDIN else Path(path).stat()
    if stat.S_ISDIR(status.st_mode):
        problem = f"Is a directory; name the files in it, as in {shlex.quote(path.rstrip('/'))}/*"
        raise IsADirectoryError(errno.EISDIR, problem, path)
    return status.st_size if stat.S_ISREG(status.st_mode) else None
