"""The inputs of `ringlog produce`: find them, and read them in turn."""

import dataclasses
import os
import stat
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from ringlog.client.errors import InvalidArgument, RinglogError, reworded
from ringlog.services.files.blocks import Rows
from ringlog.services.files.folders import InputFile, files_of, path_fields
from ringlog.services.files.formats.archives import DamagedArchive
from ringlog.services.files.formats.input_formats import InputFormat

STDIN = "-"


class InputFiles:
    """Files, folders or standard input. Each file has its own format, and `--skip` spans all."""

    def __init__(self, arguments: Sequence[str], options: InputFormat) -> None:
        """Raises an error for a missing input."""
        self.arguments = arguments or [STDIN]
        self.options = options
        self._current = ""
        self._warned: set[tuple[str, str]] = set()
        self.folders = [one for one in arguments if one not in {STDIN, ""} and Path(one).is_dir()]
        self._take(self.find_files({}))

    def _take(self, files: list[InputFile]) -> None:
        self.files = files
        self.paths = [file.path for file in self.files]
        self.sizes = [_size_of(path) for path in self.paths]
        self._names_files = len(self.paths) > 1 or bool(self.folders)

    def drop_repeats(self) -> None:
        """Keep each file only where it is first named, unless its folders give it other fields."""
        first: dict[object, InputFile] = {}
        for file in self.files:
            identity = (os.path.realpath(file.path), *file.fields.values())
            if first.setdefault(identity, file) is not file:
                self.options.warn(f"{file.path} is named more than once, and is sent once")
        self._take(list(first.values()))

    def find_files(self, earlier_types: Mapping[str, str]) -> list[InputFile]:
        """Return the files that the arguments stand for now, with the fields in their paths."""
        options = self.options
        groups = [files_of(one, reads_avro=not options.keeps_bytes) for one in self.arguments]
        if options.folder_fields is False:
            return [file for group in groups for file in group]
        if options.folder_fields or not options.is_earlier_job:
            files = [file for group in groups for file in group]
            return self._with_fields(files, "", earlier_types)
        # Such a job has fields only from below each folder that it names.
        return [
            file
            for argument, group in zip(self.arguments, groups, strict=True)
            for file in self._with_fields(group, argument, earlier_types)
        ]

    def _with_fields(
        self, files: list[InputFile], above: str, earlier_types: Mapping[str, str]
    ) -> list[InputFile]:
        paths = [Path(os.path.normpath(file.path)) for file in files]
        if above:
            paths = [path.relative_to(os.path.normpath(above)) for path in paths]
        types = self.options.column_types
        found = path_fields(paths, types, earlier_types, pads=self.options.is_earlier_job)
        return [file._replace(fields=own) for file, own in zip(files, found, strict=True)]

    def kinds(self) -> list[str]:
        """Return the format of each file, as far as its name and the options tell."""
        return [self.reader(file).kind for file in self.files]

    def csv_kind(self) -> str | None:
        """Return "csv" or "export" if all inputs are named as CSV, and have that one format."""
        if self.options.form is not None or set(self.kinds()) != {"csv"}:
            return None
        kinds = set()
        for file, size in zip(self.files, self.sizes, strict=True):
            reader = self.reader(file, is_silent=True)
            if file.path != STDIN and size is not None:
                # An error is reported when the file is sent.
                with suppress(RinglogError, OSError), _opened(file.path) as stream:
                    reader.rows(stream, ignore)
            kinds.add(reader.kind)
        return kinds.pop() if len(kinds) == 1 else None

    def check_for_job(self) -> None:
        """Raise InvalidArgument unless a later run can recognize each input."""
        if STDIN in self.paths or None in self.sizes:
            raise InvalidArgument(
                "--job needs files or a folder, since a pipe cannot be read again",
                hint="save the input in a file",
            )
        seen: dict[str, InputFile] = {}
        for file in self.files:
            if (other := seen.setdefault(file.name, file)) is not file:
                raise InvalidArgument(
                    f"the job would know both {other.path} and {file.path} as {file.name!r}",
                    hint="name one folder that holds both, or use a job for each",
                )

    def reader(self, file: InputFile, skip: int = 0, *, is_silent: bool = False) -> InputFormat:
        """Return a copy of the options for reading one file."""
        warn = ignore if is_silent else partial(self._warn, file.path)
        return dataclasses.replace(
            self.options,
            skip=skip,
            warn=warn,
            path=file.path,
            path_fields=file.fields,
            log_header=file.header,
        )

    def check_starts(self, files: Sequence[InputFile], *, allows_damage: bool = False) -> None:
        """Raise an error if the start of one of several files is unreadable."""
        if len(files) < 2:
            return
        layouts: dict[tuple[str, ...], str] = {}
        for file in files:
            if file.path == STDIN or _size_of(file.path) is None:
                continue  # it can be read only once
            reader = self.reader(file, is_silent=True)
            try:
                with _opened(file.path) as stream:
                    next(reader.rows(stream, ignore).blocks, None)
            except RinglogError as error:
                if allows_damage and isinstance(error, DamagedArchive):
                    continue
                raise reworded(error, about=file.path) from None
            if reader.csv_columns and reader.kind == "csv-text":
                layouts.setdefault(reader.csv_columns, file.path)
        if len(layouts) > 1:
            first, second, *_ = layouts.values()
            raise InvalidArgument(
                f"{first} and {second} have different header rows, which are not sent",
                hint="use --format csv, or send each file by itself",
            )

    def read(
        self, on_read: Callable[[int], object], to_check: Sequence[InputFile] = ()
    ) -> Iterator[tuple[str, Rows]]:
        """Yield each input's path and rows. Exhaust the rows before you take the next input.

        With `to_check`, read only those regular files, and leave them ready to be read again.
        """
        skip = self.options.skip
        for file in to_check or self.files:
            self._current = file.path if self._names_files else ""
            reader = self.reader(file, skip)
            with _opened(file.path) as stream:
                start = stream.tell() if to_check else 0
                yield file.path, reader.rows(stream, on_read)
                if to_check:  # standard input may be a regular file
                    stream.seek(start)
            skip -= reader.skipped
        self._current = ""
        if skip:
            count = self.options.skip - skip
            found = "1 record" if count == 1 else f"{count} records"
            raise InvalidArgument(
                f"--skip is {self.options.skip}, but the input has only {found}",
                hint="give the same input and options as in the run that you are resuming",
            )

    def _warn(self, path: str, text: str) -> None:
        warning = ("" if self.folders else path, text)  # a folder can have thousands of files
        if warning not in self._warned:
            self._warned.add(warning)
            self.options.warn(f"{path}: {text}" if self._names_files else text)

    def located(self, error: RinglogError) -> RinglogError:
        """Add the name of the input that is being read to an error, if there are several."""
        return reworded(error, about=self._current)


def ignore(_value: object) -> None:
    """Do nothing with a warning or a report of progress."""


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
    return status.st_size if stat.S_ISREG(status.st_mode) else None
