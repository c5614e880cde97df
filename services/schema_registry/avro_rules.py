"""Checks Avro schemas and their compatibility, with Apache Avro's implementation of the rules."""

import json
from collections.abc import Sequence
from typing import Any

import fastavro
from avro import compatibility, schema
from avro.compatibility import SchemaCompatibilityResult, SchemaCompatibilityType
from avro.constants import PRIMITIVE_TYPES
from avro.name import Names

PRIMITIVES = tuple(PRIMITIVE_TYPES)
_NAMED = ("record", "error", "enum", "fixed")


def normal_form(texts: Sequence[str]) -> Any:
    """Return the last schema with full names and plain primitives. Raise if it is unusable.

    Unlike Avro's canonical form, it keeps defaults, aliases, logical types and documentation.
    """
    _parse(texts)
    return _normal_forms(texts)[-1]


def check_strictly(texts: Sequence[str]) -> None:
    """Raise an exception for an invalid name or default, which other registries tolerate."""
    _parse(texts, is_strict=True)
    named: dict[str, Any] = {}
    for text in dict.fromkeys(texts):
        fastavro.parse_schema(json.loads(text), named, _ignore_default_error=text != texts[-1])


def _normal_forms(texts: Sequence[str]) -> list[Any]:
    return [_normal(json.loads(text), "") for text in dict.fromkeys(texts)]


def _normal(document: Any, namespace: str) -> Any:
    match document:
        case str():
            return document if document in PRIMITIVES else _full(document, namespace)
        case list():
            return [_normal(branch, namespace) for branch in document]
        case {"type": kind, "name": str()} if kind in _NAMED:
            return _normal_named(document, namespace)
        case {"type": "array", "items": items}:
            return document | {"items": _normal(items, namespace)}
        case {"type": "map", "values": values}:
            return document | {"values": _normal(values, namespace)}
        case {"type": str(name)} if len(document) == 1:
            return _normal(name, namespace)
        case _:
            return document


def _normal_named(document: dict[str, Any], outer: str) -> dict[str, Any]:
    given = document.get("namespace")
    namespace, _, name = _full(document["name"], outer if given is None else given).rpartition(".")
    aliases = sorted({_full(one, namespace) for one in document.get("aliases", ())})
    normal = document | {"name": name, "namespace": namespace, "aliases": aliases}
    if "fields" in document:
        normal["fields"] = [
            {
                "order": "ascending",
                **field,
                "type": _normal(field["type"], namespace),
                "aliases": sorted(field.get("aliases", ())),
            }
            for field in document["fields"]
        ]
    return normal


def _full(name: str, namespace: str) -> str:
    return f"{namespace}.{name}" if namespace and "." not in name else name


def problems(reader: Sequence[str], writer: Sequence[str]) -> list[str]:
    """Return why one schema cannot read another's data. Each comes after those it refers to."""
    checker = _Checker()
    try:
        result = checker.get_compatibility(_parse(reader), _parse(writer))
    except RecursionError:
        return ["its named types are nested too deeply to be compared"]
    return (checker.fields or sorted(result.messages)) if _has_failed(result) else []


def _parse(texts: Sequence[str], *, is_strict: bool = False) -> schema.Schema:
    """Parse the normal form, because the library does not put an alias into its namespace."""
    names = Names(validate_names=is_strict)
    documents = json.loads(json.dumps(_normal_forms(texts)), object_hook=_without_logical_type)
    checks = {"validate_enum_symbols": is_strict, "validate_names": is_strict}
    return [schema.make_avsc_object(one, names, **checks) for one in documents][-1]


def _without_logical_type(document: dict[str, Any]) -> dict[str, Any]:
    """The rules ignore logical types, and the parser warns about those that it does not know."""
    return {key: value for key, value in document.items() if key != "logicalType"}


def _has_failed(result: SchemaCompatibilityResult) -> bool:
    return result.compatibility is SchemaCompatibilityType.incompatible


class _Checker(compatibility.ReaderWriterCompatibilityChecker):
    """Also names the fields at fault, for which the base class gives only positions."""

    def __init__(self) -> None:
        self.memoize_map = {}
        self.fields: list[str] = []

    def check_reader_writer_record_fields(
        self, reader: schema.RecordSchema, writer: schema.RecordSchema, location: list[str]
    ) -> SchemaCompatibilityResult:
        result = super().check_reader_writer_record_fields(reader, writer, location)
        # Each use of a record repeats its findings, which would double with each level of nesting.
        result.incompatibilities = list(dict.fromkeys(result.incompatibilities))
        if _has_failed(result) and compatibility.schema_name_equals(reader, writer):
            for field in reader.fields:
                what = f"field {field.name!r} of {reader.name}"
                if (written := compatibility.lookup_writer_field(writer, field)) is None:
                    self.fields += [] if field.has_default else [f"{what} has no default"]
                elif _has_failed(inner := self.get_compatibility(field.type, written.type)):
                    self.fields.append(f"{what} has changed ({'; '.join(sorted(inner.messages))})")
        return result
