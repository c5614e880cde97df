"""`produce --format export`: turn the rows that `ringlog export` wrote back into records."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec

from ringlog.client.tables.rows import TOMBSTONE, WHOLE_VALUE, Row, parse_json
from ringlog.client.tables.text import leading_metadata, to_json, without_guard
from ringlog.services.files.blocks import Block
from ringlog.services.files.formats.lines import MAX_RECORD_BYTES, line_error
from ringlog.services.files.json_records import Content

_CELL = re.compile(r'(?:"((?:[^"]++|"")*+)"|([^",]*+))(,|\Z)')
METADATA = frozenset({"_partition", "_offset", "_timestamp", "_key", "_headers"})
EDITED_HINT = "an export must be unchanged; to send its rows as values, give --format csv or jsonl"


def exported_record(form: str, number: int, data: bytes, names: Any) -> Content:  # noqa: ANN401 a row's detail
    """Return the record for a row of "parquet" as JSON, of "jsonl", or of "csv" with its names."""
    try:
        row = _csv_row(names, data) if form == "csv" else parse_json(data)
        if not isinstance(row, dict):
            raise TypeError("it is not an object")
        return _record(row, form)
    except (ValueError, TypeError, LookupError, RecursionError, msgspec.MsgspecError) as error:
        unit = "row" if form == "parquet" else "line"
        raise line_error(
            number, f"is not as ringlog export writes it: {error}", EDITED_HINT, unit
        ) from None


def _csv_row(names: list[str], line: bytes) -> Row:
    cells = list(_cells(line))
    if len(cells) != len(names):
        raise ValueError(f"the header has {len(names)} cells, and this row has {len(cells)}")
    return dict(zip(names, cells, strict=True))


def _record(row: Row, form: str) -> Content:
    names = leading_metadata(list(row))
    is_raw = names[:1] == ["partition"] and row.keys() - names <= {"value", "value_base64"}
    if not (is_raw or (names and all(name.startswith("_") for name in names))):
        if row.keys() >= METADATA:
            raise ValueError("its metadata columns have been reordered or removed")
        return None, _value(row, form), (), None
    own = {name.lstrip("_"): row.pop(name) for name in names}
    if not isinstance(own["offset"], int):  # if every cell is quoted, null looks like empty text
        raise TypeError("its offset is not a number")
    headers = parse_json(str(own["headers"]).encode()) if form == "csv" else own["headers"]
    pairs = [
        (one["name"], _bytes(one, "value", form)) for one in msgspec.convert(headers, list[Row])
    ]
    if is_raw:
        value = _bytes(row, "value", form)
    else:
        value = None if row.pop(TOMBSTONE, False) else _value(row, form)
    time = own["timestamp"] and round(datetime.fromisoformat(own["timestamp"]).timestamp() * 1000)
    return _bytes(own, "key", form), value, tuple(pairs), time


def _bytes(row: Row, name: str, form: str) -> bytes | None:
    if (encoded := row.get(name if form == "parquet" else f"{name}_base64")) is not None:
        return msgspec.convert(encoded, bytes)
    return None if row[name] is None else msgspec.convert(row[name], str).encode()


def _value(row: Row, form: str) -> bytes:
    if form == "csv":
        row = {name: _nested(cell) for name, cell in row.items()}
    filled = [name for name, cell in row.items() if cell is not None or form == "jsonl"]
    if filled == [WHOLE_VALUE]:
        return to_json(row[WHOLE_VALUE])
    if WHOLE_VALUE not in filled:
        row.pop(WHOLE_VALUE, None)
    return to_json(row)


def _nested(cell: object) -> object:
    """Parse a cell that is exactly what an export writes for an array or an object."""
    if isinstance(cell, str) and cell.startswith(("[", "{")):
        with suppress(ValueError):
            if to_json(value := parse_json(cell.encode())) == cell.encode():
                return value
    return cell


def _cells(line: bytes) -> Iterator[object]:
    text, position = line.decode(), 0
    while found := _CELL.match(text, position):
        quoted, plain, comma = found.groups()
        if quoted is not None:
            yield without_guard(quoted.replace('""', '"'))
        else:
            yield parse_json(plain.encode()) if plain else None
        if not comma:
            return
        position = found.end()
    raise ValueError("a quote is misplaced")


def csv_blocks(lists: Iterable[tuple[range, list[bytes]]]) -> Iterator[Block]:
    """Join lines to rows, and yield those below the header. Their detail is the header's names."""
    names: list[str] = []
    row = bytearray()
    quotes = 0
    first = 0
    for numbers, lines in lists:
        rows: dict[int, bytes] = {}
        for number, line in zip(numbers, lines, strict=True):
            first = first if row else number
            row += line + b"\n"
            quotes += line.count(b'"')
            if len(row) > MAX_RECORD_BYTES:
                raise line_error(first, "is too long, or has an unclosed quote", EDITED_HINT)
            if quotes % 2 == 0:
                rows[first] = bytes(row[:-1].removesuffix(b"\r"))
                row.clear()
        if rows and not names:
            try:
                names = msgspec.convert(list(_cells(rows.pop(1))), list[str])
            except (ValueError, msgspec.ValidationError) as error:
                raise line_error(1, f"is no header of an export: {error}", EDITED_HINT) from None
        if len(names) > 1:  # in a single column, an empty line is a null
            rows = {number: text for number, text in rows.items() if text.strip()}
        if rows:
            yield Block(list(rows), list(rows.values()), [names] * len(rows))
    if row:
        raise line_error(first, "has an unclosed quote", EDITED_HINT)
