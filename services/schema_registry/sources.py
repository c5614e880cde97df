"""Collects what a schema refers to, as the input of a check."""

from collections.abc import Sequence

from ringlog.schemas.graph import MAX_REFERENCES
from ringlog.services.schema_registry.checkers import Source
from ringlog.services.schema_registry.errors import ApiError, Code
from ringlog.services.schema_registry.state import Reference, Schema, SchemaType, State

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


def source_of(state: State, kind: SchemaType, text: str, references: Sequence[Reference]) -> Source:
    """Return a schema with the texts that it refers to. Raises ApiError."""
    used = dependencies(state, references)
    if any(one.type != kind for one in used.values()):
        raise invalid(f"it refers to a schema whose type is not {kind}")
    imports = tuple((reference.name, schema.text) for reference, schema in used.items())
    return Source(kind, text, tuple(references), imports)
