"""Derives an Avro schema from a Python type, and converts values to it.

Values are converted from their JSON form, in which bytes are base64 and times are RFC 3339 text.
That lets one conversion serve dataclasses, structs, and the codecs of the pub/sub layer.
"""

import math
import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import Any

import msgspec
from msgspec import inspect

JSON_TYPE = "ringlog-json"
"""The logical type of a string that holds JSON, for what Avro has no type for, such as `Any`."""
SPARSE_TYPE, OMITTED_IF_NULL = "ringlog-sparse", "omittedIfNull"
"""The logical type of a record in which null stands for a missing field, and their list."""

_JSON = {"type": "string", "logicalType": JSON_TYPE}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_EMPTY = {list: [], tuple: [], set: [], frozenset: [], dict: dict[str, object]()}
"""The default factories that give the same value in every process."""
_SIMPLE: dict[type, object] = {
    inspect.NoneType: "null",
    inspect.BoolType: "boolean",
    inspect.IntType: "long",
    inspect.FloatType: "double",
    **dict.fromkeys((inspect.BytesType, inspect.ByteArrayType), "bytes"),
    **dict.fromkeys((inspect.StrType, inspect.DecimalType), "string"),
    **dict.fromkeys((inspect.TimeType, inspect.TimeDeltaType), "string"),
    inspect.UUIDType: {"type": "string", "logicalType": "uuid"},
    inspect.DateType: {"type": "int", "logicalType": "date"},
    inspect.DateTimeType: {"type": "long", "logicalType": "timestamp-micros"},
}
_OF_VALUE = {type(None): "null", bool: "boolean", int: "long", str: "string"}
_ACCEPTS: dict[str, tuple[type, ...]] = {
    **{kind: (python,) for python, kind in _OF_VALUE.items()},
    "double": (float, int),
    **dict.fromkeys(("bytes", "date", "timestamp-micros", "uuid"), (str,)),
    "array": (list, tuple),
    **dict.fromkeys(("map", "record"), (dict,)),
}
_Record = inspect.DataclassType | inspect.StructType | inspect.TypedDictType


def avro_schema(value_type: object) -> Any:
    """Return the Avro schema of a dataclass, a msgspec struct or another type."""
    return Derivation(value_type).schema


class Derivation:
    """The schema of one type. With `all_nullable`, each field of a record also accepts None."""

    def __init__(self, value_type: object, *, all_nullable: bool = False) -> None:
        self._all_nullable = all_nullable
        self._names: dict[type, str] = {}
        self._records: dict[str, dict[str, Any]] = {}
        self._fields: dict[str, tuple[inspect.Field, ...]] = {}
        self.schema = self._derive(inspect.type_info(value_type))

    def datum(self, value: object) -> object:
        """Convert a value in JSON form for fastavro. Raises ValueError, which names the field."""
        return self._convert(self.schema, value, "$")

    def _derive(self, info: inspect.Type) -> Any:
        match info:
            case inspect.Metadata():
                return self._derive(info.type)
            case inspect.UnionType() if not any(getattr(one, "tag", None) for one in info.types):
                return _union([self._derive(one) for one in info.types])
            case inspect.LiteralType():
                return _union([_OF_VALUE.get(type(one), _JSON) for one in info.values])
            case inspect.EnumType():
                return _union([_OF_VALUE.get(type(one.value), _JSON) for one in info.cls])
            case inspect.CollectionType():
                return {"type": "array", "items": self._derive(info.item_type)}
            case inspect.DictType():
                return {"type": "map", "values": self._derive(info.value_type)}
            case _ if isinstance(info, _Record) and not getattr(info, "array_like", False):
                return self._record(info)
        return _SIMPLE.get(type(info), _JSON)

    def _record(self, info: _Record) -> Any:
        if info.cls in self._names:
            return self._names[info.cls]
        # There is no namespace, so moving a class to another module changes nothing.
        name = re.sub(r"\W", "_", info.cls.__name__, flags=re.ASCII)
        while name in self._records:
            name += "_"
        self._names[info.cls] = name
        record = self._records[name] = {"type": "record", "name": name, "fields": []}
        record["fields"] = [self._field(one) for one in info.fields]
        self._fields[name] = info.fields
        omitted = [one.encode_name for one in info.fields if _is_omitted_if_null(one)]
        if omitted and not self._all_nullable:
            record |= {"logicalType": SPARSE_TYPE, OMITTED_IF_NULL: omitted}
        return record

    def _field(self, field: inspect.Field) -> dict[str, Any]:
        schema, default = self._derive(field.type), field.default
        default = _EMPTY.get(field.default_factory, default)
        if self._all_nullable or _may_be_absent(field):
            schema = _union([schema, "null"])
        branches = schema if isinstance(schema, list) else [schema]
        if default is msgspec.NODEFAULT and ("null" in branches or schema == _JSON):
            default = None
        with suppress(TypeError, ValueError):  # there is no default, or Avro cannot express it
            plain = msgspec.to_builtins(default)
            first = self._branch(branches, plain, "")
            is_finite = not isinstance(plain, float) or math.isfinite(plain)
            if is_finite and not (plain and isinstance(plain, list | tuple | dict)):
                stored = self._convert(first, plain, "")
                stored = stored.decode("latin-1") if isinstance(stored, bytes) else stored
                # Avro takes a default to be of the first type of a union.
                schema = _union([first, *branches])
                return {"name": field.encode_name, "type": schema, "default": stored}
        return {"name": field.encode_name, "type": schema}

    def _kind(self, schema: Any) -> str:
        if isinstance(schema, str):
            return "record" if schema in self._records else schema
        return "record" if "fields" in schema else str(schema.get("logicalType", schema["type"]))

    def _branch(self, branches: list[Any], value: object, path: str) -> Any:
        kinds = {self._kind(one): one for one in branches}
        for kind, accepted in _ACCEPTS.items():
            if kind in kinds and type(value) in accepted:
                return kinds[kind]
        if JSON_TYPE in kinds:
            return kinds[JSON_TYPE]
        raise ValueError(f"expected {' or '.join(kinds)}, got {type(value).__name__} - at `{path}`")

    def _convert(self, schema: Any, value: Any, path: str) -> Any:
        branch = self._branch(schema if isinstance(schema, list) else [schema], value, path)
        name = branch if isinstance(branch, str) else branch.get("name", branch["type"])
        match kind := self._kind(branch):
            case "record":
                given, value = value, {}
                pairs = zip(self._records[name]["fields"], self._fields.get(name, ()), strict=True)
                for one, field in pairs:
                    item = given[key] if (key := one["name"]) in given else _default(field)
                    value[key] = self._convert(one["type"], item, f"{path}.{key}")
            case "array":
                items = enumerate(value)
                value = [self._convert(branch["items"], one, f"{path}[{n}]") for n, one in items]
            case "map":
                inner = branch["values"]
                value = {key: self._convert(inner, value[key], f"{path}.{key}") for key in value}
            case _:
                try:
                    value = _scalar(kind, value)
                except ValueError as error:
                    raise ValueError(f"{error} - at `{path}`") from None
        return (name, value) if isinstance(schema, list) else value


def _may_be_absent(field: inspect.Field) -> bool:
    has_no_default = field.default is field.default_factory is msgspec.NODEFAULT
    return field.default is None or (has_no_default and not field.required)


def _is_omitted_if_null(field: inspect.Field) -> bool:
    """Return whether a field can be missing, and its type does not allow None."""
    info = field.type.type if isinstance(field.type, inspect.Metadata) else field.type
    options = info.types if isinstance(info, inspect.UnionType) else (info,)
    allows_none = any(isinstance(one, inspect.NoneType | inspect.AnyType) for one in options)
    return _may_be_absent(field) and not allows_none


def _default(field: inspect.Field) -> object:
    """Return what a reader of JSON would give an omitted field, in JSON form."""
    factory = field.default_factory
    default = field.default if factory is msgspec.NODEFAULT else factory()
    return None if default is msgspec.NODEFAULT else msgspec.to_builtins(default, str_keys=True)


def _union(schemas: list[Any]) -> Any:
    flat = [branch for one in schemas for branch in (one if isinstance(one, list) else [one])]
    unique = [one for number, one in enumerate(flat) if one not in flat[:number]]
    if _JSON in unique and all(one in ("null", "string", _JSON) for one in unique):
        return _JSON
    return unique[0] if len(unique) == 1 else unique


def _scalar(kind: str, value: Any) -> object:
    match kind:
        case "bytes":
            return msgspec.convert(value, bytes)
        case "date":
            return (msgspec.convert(value, date) - _EPOCH.date()).days
        case "timestamp-micros":
            if (moment := msgspec.convert(value, datetime)).tzinfo is None:
                raise ValueError("an Avro timestamp needs a datetime with a time zone")
            return (moment - _EPOCH) // timedelta(microseconds=1)
        case "long" if not -(2**63) <= value < 2**63:
            raise ValueError("an Avro long has 64 bits, and the integer is larger")
    return msgspec.json.encode(value).decode() if kind == JSON_TYPE else value
