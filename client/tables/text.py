"""Rows as lines of JSON or CSV."""

import base64
import math
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

import msgspec

from ringlog.client.record import Record
from ringlog.client.tables.rows import Row

METADATA_COLUMNS = ("partition", "offset", "timestamp", "key", "key_base64", "headers")
RECORD_COLUMNS = (*METADATA_COLUMNS, "value", "value_base64")
"""Every name that `record_row` may use."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_encode = msgspec.json.Encoder(decimal_format="number").encode
_FORMULA = re.compile(r"[\t\r\n]|[\s\x00\ufeff]*[-=+@\uff0d\uff1d\uff0b\uff20]")
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")


def to_json(value: object) -> bytes:
    """Encode a parsed value, with NaN and the infinities as Python's `json` writes them."""
    data = _encode(value)
    # msgspec writes those numbers as null.
    return _encode(_with_literals(value)) if b"null" in data else data


def _with_literals(value: object) -> object:
    if isinstance(value, dict):
        return {name: _with_literals(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_with_literals(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return msgspec.Raw(repr(value).replace("nan", "NaN").replace("inf", "Infinity"))
    return value


def metadata_row(record: Record) -> Row:
    """Return all of a record but its topic and value."""
    time = None if record.timestamp < 0 else _EPOCH + timedelta(milliseconds=record.timestamp)
    return {
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": time and time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        **bytes_field("key", record.key),
        "headers": [{"name": name, **bytes_field("value", data)} for name, data in record.headers],
    }


def record_row(record: Record) -> Row:
    """Return a record with its value unparsed."""
    return metadata_row(record) | bytes_field("value", record.value)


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

    Text is always quoted, so that null differs from an empty string, and 1 from "1". The `csv`
    module can do that only from Python 3.12 on.
    """

    def __init__(self, *, guards_formulas: bool = True) -> None:
        self._guards_formulas = guards_formulas
        self.guarded = 0
        """The number of cells that got a leading `'`, as a spreadsheet might run them."""

    def line(self, cells: Iterable[object]) -> bytes:
        """Return one line, with its line break."""
        return (",".join(map(self._cell, cells)) + "\r\n").encode()

    def _cell(self, value: object) -> str:
        if value is None:
            return ""
        if isinstance(value, str):
            text = value
            is_formula = _FORMULA.match(text) and not _NEGATIVE_NUMBER.fullmatch(text)
            if is_formula and self._guards_formulas:
                text = f"'{text}"
                self.guarded += 1
        else:
            text = to_json(value).decode()
            if text[0] not in "[{":
                return text
        return '"' + text.replace('"', '""') + '"'
