"""Derives an Avro schema from a Python type."""

import math
import re
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import inspect

from ringlog.client.values import value_types as vt
from ringlog.client.values.annotations import resolve
from ringlog.schemas.encoding import JSON_TYPE, branch_for, scalar
from ringlog.schemas.graph import Node, branches, document

SPARSE_TYPE = "ringlog-sparse"
"""The logical type of a record in which null stands for a missing field."""
OMITTED_IF_NULL = "omittedIfNull"
"""The attribute that lists those fields."""

_JSON = {"type": "string", "logicalType": JSON_TYPE}
_NULL = {"type": "null"}
_STRING = {"type": "string"}
_EMPTY = {list: [], tuple: [], set: [], frozenset: [], dict: dict[str, object]()}
"""The default factories that give the same value in every process."""
_SIMPLE: dict[type, Node] = {
    inspect.NoneType: _NULL,
    inspect.BoolType: {"type": "boolean"},
    inspect.IntType: {"type": "long"},
    inspect.FloatType: {"type": "double"},
    inspect.BytesType: {"type": "bytes"},
    vt.ModelBytesType: {"type": "bytes"},
    inspect.ByteArrayType: {"type": "bytes"},
    **dict.fromkeys((inspect.StrType, inspect.DecimalType), _STRING),
    **dict.fromkeys((inspect.TimeType, inspect.TimeDeltaType), _STRING),
    inspect.UUIDType: {"type": "string", "logicalType": "uuid"},
    inspect.DateType: {"type": "int", "logicalType": "date"},
    inspect.DateTimeType: {"type": "long", "logicalType": "timestamp-micros"},
}
_OF_VALUE = {type(None): _NULL, bool: {"type": "boolean"}, int: {"type": "long"}, str: _STRING}


def avro_schema(value_type: object) -> Any:
    """Return the Avro schema of a dataclass, a msgspec struct, a pydantic model or another type."""
    return document(Derivation(resolve(value_type)).node, set())


class Derivation:
    """The schema of one type.

    With `all_nullable`, each field of a record also accepts None. With `none_if_missing`, a field
    that accepts None needs no default, as in pub/sub.
    """

    def __init__(
        self, value_type: Any, *, all_nullable: bool = False, none_if_missing: bool = False
    ) -> None:
        self._all_nullable = all_nullable
        self._none_if_missing = none_if_missing
        self._named: dict[object, Node] = {}
        self.info = vt.describe(value_type)
        self.node = self._derive(self.info, "Value")

    def _derive(self, info: inspect.Type, place: str) -> Node:
        """`place` is the name for an enum that has no class."""
        return _union([self._member(one, place) for one in vt.options(info)])

    def _member(self, info: inspect.Type, place: str) -> Node:
        if values := values_of(info):
            if not all(isinstance(v, str) and v.isascii() and v.isidentifier() for v in values):
                return _union([_OF_VALUE.get(type(one), _JSON) for one in values])
            key = info.cls if isinstance(info, inspect.EnumType) else (place, *values)
            name = getattr(key, "__name__", place)
            return self._named.get(key) or self._define(key, "enum", name, symbols=values)
        if isinstance(info, inspect.CollectionType):
            return {"type": "array", "items": self._derive(info.item_type, place)}
        if isinstance(info, inspect.DictType):
            return {"type": "map", "values": self._derive(info.value_type, place)}
        if records := vt.records_in([info]):
            return self._named.get(records[0].cls) or self._record(records[0])
        return _SIMPLE.get(type(info), _JSON)

    def _define(self, key: object, kind: str, name: str, **more: object) -> Node:
        # There is no namespace, so moving a class to another module changes nothing.
        name = re.sub(r"\W", "_", name, flags=re.ASCII)
        while any(one["name"] == name for one in self._named.values()):
            name += "_"
        self._named[key] = {"type": kind, "name": name, **more}
        return self._named[key]

    def _record(self, info: vt.RecordType) -> Node:
        record = self._define(info.cls, "record", info.cls.__name__)
        record["fields"] = [self._field(one, record["name"]) for one in info.fields]
        omitted = [one.encode_name for one in info.fields if is_omitted_if_null(one)]
        if omitted and not self._all_nullable:
            record |= {"logicalType": SPARSE_TYPE, OMITTED_IF_NULL: omitted}
        return record

    def _field(self, field: inspect.Field, owner: str) -> dict[str, Any]:
        node = self._derive(field.type, f"{owner}_{field.encode_name}")
        default = _EMPTY.get(field.default_factory, field.default)
        if self._all_nullable or _may_be_absent(field):
            node = _union([node, _NULL])
        is_optional = self._none_if_missing or not field.required
        if default is msgspec.NODEFAULT and is_optional:
            default = None
        with suppress(TypeError, ValueError):  # there is no default, or Avro cannot express it
            plain = msgspec.to_builtins(default)
            first = branch_for(branches(node), plain)
            is_finite = not isinstance(plain, float) or math.isfinite(plain)
            is_nested = plain and isinstance(plain, list | tuple | dict)
            if is_finite and not is_nested and first["type"] != "record":
                stored = scalar(first, [] if plain == () else plain)
                stored = stored.decode("latin-1") if isinstance(stored, bytes) else stored
                # Avro takes a default to be of the first type of a union.
                return {"name": field.encode_name, "type": _union([first, node]), "default": stored}
        return {"name": field.encode_name, "type": node}


def values_of(info: inspect.Type) -> list[Any]:
    """Return the values of an `Enum` or a `Literal`, and nothing for other types."""
    if isinstance(info, inspect.EnumType):
        return [one.value for one in info.cls]
    return list(info.values) if isinstance(info, inspect.LiteralType) else []


def allows_none(field: inspect.Field) -> bool:
    """Return whether a field's type includes None."""
    return any(isinstance(t, inspect.NoneType | inspect.AnyType) for t in vt.options(field.type))


def is_omitted_if_null(field: inspect.Field) -> bool:
    """Return whether a field can be missing, and its type does not allow None."""
    return _may_be_absent(field) and not allows_none(field)


def _may_be_absent(field: inspect.Field) -> bool:
    has_no_default = field.default is field.default_factory is msgspec.NODEFAULT
    return field.default is None or (has_no_default and not field.required)


def _union(nodes: list[Node]) -> Node:
    unique: dict[str, Node] = {}
    for one in (branch for node in nodes for branch in branches(node)):
        other = unique.setdefault(one.get("name", one["type"]), one)
        if other is not one and other != one:
            return _JSON  # Avro allows one branch of each type, so `int | datetime` has no union
    found = list(unique.values())
    if _JSON in found and unique.keys() <= {"null", "string"}:
        return _JSON
    return found[0] if len(found) == 1 else found
