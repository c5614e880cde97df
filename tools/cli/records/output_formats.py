"""Format records for `ringlog consume`: raw values, JSON lines or a template."""

import os
import sys
import time
from collections.abc import Callable
from string import Formatter

from msgspec.structs import replace

from ringlog.client import Record
from ringlog.client.errors import InvalidArgument
from ringlog.services.files.json_records import json_record
from ringlog.tools.cli.options import parse_separator
from ringlog.tools.cli.output import escape_bytes, json_line, say, timestamp_text

FormatRecord = Callable[[Record], bytes]

_MAX_WARNINGS = 20
_FIELDS: dict[str, FormatRecord] = {
    "topic": lambda record: record.topic.encode(),
    "partition": lambda record: b"%d" % record.partition,
    "offset": lambda record: b"%d" % record.offset,
    "timestamp": lambda record: b"%d" % record.timestamp,
    "time": lambda record: timestamp_text(record.timestamp).encode(),
    "key": lambda record: record.key or b"",
    "value": lambda record: record.value or b"",
    "headers": lambda record: b",".join(
        name.encode() + b"=" + (value or b"") for name, value in record.headers
    ),
}
_TEMPLATE_HINT = (
    f"valid fields: {' '.join(f'{{{name}}}' for name in _FIELDS)} {{header.NAME}}; "
    "write {{ and }} for braces"
)


def value_writer(end: bytes, separator: bytes | None) -> FormatRecord:
    """Return a formatter that writes the value, preceded by the key if there is a `separator`."""
    shown = _escaper()

    def write(record: Record) -> bytes:
        value = shown(record.value or b"")
        if separator is None:
            return value + end
        return shown(record.key or b"") + separator + value + end

    return write


def with_null_marker(write: FormatRecord, marker: str) -> FormatRecord:
    """Return a formatter like `write` that shows a null value as `marker`."""
    value = os.fsencode(marker)
    return lambda record: write(replace(record, value=value) if record.value is None else record)


def with_schemas(write: FormatRecord, url: str) -> FormatRecord:
    """Return a formatter like `write` that shows Avro and JSON Schema as JSON.

    It waits while the registry is unavailable. What cannot be decoded is written unchanged.
    """
    from ringlog.schemas import SchemaRegistry, readable

    convert, reported = readable.Readable(SchemaRegistry(url)), set[str]()
    convert.registry.call("GET", "schemas", "types")  # fail at once if the URL or login is wrong

    def formatted(record: Record) -> bytes:
        while True:
            shown, error = convert(record)
            is_outage = isinstance(error, ConnectionError)
            if error and str(error) not in reported and len(reported) < _MAX_WARNINGS:
                reported.add(str(error))
                how = "waits for its schema" if is_outage else "is written unchanged"
                say(f"{record.topic}-{record.partition}, offset {record.offset} {how}: {error}")
            if not is_outage:
                return write(shown)
            time.sleep(1)

    return formatted


def write_json(record: Record) -> bytes:
    """Format a record as one line of JSON."""
    row: dict[str, object] = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        **json_record(record.timestamp, record.key, record.value, record.headers),
    }
    return json_line(row).encode()


def template_writer(template: str, end: bytes) -> FormatRecord:
    """Return a formatter that fills in a template such as `{offset} {value}`."""
    try:
        pieces = list(Formatter().parse(template))
    except ValueError as error:
        raise InvalidArgument(f"--template: {error}", hint=_TEMPLATE_HINT) from None
    parts = [
        (
            parse_separator(text, "--template") if text else b"",
            None if name is None else _field(f"{name}!{flag}" if flag else name, spec),
        )
        for text, name, spec, flag in pieces
    ]
    if not any(field for _, field in parts):
        raise InvalidArgument(f"--template {template!r} has no field", hint=_TEMPLATE_HINT)
    shown = _escaper()

    def write(record: Record) -> bytes:
        return b"".join(text + shown(get(record)) if get else text for text, get in parts) + end

    return write


def _field(name: str, spec: str | None) -> FormatRecord:
    name += f":{spec}" if spec else ""
    if name.startswith("header."):
        header = name.removeprefix("header.")
        return lambda record: dict(record.headers).get(header) or b""
    if name not in _FIELDS:
        raise InvalidArgument(f"--template has the unknown field {{{name}}}", hint=_TEMPLATE_HINT)
    return _FIELDS[name]


def _escaper() -> Callable[[bytes], bytes]:
    return escape_bytes if sys.stdout.isatty() else bytes
