"""Checks schemas of the three types. Nothing here fetches what a schema refers to."""

import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any

import jsonschema
import msgspec

from ringlog.schemas.wire import MAX_REFERENCES
from ringlog.services.schema_registry import avro_rules, protobuf
from ringlog.services.schema_registry.errors import ApiError, Code
from ringlog.services.schema_registry.state import Reference, Schema, SchemaType, State

MAX_BYTES = 256 << 10
MAX_DEPTH = 64

Dependencies = dict[Reference, Schema]
"""All that a schema refers to, each after what it refers to itself."""


def dependencies(state: State, references: Sequence[Reference]) -> Dependencies:
    """Look up references, and theirs in turn."""
    found: Dependencies = {}
    seen: set[Reference] = set()

    def visit(reference: Reference) -> None:
        if reference in seen:
            return
        seen.add(reference)
        version = state.subjects.get(reference.subject, {}).get(reference.version)
        if version is None:
            raise invalid(f"subject {reference.subject!r} has no version {reference.version}")
        if len(seen) > MAX_REFERENCES:
            raise invalid(f"it refers to more than {MAX_REFERENCES} schemas")
        for inner in state.schemas[version.id].references:
            visit(inner)
        found[reference] = state.schemas[version.id]

    for reference in references:
        visit(reference)
    return found


def invalid(why: object) -> ApiError:
    """Return the error for a schema that cannot be stored."""
    return ApiError(Code.INVALID_SCHEMA, f"Invalid schema: {str(why)[:2000]}")


def checked(state: State, kind: SchemaType, text: str, references: Sequence[Reference]) -> Schema:
    """Return the schema to store. Raises ApiError."""
    if len(text.encode()) > MAX_BYTES:
        raise invalid(f"it has more than {MAX_BYTES} bytes; split it with references")
    brackets = re.findall(r"[][{}]", re.sub(r'"(?:[^"\\]|\\.)*+"?', "", text))
    if max(accumulate(1 if one in "[{" else -1 for one in brackets), default=0) > MAX_DEPTH:
        raise invalid(f"it is nested more than {MAX_DEPTH} levels deep")
    used = dependencies(state, references)
    if any(one.type != kind for one in used.values()):
        raise invalid(f"it refers to a schema whose type is not {kind}")
    try:
        if kind == "PROTOBUF":
            identity = protobuf.identity(text, named_texts(used))
        else:
            document = json.loads(text)
            if kind == "AVRO":
                document = avro_rules.check(document, [one.text for one in used.values()])
            else:
                _check_json_schema(document, references)
            text = json.dumps(document, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
            identity = json.dumps(document, sort_keys=True, ensure_ascii=False).encode()
    except Exception as error:  # the libraries raise many types for an invalid schema
        raise invalid(getattr(error, "message", None) or error) from error
    digest = hashlib.sha256(msgspec.json.encode([kind, identity, references])).digest()
    return Schema(kind, text, tuple(references), digest)


def named_texts(used: Dependencies) -> tuple[tuple[str, str], ...]:
    """Return the name and the text of each dependency."""
    return tuple((reference.name, schema.text) for reference, schema in used.items())


def _check_json_schema(document: Any, references: Sequence[Reference]) -> None:
    if not isinstance(document, dict | bool):
        raise TypeError("a JSON Schema must be an object")
    jsonschema.validators.validator_for(document, jsonschema.Draft7Validator).check_schema(document)
    known = {one.name for one in references} | set(_texts(document, "$id"))
    for target in _texts(document, "$ref"):
        is_known = target in known or target.partition("#")[0] in known
        if "://" in target and not is_known:  # some clients would fetch it
            raise ValueError(f"$ref {target!r} is a URL; register it and list it in references")


def _texts(document: object, key: str) -> Iterator[str]:
    if isinstance(document, dict) and isinstance(document.get(key), str):
        yield document[key]
    if isinstance(document, dict | list):
        for inner in document.values() if isinstance(document, dict) else document:
            yield from _texts(inner, key)


def incompatibilities(state: State, level: str, new: Schema, old: Schema) -> list[str]:
    """Return why `new` may not follow `old` at a compatibility level."""
    if level == "NONE" or new.digest == old.digest:
        return []
    if (new.type, old.type) != ("AVRO", "AVRO"):
        why = f"compatibility cannot be checked from {old.type} to {new.type}, only for Avro"
        return [f"{why}; check it yourself, and set the level to NONE with PUT /config/SUBJECT"]
    texts = [
        [*(one.text for one in dependencies(state, schema.references).values()), schema.text]
        for schema in (new, old)
    ]
    directions = []
    if not level.startswith("FORWARD"):
        directions.append(("the new schema cannot read old data", texts))
    if not level.startswith("BACKWARD"):
        directions.append(("the old schema cannot read new data", texts[::-1]))
    return [f"{what}: {why}" for what, pair in directions for why in avro_rules.problems(*pair)]
