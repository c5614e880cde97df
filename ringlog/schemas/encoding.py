"""Converts values to what fastavro writes with a schema.

Values are converted from their JSON form, in which bytes are base64 and times are RFC 3339 text.
That lets one conversion serve dataclasses, structs, models, and the codecs of the pub/sub layer.
"""

import io
import re
import struct
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import fastavro
import msgspec
from msgspec import inspect

from ringlog.client.values import value_types as vt
from ringlog.client.values.typed_values import to_builtins
from ringlog.schemas.graph import NAMED, Node, branches, holder, names_of

JSON_TYPE = "ringlog-json"
"""The logical type of a string that holds JSON, for what Avro has no type for, such as `Any`."""
TIMESTAMPS = {
    "timestamp-micros": timedelta(microseconds=1),
    "timestamp-millis": timedelta(milliseconds=1),
    "local-timestamp-micros": timedelta(microseconds=1),
    "local-timestamp-millis": timedelta(milliseconds=1),
}
TIMES = ("time-millis", "time-micros")

_LOGICAL = ("date", "uuid", "decimal", *TIMES, *TIMESTAMPS)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_BITS = {"int": 32, "long": 64}
_KINDS: dict[type, tuple[str, ...]] = {
    type(None): ("null",),
    bool: ("boolean",),
    int: ("long", "int", "double", "float"),
    float: ("double", "float"),
    str: ("enum", "string", "bytes", "fixed", *_LOGICAL),
    list: ("array",),
    tuple: ("array",),
    dict: ("map", "record"),
}
"""The kinds that can hold each of JSON's types, best first."""


def kind_of(node: Node) -> str:
    """Return a node's logical type if it is a known one, and otherwise its type."""
    logical = node.get("logicalType")
    return str(logical if logical == JSON_TYPE or logical in _LOGICAL else node["type"])


def class_names(record: vt.RecordType) -> set[str]:
    """Return the names that a class's record may have in a union: its own, and its tag."""
    tags = (str(one).rpartition(".")[2] for one in vt.tags_of(record).values())
    return {re.sub(r"\W", "_", record.cls.__name__, flags=re.ASCII), *tags}


def branch_for(nodes: list[Node], value: object, record: vt.RecordType | None = None) -> Node:
    """Return the branch that holds a value, which `record` has written. Raises ValueError."""
    if record is not None and len(nodes) > 1:
        for one in nodes:
            if one["type"] == "record" and names_of(one) & class_names(record):
                return one
    for kind in (*_KINDS.get(type(value), ()), JSON_TYPE):
        for one in nodes:
            if kind_of(one) == kind and (kind != "enum" or value in one["symbols"]):
                return one
    expected = (name for one in nodes for name in one.get("symbols", [kind_of(one)]))
    raise ValueError(f"expected {' or '.join(expected)}, got {type(value).__name__}")


def default_of(field: Node) -> object:
    """Return a field's default as fastavro writes it."""
    reader = holder(type=field["type"], default=field["default"])
    found: Any = fastavro.schemaless_reader(io.BytesIO(), holder(), reader)
    return found["value"]


def datum(node: Node, info: inspect.Type, value: Any, path: str, dropped: list[str]) -> object:
    """Convert a value, and note the fields that the schema lacks. Raises ValueError."""
    infos = vt.options(info)
    record = vt.record_for(value, infos) if isinstance(value, dict) else None
    try:
        branch = branch_for(branches(node), value, record)
        is_text = kind_of(branch) in {"bytes", "fixed"} and vt.has_bytes_as_text(infos)
        value = value.encode() if is_text else scalar(branch, value)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"{error} - at `{path}`") from None
    if branch["type"] == "record":
        value = _record(branch, record, value, path, dropped)
    elif branch["type"] == "array":
        inner = vt.item_type(infos)
        items = enumerate(value)
        value = [datum(branch["items"], inner, one, f"{path}[{n}]", dropped) for n, one in items]
    elif branch["type"] == "map":
        inner = vt.value_type(infos)
        value = {k: datum(branch["values"], inner, value[k], f"{path}.{k}", dropped) for k in value}
    if isinstance(node, list):
        return branch["name" if branch["type"] in NAMED else "type"], value
    return value


def _record(
    node: Node, record: vt.RecordType | None, given: dict[str, Any], path: str, dropped: list[str]
) -> dict[str, object]:
    fields = {one.encode_name: one for one in record.fields} if record else {}
    result = {}
    for one in node["fields"]:
        key = one["name"]
        if field := fields.get(key):
            item = given[key] if key in given else _default(field)
            result[key] = datum(one["type"], field.type, item, f"{path}.{key}", dropped)
        elif key in given or "default" not in one:
            item = given.get(key)
            result[key] = datum(one["type"], inspect.AnyType(), item, f"{path}.{key}", dropped)
        else:
            if "__default" not in one:
                one["__default"] = default_of(one)  # too slow to repeat for each value
            result[key] = one["__default"]
    if unknown := given.keys() - result.keys():
        tags = vt.tags_of(record) if record else {}  # the record's name stands for them
        dropped += sorted(f"{node['name']}.{key}" for key in unknown - tags.keys())
    return result


def _default(field: inspect.Field) -> object:
    """Return what a reader of JSON would give an omitted field, in JSON form."""
    factory = field.default_factory
    default = field.default if factory is msgspec.NODEFAULT else factory()
    return None if default is msgspec.NODEFAULT else to_builtins(default)


def scalar(node: Node, value: Any) -> Any:
    """Convert a value, but not those inside it. It is rounded to the precision of its type."""
    kind = kind_of(node)
    if kind in _BITS and not -(2 ** (_BITS[kind] - 1)) <= value < 2 ** (_BITS[kind] - 1):
        raise ValueError(f"an Avro {kind} has {_BITS[kind]} bits, and the integer is larger")
    if kind == "float":
        struct.pack("<f", value)  # raises OverflowError for a number that would become infinite
    if kind == "uuid":
        UUID(value)  # fastavro would write any text, and then fail to read it
    if kind in TIMESTAMPS:
        return _timestamp(kind, msgspec.convert(value, datetime))
    if kind == "date":
        return (msgspec.convert(value, date) - _EPOCH.date()).days
    if kind in {"bytes", "fixed"}:
        # Pydantic writes the URL-safe alphabet of base64.
        return msgspec.convert(value.replace("-", "+").replace("_", "/"), bytes)
    if kind == "decimal":
        return msgspec.convert(value, Decimal)
    if kind in TIMES:
        return msgspec.convert(value, time)
    return msgspec.json.encode(value).decode() if kind == JSON_TYPE else value


def _timestamp(kind: str, moment: datetime) -> int:
    if kind.startswith("local"):
        if moment.tzinfo is not None:
            raise ValueError("a local Avro timestamp needs a datetime without a time zone")
        moment = moment.replace(tzinfo=UTC)
    if moment.tzinfo is None:
        raise ValueError("an Avro timestamp needs a datetime with a time zone")
    return (moment - _EPOCH) // TIMESTAMPS[kind]
