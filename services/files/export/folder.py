"""Tells whether an exported file fits the others in its folder, which are often read as one."""

import csv
import io
from contextlib import suppress
from pathlib import Path

from ringlog.client.errors import InvalidArgument, some_of
from ringlog.services.files.formats.archives import CODECS, decompressed, kind_of
from ringlog.services.files.formats.lines import chunks_of

MAX_COMPARED = 1_000
HEADER_BYTES = 1 << 20
TOPIC_MARK = b"ringlog.export"
"""The key in a Parquet file's metadata whose value is the topic that it was exported from."""


def folder_warning(path: Path, form: str, topic: str) -> str:
    """Describe how a new file differs from an earlier export beside it, or return ""."""
    if form == "jsonl":
        return ""  # it has no columns
    own = _columns(path, form, topic)
    others = (one for one in path.parent.glob(f"*{path.suffix}") if one != path and one.is_file())
    for other in sorted(others, reverse=True)[:MAX_COMPARED]:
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
            "tool that reads both can fail, or round values; give each export the same --schema "
            "FILE, or keep one table with --format delta"
        )
    return ""


def csv_header(path: Path) -> list[str]:
    """Return the column names of a CSV file, which may be compressed."""
    with path.open("rb") as file:
        kind, chunks = kind_of(chunks_of(file, lambda _size: None), b"\n")
        head = b""
        for chunk in decompressed(chunks, CODECS[kind]) if kind in CODECS else chunks:
            head += chunk
            if b"\r\n" in head or len(head) > HEADER_BYTES:
                break
    try:
        return next(csv.reader(io.StringIO(head.decode("utf-8-sig", "replace"), newline="")), [])
    except csv.Error as error:
        raise InvalidArgument(f"{path} is not CSV: {error}", hint="name a CSV file") from None


def _columns(path: Path, form: str, topic: str) -> dict[str, str]:
    """Return each column's type. A file that is unreadable or of another topic has none."""
    with suppress(ValueError, OSError, InvalidArgument):
        if form == "csv":
            return dict.fromkeys(csv_header(path), "present")
        from ringlog.client.tables.column_types import is_json_text
        from ringlog.client.tables.parquet import open_parquet

        with path.open("rb") as file:
            schema = open_parquet(file).schema_arrow
        if (schema.metadata or {}).get(TOPIC_MARK) in {None, topic.encode()}:
            fields = [part for column in schema for part in column.flatten()]
            return {one.name: "JSON" if is_json_text(one) else str(one.type) for one in fields}
    return {}
