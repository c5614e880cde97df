"""Columns whose types come from `--column-type` or an Avro schema, and not from their values."""

import re
from collections.abc import Container, Iterator, Sequence
from typing import Any

import pyarrow as pa
from pyarrow import types

from ringlog.client.errors import InvalidArgument
from ringlog.client.tables.inference import MAX_DEPTH
from ringlog.services.delta.columns import LOCAL_TIME, UTC_TIME, Path

Declared = dict[Path, pa.DataType]

_NAMES = {
    "string": pa.string(),
    **dict.fromkeys(["int", "long", "bigint"], pa.int64()),
    **dict.fromkeys(["float", "double"], pa.float64()),
    **dict.fromkeys(["bool", "boolean"], pa.bool_()),
    "date": pa.date32(),
    "timestamp": UTC_TIME,
    "timestamp_ntz": LOCAL_TIME,
    "binary": pa.binary(),
}
_AVRO = {
    **_NAMES,
    **dict.fromkeys(["bytes", "fixed"], pa.binary()),
    **dict.fromkeys(["enum", "uuid", "time-millis", "time-micros"], pa.string()),
    **dict.fromkeys(["timestamp-millis", "timestamp-micros"], UTC_TIME),
    **dict.fromkeys(["local-timestamp-millis", "local-timestamp-micros"], LOCAL_TIME),
}
_MAX_PRECISION = 38
_MARK = b"ringlog.declared"
"""A key in the metadata of each column that `--column-type` has created. It is a stored format."""


def parse_types(pairs: Sequence[str], selected: Container[str]) -> Declared:
    """Parse each `NAME=TYPE`. A dot leads into an object, unless the name is a selected field."""
    declared = {}
    for pair in pairs:
        name, _, text = pair.rpartition("=")
        kind = _NAMES.get(text.lower())
        if found := re.fullmatch(r"decimal\(([0-9]{1,2}), ?([0-9]{1,2})\)", text.lower()):
            kind = _decimal(int(found[1]), int(found[2]))
        path = (name,) if name in selected else tuple(name.split("."))
        if kind is None or not all(path) or not name.isprintable():
            raise InvalidArgument(
                f"invalid --column-type {pair!r}",
                hint=f"write NAME=TYPE with one of {', '.join(_NAMES)}, or such as decimal(10,2)",
            )
        declared[path] = kind
    return declared


def avro_types(url: str, topic: str, selected: Sequence[str]) -> Declared:
    """Return the columns for a topic's newest Avro schema. Raises RinglogError."""
    from ringlog.schemas import SchemaRegistry, graph  # needs the extra `schemas`

    _, node = next(graph.versions_of(SchemaRegistry(url), f"{topic}-value"), (0, []))
    kind = _avro_type(node, ())
    if kind is None or not types.is_struct(kind):
        raise InvalidArgument(
            f"subject '{topic}-value' has no Avro record",
            hint="register its schema, or give the types with --column-type",
        )
    if not selected:
        return {(one.name,): one.type for one in kind}
    found = {(name,): type_at(kind, tuple(name.split("."))) for name in selected}
    return {path: one for path, one in found.items() if one is not None}


def _avro_type(node: Any, records: tuple[str, ...]) -> pa.DataType | None:  # noqa: ANN401 a graph
    """Return None where the values must decide, as for a union or a recursive record."""
    if isinstance(node, list):
        branches = [one for one in node if one["type"] != "null"]
        return _avro_type(branches[0], records) if len(branches) == 1 else None
    match node.get("logicalType", node["type"]):
        case "decimal":
            return _decimal(node["precision"], node.get("scale", 0))
        case "array" if (inner := _avro_type(node["items"], records)) is not None:
            return pa.list_(pa.field("element", inner))
        case "map" if (inner := _avro_type(node["values"], records)) is not None:
            return pa.map_(pa.string(), inner)
        case _ if node["type"] == "record":
            return _record_type(node, records)
        case name:
            return _AVRO.get(name)


def _record_type(node: dict[str, Any], records: tuple[str, ...]) -> pa.DataType | None:
    if node["name"] in records or len(records) + 1 >= MAX_DEPTH:
        return None
    fields: dict[str, pa.Field] = {}
    for one in node["fields"]:
        if (kind := _avro_type(one["type"], (*records, node["name"]))) is not None:
            fields.setdefault(one["name"].lower(), pa.field(one["name"], kind))
    return pa.struct(fields.values()) if fields else None


def _decimal(precision: int, scale: int) -> pa.DataType | None:
    return pa.decimal128(precision, scale) if max(1, scale) <= precision <= _MAX_PRECISION else None


def type_at(kind: pa.DataType, path: Path) -> pa.DataType | None:
    """Return the type of a nested field, or None if there is no such field."""
    for name in path:
        if not types.is_struct(kind) or kind.get_field_index(name) < 0:
            return None
        kind = kind.field(name).type
    return kind


def with_column(kind: pa.StructType, path: Path, added: pa.DataType) -> pa.StructType:
    """Add a nested field, or the parts of it that are missing. No type is changed."""
    name = path[0]
    for inner in reversed(path[1:]):
        added = pa.struct({inner: added})
    fields = {one.name: one for one in kind}
    if name.lower() not in map(str.lower, fields):
        fields[name] = pa.field(name, added)
    elif name in fields and types.is_struct(fields[name].type) and types.is_struct(added):
        for one in added:
            grown = with_column(fields[name].type, (one.name,), one.type)
            fields[name] = fields[name].with_type(grown)
    return pa.struct(fields.values())


def with_mark(kind: pa.StructType, path: Path) -> pa.StructType:
    """Mark a new nested field as declared, so that later runs fill it in the same way."""
    fields = {one.name: one for one in kind}
    field = fields[path[0]]
    if len(path) > 1:
        fields[field.name] = field.with_type(with_mark(field.type, path[1:]))
    else:
        fields[field.name] = field.with_metadata({_MARK: b"column-type"})
    return pa.struct(fields.values())


def marked_paths(kind: pa.StructType, path: Path = ()) -> Iterator[Path]:
    """Yield the fields that `with_mark` has marked."""
    for field in kind:
        if types.is_struct(field.type):
            yield from marked_paths(field.type, (*path, field.name))
        elif _MARK in (field.metadata or ()):
            yield (*path, field.name)
