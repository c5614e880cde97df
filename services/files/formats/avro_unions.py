"""Find the branches of an Avro union that JSON cannot tell apart, and keep their names."""

from itertools import combinations
from typing import Any

import msgspec
from fastavro.read import LOGICAL_READERS

from ringlog.schemas import graph
from ringlog.schemas.resolution import TYPE_KEY

_NAMED_BRANCH = "ringlog-named-branch"
_JSON_TYPES = {
    "int": "integer",
    "long": "integer",
    "float": "fraction",  # always written with a point or an exponent
    "double": "fraction",
    "bytes": "string",
    "fixed": "string",
    "enum": "string",
    "record": "object",
    "map": "object",
}


class NamedValue(msgspec.Struct, rename={"name": TYPE_KEY}):
    """A value with the name of its branch. A record has that name among its own fields instead."""

    name: str
    value: object


def alike_branches(union: list[graph.Node]) -> list[int]:
    """Return the index of each branch whose JSON could also be that of another branch."""
    pairs = combinations(range(len(union)), 2)
    return sorted({n for a, b in pairs if _look_alike(union[a], union[b]) for n in (a, b)})


def _name_of(branch: graph.Node) -> str:
    """Return the name that Avro uses for a branch: its full name, or else its type."""
    return str(branch["name" if branch["type"] in graph.NAMED else "type"])


def with_name(branch: graph.Node) -> graph.Node:
    """Return a branch that reads the same bytes, and adds the name."""
    # A record with one field is encoded as that field. The branch itself must stay as it is,
    # because a named type may also be used outside this union.
    return {
        "type": "record",
        "name": f"_RinglogBranch{id(branch)}",
        "fields": [{"name": "value", "type": branch}],
        "logicalType": _NAMED_BRANCH,
        "branch": _name_of(branch),
        "is_record": branch["type"] == "record",
    }


def _add_name(read: dict[str, Any], schema: graph.Node, _reader_schema: object) -> object:
    if schema["is_record"]:
        return {TYPE_KEY: schema["branch"], **read["value"]}
    return NamedValue(schema["branch"], read["value"])


LOGICAL_READERS[f"record-{_NAMED_BRANCH}"] = _add_name


def _look_alike(one: graph.Node, other: graph.Node) -> bool:
    if one["type"] == other["type"] == "record":
        return {f["name"] for f in one["fields"]} == {f["name"] for f in other["fields"]}
    if one["type"] == other["type"] == "enum":
        return not set(one["symbols"]).isdisjoint(other["symbols"])
    return _json_type(one) == _json_type(other)


def _json_type(node: graph.Node) -> str:
    if node["type"] in ("int", "long") and "logicalType" in node:
        return "string"  # a date or a time, since `AvroValues` has removed the unknown types
    return str(_JSON_TYPES.get(node["type"], node["type"]))
