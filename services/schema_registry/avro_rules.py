"""Checks Avro schemas and their compatibility, with Apache Avro's implementation of the rules."""

import json
from collections.abc import Sequence
from typing import Any

import fastavro
from avro import compatibility, schema
from avro.compatibility import SchemaCompatibilityResult, SchemaCompatibilityType
from avro.constants import PRIMITIVE_TYPES
from avro.name import Names


def check(document: Any, references: Sequence[str]) -> Any:
    """Raise an exception unless a schema is valid. Return it, with a primitive type unwrapped."""
    _parse([*references, json.dumps(document)])
    named: dict[str, Any] = {}
    for one in (*map(json.loads, dict.fromkeys(references)), document):
        fastavro.parse_schema(one, named)  # only this checks the defaults
    is_wrapped = isinstance(document, dict) and list(document) == ["type"]
    return document["type"] if is_wrapped and document["type"] in PRIMITIVE_TYPES else document


def problems(reader: Sequence[str], writer: Sequence[str]) -> list[str]:
    """Return why one schema cannot read another's data. Each comes after those it refers to."""
    checker = _Checker()
    try:
        result = checker.get_compatibility(_parse(reader), _parse(writer))
    except RecursionError:
        return ["its named types are nested too deeply to be compared"]
    return (checker.fields or sorted(result.messages)) if _has_failed(result) else []


def _parse(texts: Sequence[str]) -> schema.Schema:
    names = Names()
    documents = (json.loads(one, object_hook=_without_logical_type) for one in dict.fromkeys(texts))
    return [schema.make_avsc_object(one, names) for one in documents][-1]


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
        if _has_failed(result) and compatibility.schema_name_equals(reader, writer):
            for field in reader.fields:
                what = f"field {field.name!r} of {reader.name}"
                if (written := compatibility.lookup_writer_field(writer, field)) is None:
                    self.fields += [] if field.has_default else [f"{what} has no default"]
                elif _has_failed(inner := self.get_compatibility(field.type, written.type)):
                    self.fields.append(f"{what} has changed ({'; '.join(sorted(inner.messages))})")
        return result
