"""`produce --format kcat`: turn the lines that `kcat -C -J` printed back into records.

kcat escapes only quotes, backslashes and control characters, and prints all other bytes as they
are. A line with a binary value is therefore not UTF-8, but no byte is lost.
"""

import json
import re

from ringlog.services.files.formats.lines import line_error, listed
from ringlog.services.files.json_records import Content
from ringlog.storage.records.codec import MAX_TIMESTAMP

MAX_ESCAPE_BYTES = len(r"\u0000")
"""A line can be this many times as long as its record."""

_FIELDS = {"topic", "partition", "offset", "tstype", "ts", "broker", "headers", "key", "payload"}
_OF_DECODING = {"key_schema_id", "value_schema_id", "key_error", "payload_error"}
"""The fields that `kcat -s avro` adds. It prints a payload that it cannot decode as null."""
_HINT = "dump with kcat -C -J and without -s; to send the lines as values, use --format value"

# An object becomes a tuple of pairs, which keeps headers that have the same name.
_parse = json.JSONDecoder(object_pairs_hook=tuple).decode


def kcat_record(number: int, line: bytes) -> Content:
    """Return a line's record, without its topic, partition or offset. Raises InvalidArgument."""
    try:
        return _record(_parse(line.decode(errors="surrogateescape")))
    except json.JSONDecodeError as error:
        problem = f"is not valid JSON ({error.msg}: column {error.colno})"
    except (ValueError, TypeError, RecursionError) as error:
        problem = f"is not a record as kcat prints it ({error})"
    raise line_error(number, problem, _HINT)


def check_for_damage(number: int, content: Content) -> None:
    """Raise InvalidArgument if a record's key, value or headers have U+FFFD."""
    key, value, headers, _ = content
    parts = [key, value, *(part for name, text in headers for part in (name.encode(), text))]
    if any(part and b"\xef\xbf\xbd" in part for part in parts):
        raise line_error(
            number,
            "has the character U+FFFD, with which jq and editors replace bytes that are not UTF-8",
            "load the dump as kcat printed it; if the character is meant, add --encoding utf-8",
        )


def _record(pairs: object) -> Content:
    if not isinstance(pairs, tuple):
        raise TypeError("it is not a JSON object")
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("it has a field twice")
    if not _OF_DECODING.isdisjoint(fields):
        raise ValueError("kcat has decoded it as Avro, so its original bytes are missing")
    if unknown := sorted(fields.keys() - _FIELDS):
        raise ValueError(f"kcat prints no field named {listed(unknown)}")
    if "payload" not in fields:  # a forgotten value must not become a tombstone
        raise ValueError("`payload` is missing")
    time_ms = fields.get("ts")
    if time_ms is not None and type(time_ms) is not int:
        raise TypeError("`ts` is not an integer")
    if time_ms == -1 or fields.get("tstype") == "unknown":
        time_ms = None
    if time_ms is not None and not 0 <= time_ms <= MAX_TIMESTAMP:
        raise ValueError("`ts` is not a time in Unix milliseconds")
    key = _bytes(fields.get("key"), "`key`")
    return key, _bytes(fields["payload"], "`payload`"), _headers(fields.get("headers")), time_ms


def _headers(found: object) -> tuple[tuple[str, bytes | None], ...]:
    """Read a list of names and values in turn, or an object with each name's value or values."""
    if found is None:
        return ()
    if isinstance(found, tuple):
        pairs = [
            (name, value)
            for name, values in found
            for value in (values if isinstance(values, list) else [values])
        ]
    elif isinstance(found, list) and len(found) % 2 == 0:
        pairs = list(zip(found[::2], found[1::2], strict=True))
    else:
        raise ValueError("`headers` does not hold pairs of a name and a value")
    for name, _ in pairs:
        if not isinstance(name, str) or re.search("[\ud800-\udfff]", name):
            raise ValueError("the name of a header is not UTF-8 text")
    return tuple((name, _bytes(value, f"the header {name[:40]!r}")) for name, value in pairs)


def _bytes(text: object, what: str) -> bytes | None:
    if text is None:
        return None
    if not isinstance(text, str):
        raise TypeError(f"{what} is neither a string nor null")
    return text.encode(errors="surrogateescape")
