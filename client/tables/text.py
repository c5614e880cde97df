"""Rows as lines of JSON or CSV."""

import base64
import json
import math
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import NoneType
from typing import Any

import msgspec

from ringlog.client.record import Record
from ringlog.client.tables.rows import Row, parse_json

METADATA_COLUMNS = ("partition", "offset", "timestamp", "key", "key_base64", "headers")
RECORD_COLUMNS = (*METADATA_COLUMNS, "value", "value_base64")
"""Every name that `record_row` may use."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_encode = msgspec.json.Encoder(decimal_format="number").encode
_encode_lines = msgspec.json.Encoder(decimal_format="number").encode_lines
_FORMULA = re.compile(r"[\t\r\n]|[\s\x00\ufeff]*[-=+@\uff0d\uff1d\uff0b\uff20]")
_RISKY_START = re.compile(r"[-=+@\s\x00\ufeff\uff0d\uff1d\uff0b\uff20]")
"""Each character with which `_FORMULA` can begin."""
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")


def to_json(value: object) -> bytes:
    """Encode a parsed value, with NaN and the infinities as Python's `json` writes them."""
    try:
        data = _encode(value)
    except UnicodeEncodeError, RecursionError:
        return _encode_by_parts(value)
    # msgspec writes those numbers as null.
    return _encode_by_parts(value) if b"null" in data and not _is_finite(value) else data


def is_bare_text(value: object) -> bool:
    """Return True for a string that needs no quotes among JSON, since it is not JSON itself."""
    if not isinstance(value, str):
        return False
    try:
        parse_json(value.encode())
    except ValueError, ArithmeticError, RecursionError:
        return True
    return False


def _json_texts(values: Sequence[object]) -> list[str]:
    """Return the text of `to_json` for each value."""
    with suppress(UnicodeEncodeError, RecursionError):
        data = _encode_lines(values)
        if b"null" not in data or _is_finite(values):
            return data.decode().split("\n")[:-1]
    return [to_json(value).decode() for value in values]


def _is_finite(value: object) -> bool:
    left = [value]
    for one in left:
        if isinstance(one, float):
            if not math.isfinite(one):
                return False
        elif isinstance(one, (dict, list, tuple)):
            left += one.values() if isinstance(one, dict) else one
    return True


def _encode_by_parts(value: object) -> bytes:
    """Encode any depth, any float, and half a surrogate pair, which stays an escape."""
    parts = []
    left = [value]
    while left:
        one = left.pop()
        if isinstance(one, bytes):  # punctuation, since parsed values have no bytes
            parts.append(one)
        elif isinstance(one, dict):
            members = [part for name, item in one.items() for part in (b",", name, b":", item)]
            left += reversed([b"{", *members[1:], b"}"])
        elif isinstance(one, list | tuple):
            left += reversed([b"[", *[part for item in one for part in (b",", item)][1:], b"]"])
        elif isinstance(one, str) or not _is_finite(one):
            parts.append(json.dumps(one, ensure_ascii=False).encode(errors="backslashreplace"))
        else:
            parts.append(_encode(one))
    return b"".join(parts)


def key_of(value: object) -> bytes | None:
    """Return the key for one cell, which holds bytes or one of JSON's types."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, float) and value.is_integer():
        # One missing id makes pandas store all as floats, which must not change their partitions.
        value = int(value)
    return value.encode() if isinstance(value, str) else msgspec.json.encode(value)


def leading_metadata(names: list[str]) -> list[str]:
    """Return the first names of an exported row if they are those of its metadata."""
    plain = [name.lstrip("_") for name in names[: len(METADATA_COLUMNS)]]
    for absent in ("", "key", "key_base64"):
        wanted = [name for name in METADATA_COLUMNS if name != absent]
        if plain[: len(wanted)] == wanted:
            return names[: len(wanted)]
    return []


def without_guard(text: str) -> str:
    """Remove the `'` that `CsvLines` puts before a formula, and once put before a lone `-`."""
    return text[1:] if text.startswith("'") and (text == "'-" or _is_formula(text[1:])) else text


def _is_formula(text: str) -> bool:
    return bool(_FORMULA.match(text)) and text != "-" and not _NEGATIVE_NUMBER.fullmatch(text)


def metadata_row(record: Record) -> Row:
    """Return all of a record but its topic and value."""
    return {
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": None if record.timestamp < 0 else _time_text(record.timestamp),
        **bytes_field("key", record.key),
        "headers": [{"name": name, **bytes_field("value", data)} for name, data in record.headers],
    }


@lru_cache(maxsize=16)  # neighbours often have the same time
def _time_text(time_ms: int) -> str:
    time = _EPOCH + timedelta(milliseconds=time_ms)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def record_lines(records: Iterable[Record]) -> bytes:
    """Return each `record_row` as a line of JSON."""
    return _encode_lines(map(record_row, records))


def record_row(record: Record) -> Row:
    """Return a record with its value unparsed."""
    row = metadata_row(record)
    row |= bytes_field("value", record.value)
    return row


def bytes_field(name: str, data: bytes | None) -> dict[str, str | None]:
    """Return bytes as text under `name`, or under `<name>_base64` if they are not UTF-8."""
    if data is None:
        return {name: None}
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


class CsvLines:
    """Formats lines as in RFC 4180.

    Text is always quoted, so that null differs from an empty string, and 1 from "1".
    """

    def __init__(self, *, guards_formulas: bool = True) -> None:
        self._guards_formulas = guards_formulas
        self.guarded = 0
        """The number of cells that got a leading `'`, as a spreadsheet might run them."""

    def line(self, cells: Iterable[object]) -> bytes:
        """Return one line, with its line break."""
        return (",".join(map(self._cell, cells)) + "\r\n").encode()

    def lines(self, rows: Sequence[Sequence[object]]) -> bytes:
        """Return the `line` of each row. All have the same number of cells, and at least one."""
        columns = map(self._column, zip(*rows, strict=True))
        return "\r\n".join([*map(",".join, zip(*columns, strict=True)), ""]).encode()

    def _column(self, values: Sequence[Any]) -> list[str]:
        """Format cells together if they are of one kind, as those of a column usually are."""
        kinds = set(map(type, values))
        if NoneType in kinds:
            filled = iter(self._column([one for one in values if one is not None]))
            return ["" if one is None else next(filled) for one in values]
        if kinds <= {int, float, bool}:
            return _json_texts(values)
        if kinds <= {list, dict}:
            return _quoted(_json_texts(values))
        if kinds == {str} and not _RISKY_START.search("".join({one[0] for one in values if one})):
            return _quoted(values)
        return list(map(self._cell, values))

    def _cell(self, value: object) -> str:
        if value is None:
            return ""
        if isinstance(value, str):
            text = value
            if self._guards_formulas and _is_formula(text):
                text = f"'{text}"
                self.guarded += 1
        else:
            text = to_json(value).decode()
            if text[0] not in "[{":
                return text
        return '"' + text.replace('"', '""') + '"'


def _quoted(texts: Sequence[str]) -> list[str]:
    escaped = [text.replace('"', '""') if '"' in text else text for text in texts]
    return [f'"{text}"' for text in escaped]
