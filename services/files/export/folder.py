"""The other exports in a file's folder, which are often read together with it."""

import csv
import io
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from ringlog.client.errors import InvalidArgument, some_of
from ringlog.services.files.formats.archives import CODECS, decompressed, kind_of
from ringlog.services.files.formats.lines import as_utf8, chunks_of, with_first_line

if TYPE_CHECKING:
    import pyarrow

MAX_COMPARED = 1_000
TOPIC_MARK = b"ringlog.export"
"""The key in a Parquet file's metadata whose value is the topic that it was exported from."""


def folder_warning(path: Path, form: str, topic: str) -> str:
    """Describe how a new file differs from an earlier export beside it, or return ""."""
    if form == "jsonl":
        return ""  # it has no columns
    own = _columns(path, form, topic)
    for other in _others(path):
        theirs = _columns(other, form, topic)
        if own.keys().isdisjoint(theirs) or list(own.items()) == list(theirs.items()):
            continue
        differences = [
            f"{name!r} is {own.get(name, 'missing')} here and {theirs.get(name, 'missing')} there"
            for name in own | theirs
            if own.get(name) != theirs.get(name)
        ]
        return (
            f"{path.name} does not fit {other.name} in its folder: "
            f"{some_of(differences) if differences else 'their columns are in another order'}; a "
            "tool that reads both must match their columns by name; to keep them the same, give "
            "each export the same --schema FILE"
        )
    return ""


def earlier_schemas(path: Path, topic: str) -> Iterator[pyarrow.Schema]:
    """Yield the schemas of the topic's other Parquet exports beside a file, in order of name."""
    for other in reversed(_others(path)):
        with suppress(ValueError, OSError, InvalidArgument):  # it is not an export
            schema = parquet_schema(other)
            if (schema.metadata or {}).get(TOPIC_MARK) == topic.encode():
                yield schema


def _others(path: Path) -> list[Path]:
    others = (one for one in path.parent.glob(f"*{path.suffix}") if one != path and one.is_file())
    return sorted(others, reverse=True)[:MAX_COMPARED]


def parquet_schema(path: Path) -> pyarrow.Schema:
    """Return the schema of a Parquet file. Raises ValueError or OSError."""
    from ringlog.client.tables.parquet import open_parquet

    with path.open("rb") as file:
        return open_parquet(file).schema_arrow


def csv_header(path: Path) -> list[str]:
    """Return the column names of a CSV file, which may be compressed."""
    with path.open("rb") as file:
        kind, chunks = kind_of(chunks_of(file, lambda _size: None), b"\n")
        chunks = decompressed(chunks, CODECS[kind]) if kind in CODECS else chunks
        head, _ = with_first_line(as_utf8(chunks, None, b"\n"))
    try:
        return next(csv.reader(io.StringIO(head.decode(errors="replace"), newline="")), [])
    except csv.Error as error:
        raise InvalidArgument(f"{path} is not CSV: {error}", hint="name a CSV file") from None


def _columns(path: Path, form: str, topic: str) -> dict[str, str]:
    """Return each column's type. A file that is unreadable or of another topic has none."""
    with suppress(ValueError, OSError, InvalidArgument):
        if form == "csv":
            return dict.fromkeys(csv_header(path), "present")
        from ringlog.client.tables.column_types import is_json_text

        schema = parquet_schema(path)
        if (schema.metadata or {}).get(TOPIC_MARK) in {None, topic.encode()}:
            fields = [part for column in schema for part in column.flatten()]
            return {one.name: "JSON" if is_json_text(one) else str(one.type) for one in fields}
    return {}
