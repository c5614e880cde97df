"""Avro schemas in a form that is easy to walk, and how to get them from a registry.

A node is a list for a union, and otherwise a dict with a `type`. A named type has its full name,
and is the same dict wherever it is used, so a recursive schema has cycles.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import fastavro
import msgspec

from ringlog.schemas.registry import SchemaRefused, SchemaRegistry, SchemaRegistryUnavailable

Node = Any

MAX_REFERENCES = 100
NOT_FOUND = frozenset({40401, 40402, 40403})
"""The only refusals that say something about a record. A plain 404 means that the URL is wrong."""
NAMED = ("record", "enum", "fixed")
INNER = {"array": "items", "map": "values"}


def branches(node: Node) -> list[Node]:
    """Return the branches of a union, or the one type."""
    return node if isinstance(node, list) else [node]


def names_of(node: Node) -> set[str]:
    """Return the name and the aliases of a type or field, without namespaces."""
    return {one.rpartition(".")[2] for one in (node["name"], *node.get("aliases", ()))}


def named_types(node: Node, seen: set[int]) -> Iterator[Node]:
    """Yield each record, enum and fixed type once."""
    for one in branches(node):
        if one["type"] in INNER:
            yield from named_types(one[INNER[one["type"]]], seen)
        elif one["type"] in NAMED and id(one) not in seen:
            seen.add(id(one))
            yield one
            for field in one.get("fields", ()):
                yield from named_types(field["type"], seen)


def linked(*documents: Any) -> Node:
    """Return the graph of the last schema, which may refer to the others. Raises ValueError."""
    named: dict[str, Any] = {}
    nodes: dict[str, Node] = {}

    def link(schema: Any) -> Node:
        if isinstance(schema, list):
            return [link(one) for one in schema]
        if isinstance(schema, str):
            return link(named[schema]) if schema in named else {"type": schema}
        node = {k: v for k, v in schema.items() if k != "namespace" and not k.startswith("__")}
        if node["type"] == "error":
            node["type"] = "record"
        if node["type"] in NAMED and nodes.setdefault(node["name"], node) is not node:
            return nodes[node["name"]]
        if key := INNER.get(node["type"]):
            node[key] = link(node[key])
        if node["type"] == "record":
            node["fields"] = [one | {"type": link(one["type"])} for one in node["fields"]]
        return node

    try:
        # Other registries hold schemas whose defaults have the wrong type.
        parsed = [fastavro.parse_schema(d, named, _ignore_default_error=True) for d in documents]
        return link(parsed[-1])
    except Exception as error:  # fastavro raises many types for an invalid schema
        raise ValueError(f"the schema is invalid: {error}") from error


def document(node: Node, defined: set[str], namespace: str = "") -> Any:
    """Return a graph as a schema that defines each named type where it is first used."""
    if isinstance(node, list):
        return [document(one, defined, namespace) for one in node]
    if key := INNER.get(node["type"]):
        return node | {key: document(node[key], defined, namespace)}
    if node["type"] not in NAMED:
        return node["type"] if len(node) == 1 else node
    if node["name"] in defined:
        return node["name"]
    defined.add(node["name"])
    own = node["name"].rpartition(".")[0]
    result = node | ({"namespace": ""} if namespace and not own else {})
    if node["type"] == "record":
        result["fields"] = [f | {"type": document(f["type"], defined, own)} for f in node["fields"]]
    return result


def holder(**field: Any) -> Any:
    """Parse a record with the one field `value`, which has the same encoding as that field.

    fastavro would parse any other type again for each value.
    """
    fields = [{**field, "name": "value"}] if field else []
    record = {"type": "record", "name": "_RinglogHolder", "fields": fields}
    return fastavro.parse_schema(document(record, set()), _ignore_default_error=True)


def fetch(registry: SchemaRegistry, *path: object, query: str = "") -> dict[str, Any]:
    """Return the registry's answer about one schema."""
    found = registry.call("GET", *path, query=query)
    if not (isinstance(found, dict) and isinstance(found.get("schema"), str)):
        hint = "check the URL of the schema registry"
        raise SchemaRegistryUnavailable("the answer holds no schema", hint=hint)
    return found


def graph_of(registry: SchemaRegistry, found: dict[str, Any]) -> Node:
    """Fetch the references of an Avro schema, and return its graph. Raises ValueError."""
    seen: set[tuple[str, int]] = set()

    def texts(schema: dict[str, Any]) -> Iterator[str]:
        for reference in schema.get("references") or ():
            key = (reference["subject"], reference["version"])
            if key not in seen and len(seen) < MAX_REFERENCES:
                seen.add(key)
                path = ("subjects", key[0], "versions", key[1])
                yield from texts(fetch(registry, *path, query="deleted=true"))
        yield schema["schema"]

    return linked(*map(msgspec.json.decode, dict.fromkeys(texts(found))))


def versions_of(registry: SchemaRegistry, subject: str) -> Iterator[tuple[int, Node]]:
    """Yield the id and graph of each Avro version of a subject, newest first."""
    try:
        numbers = registry.call("GET", "subjects", subject, "versions")
    except SchemaRefused as error:
        if error.error_code not in NOT_FOUND:
            raise
        return
    for number in sorted(numbers, reverse=True):
        found = fetch(registry, "subjects", subject, "versions", number, query="deleted=true")
        if found.get("schemaType", "AVRO") == "AVRO":
            with suppress(ValueError):  # one invalid version must not block all the others
                yield found["id"], graph_of(registry, found)
