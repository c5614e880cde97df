"""Find the data files of a folder, and the fields in their paths, such as `country=NO/`.

The rules are those of pyarrow's datasets with Hive partitioning. They are written out here, so that
a folder of text files needs no extra.
"""

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

import msgspec

from ringlog.client.errors import InvalidArgument
from ringlog.client.tables.cell_types import typed
from ringlog.services.files.formats.archives import is_avro_file

ROTATION_SUFFIX = re.compile(r"[._-][0-9][0-9._:T-]*$")
NO_FIELDS_HINT = "add --no-folder-fields to send the rows without the fields of their folders"
_NULL = "__HIVE_DEFAULT_PARTITION__"
_TABLE_SUFFIXES = {".parquet", ".parq", ".pq", ".csv", ".tsv", ".json", ".jsonl", ".ndjson"}
_TABLE_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}

CsvHeader = tuple[str, tuple[str, ...]]
"""A separator, and the names of the columns."""


class PathField(NamedTuple):
    """The value that a folder's name gives to all rows below it."""

    json: bytes
    text: str
    """What a key or a time is made of. It is empty for null."""
    kind: str
    """The type of the field in all folders."""
    fits: bool = True
    """False if the value is a string, because it does not fit the type of a job's earlier runs."""


class InputFile(NamedTuple):
    """One input of `ringlog produce`."""

    path: str
    name: str
    """What a job knows it by. It stays the same when the named folder is moved."""
    fields: Mapping[str, PathField]
    header: CsvHeader | None = None
    """That of its log, which applies if the file has no header row."""


def uncompressed(path: str) -> str:
    """Return a file's name without the suffix of its compression."""
    return re.sub(r"(?i)\.(gz|gzip|bz2|xz|zst|zstd)$", "", path)


def data_suffix(path: str) -> str:
    """Return a file name's suffix, without those of its rotation and compression."""
    return Path(ROTATION_SUFFIX.sub("", uncompressed(path)).lower()).suffix


def field_folders(folder: Path) -> list[str]:
    """Return the `name=value` parts at the end of a folder's path."""
    parts = Path(os.path.normpath(folder.absolute())).parts
    return list(takewhile(lambda part: "=" in part, reversed(parts)))[::-1]


def files_of(argument: str, *, reads_avro: bool) -> list[InputFile]:
    """Return a named file, or a folder's data files in order. Raises InvalidArgument or OSError."""
    folder = Path(argument)
    if argument in {"-", ""} or not folder.is_dir():
        return [InputFile(argument, "/".join([*field_folders(folder.parent), folder.name]), {})]
    paths = list(_walk(folder, ()))
    # The suffix alone does not make a table: a file of lines with that name is sent as lines.
    has_avro = reads_avro and any(
        is_avro_file(path) for path in paths if data_suffix(path.name) == ".avro"
    )
    _check_kinds(paths, _TABLE_SUFFIXES | {".avro"} if has_avro else _TABLE_SUFFIXES)
    above = field_folders(folder)
    return [
        InputFile(
            path=str(path) if str(path) != "-" else "./-",
            name="/".join([*above, *path.relative_to(folder).parts]),
            fields={},
        )
        for path in paths
    ]


def path_fields(
    paths: Sequence[Path], types: Mapping[str, str], earlier: Mapping[str, str], *, pads: bool
) -> list[dict[str, PathField]]:
    """Return the fields in each path. Raises InvalidArgument.

    A field has the type that the user gave in `types`, or else that of a job's `earlier` runs.
    With `pads`, a number may have leading zeros, which it loses.
    """
    texts = list(map(texts_of, paths))
    values = {
        name: _typed_values(
            name, {one.get(name) for one in texts}, types.get(name), earlier.get(name), pads=pads
        )
        for name in dict.fromkeys(name for one in texts for name in one)
    }
    return [{name: values[name][own.get(name)] for name in values} for own in texts]


def _walk(folder: Path, parents: tuple[Path, ...]) -> Iterator[Path]:
    if (real := folder.resolve()) in parents:
        raise InvalidArgument(f"{folder} is a link to a folder above it", hint="remove the link")
    for path in sorted(folder.iterdir(), key=lambda one: natural_order(one.name)):
        if path.name in _TABLE_LOGS:
            raise InvalidArgument(
                f"{folder} is a {_TABLE_LOGS[path.name]} table, whose files also hold deleted rows",
                hint="read it with its own library, and pass the result to send_table",
            )
        if path.name.startswith((".", "_")):
            continue
        if path.is_dir():
            yield from _walk(path, (*parents, real))
        elif path.is_file():
            yield path
        else:
            raise InvalidArgument(
                f"{path} is a broken link, or not a regular file", hint="move it out of the folder"
            )


def natural_order(name: str) -> tuple[list[str | int], str]:
    """Sort numbers by value, so that `month=2` comes before `month=10`."""
    pieces = re.split(r"([0-9]+)", name)
    return [int(piece) if at % 2 else piece for at, piece in enumerate(pieces)], name


def _check_kinds(paths: list[Path], table_suffixes: set[str]) -> None:
    """Refuse a README or a partial download among tables, whose lines would become records."""
    others = [path for path in paths if data_suffix(path.name) not in table_suffixes]
    # A rotated table may stand among tables, but also among logs.
    if any(Path(uncompressed(path.name)).suffix.lower() in table_suffixes for path in paths):
        for path in others:
            if path.stat().st_size:
                raise InvalidArgument(
                    f"{path} is not named like the data files beside it",
                    hint="move it out of the folder, begin its name with _, or name the files",
                )


def texts_of(path: Path) -> dict[str, str | None]:
    """Return the fields in the names of a file's folders."""
    texts = {}
    for part in path.parent.parts:
        if "=" in part:
            try:
                name, text = (unquote(one.encode(), errors="strict") for one in part.split("=", 1))
            except UnicodeError:
                raise InvalidArgument(f"the name {part!r} is not UTF-8", hint="rename it") from None
            texts[name] = None if text == _NULL else text
    return texts


def _typed_values(
    name: str, texts: set[str | None], given: str | None, earlier: str | None, *, pads: bool
) -> dict[str | None, PathField]:
    present = sorted(text for text in texts if text is not None)
    kind = given or earlier or inferred_type(present, pads=pads)
    values: dict[str | None, PathField] = {None: PathField(b"null", "", kind)}
    for text in present:
        try:
            value = typed(text, kind)
            if kind == "int" and not (given or pads) and str(value) != text:
                raise ValueError(text)
        except ValueError as error:
            if given is None:
                values[text] = PathField(msgspec.json.encode(text), text, kind, fits=False)
                continue
            problem = f"the folder {name}={text} does not fit --column-type"
            raise InvalidArgument(problem, hint=str(error)) from None
        values[text] = PathField(
            msgspec.json.encode(value), str(value) if type(value) is int else text, kind
        )
    return values


def inferred_type(texts: Iterable[str], *, pads: bool) -> str:
    """Return the type of a field that has these values."""
    fits = (_is_int32(text) and (pads or str(int(text)) == text) for text in texts)
    return "int" if all(fits) else "string"


def _is_int32(text: str) -> bool:
    return bool(re.fullmatch(r"-?[0-9]+", text)) and -(2**31) <= int(text) < 2**31


def members(fields: Mapping[str, PathField]) -> bytes:
    """Return fields as the inside of a JSON object."""
    return b",".join(msgspec.json.encode(name) + b":" + one.json for name, one in fields.items())


def with_members(row: bytes, added: bytes) -> bytes:
    """Add the result of `members` to a JSON object."""
    if not added:
        return row
    start = row.rstrip()[:-1].rstrip()
    return b"%b%b%b}" % (start, b"" if start.endswith(b"{") else b",", added)
