"""Whether one JSON Schema accepts the data of another, with the verdicts of Confluent's registry.

A schema is first split into parts that each make one kind of demand: a type, an enum, a `not`, or
a combination. Parts of the same kind are then compared keyword by keyword. As at Confluent,
`format`, `contains`, `propertyNames` and the content of `if` are not compared.
"""

import json
import re
from collections.abc import Iterator, Mapping
from fractions import Fraction
from functools import cached_property
from typing import Any
from urllib.parse import urljoin

from referencing import Registry
from referencing.jsonschema import DRAFT7, specification_with

_BOUNDS = {
    "string": ("minLength", "maxLength"),
    "number": ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"),
    "array": ("minItems", "maxItems", "minContains", "maxContains"),
    "object": ("minProperties", "maxProperties"),
}
_DEPENDENCIES = ("dependencies", "dependentRequired", "dependentSchemas")
_PROPERTIES = ("properties", "patternProperties", "additionalProperties", "unevaluatedProperties")
_ITEMS = ("items", "prefixItems", "additionalItems", "unevaluatedItems")
_IMPLYING = {
    "string": ("pattern", "format"),
    "number": ("multipleOf",),
    "array": (*_ITEMS, "uniqueItems", "contains"),
    "object": (*_PROPERTIES, *_DEPENDENCIES, "required", "propertyNames"),
}
"""With `_BOUNDS`, the keywords that make a schema without a `type` one about that type."""
_COMBINATIONS = ("allOf", "anyOf", "oneOf")
_OPEN_HINT = "; only an object with additionalProperties: false can safely gain properties"


class _Part:
    """One kind of demand that a schema makes. `keywords` are those of the whole schema."""

    def __init__(self, kind: str, keywords: dict[str, Any], scope: _Scope) -> None:
        self.is_integer = kind == "integer"
        self.kind = "number" if self.is_integer else kind
        self.keywords = keywords
        self.scope = scope

    @cached_property
    def members(self) -> list[_Part]:
        """The distinct parts of a combination."""
        distinct = {_text(one): one for one in self.keywords[self.kind]}
        return [self.scope.part(one) for one in distinct.values()]

    def child(self, *names: str) -> _Part:
        """Return the schema under the first of these keywords, or one that allows anything."""
        found = (self.keywords[name] for name in names if name in self.keywords)
        return self.scope.part(next(found, True))


class _Scope:
    """Turns the schemas under one base URI into parts, each only once."""

    def __init__(self, resolver: Any, known: dict[int, _Part], *, is_modern: bool) -> None:
        self._resolver = resolver
        self._known = known
        self._is_modern = is_modern
        """Since draft 2019-09, the keywords beside a `$ref` count too."""

    def part(self, schema: Any) -> _Part:
        if id(schema) not in self._known:
            self._known[id(schema)] = self._split(schema)
        return self._known[id(schema)]

    def _split(self, schema: Any) -> _Part:
        if isinstance(schema, bool):
            return _Part("any" if schema else "nothing", {}, self)
        kinds = [one for one in ("enum", "const", "not", "if", *_COMBINATIONS) if one in schema]
        parts = [_Part(kind, schema, self) for kind in kinds] + self._types(schema)
        if "$ref" in schema:
            found = self._resolver.lookup(schema["$ref"])
            scope = _Scope(found.resolver, self._known, is_modern=self._is_modern)
            parts = [scope.part(found.contents), *(parts if self._is_modern else ())]
        if len(parts) > 1:
            return self._combined("allOf", parts, schema)
        return parts[0] if parts else _Part("any", schema, self)

    def _types(self, schema: dict[str, Any]) -> list[_Part]:
        named = schema.get("type")
        if isinstance(named, list):
            return [self._combined("anyOf", [_Part(one, schema, self) for one in named], schema)]
        implied = [one for one in _BOUNDS if schema.keys() & {*_BOUNDS[one], *_IMPLYING[one]}]
        return [_Part(kind, schema, self) for kind in ([named] if named else implied)]

    def _combined(self, kind: str, members: list[_Part], schema: dict[str, Any]) -> _Part:
        part = _Part(kind, schema, self)
        part.members = members
        return part


def parsed(text: str, references: Mapping[str, str]) -> _Part:
    """Parse a schema. A `$ref` resolves only within it and to the named texts, never by a fetch."""
    document = json.loads(text)
    dialect = document.get("$schema", "") if isinstance(document, dict) else ""
    specification = specification_with(dialect, default=DRAFT7)
    root = specification.create_resource(document)
    resources = [
        (uri, specification.create_resource(json.loads(other)))
        for name, other in references.items()
        for uri in {name, urljoin(root.id() or "", name)}
    ]
    resolver = Registry().with_resources(resources).resolver_with_root(root)
    return _Scope(resolver, {}, is_modern="/draft/" in dialect).part(document)


def problems(reader: _Part, writer: _Part) -> list[str]:
    """Return why `reader` would refuse some data that `writer` allows."""
    # A pair that is met again inside itself is assumed to fit. If it then does not, verdicts that
    # relied on it are wrong, so repeat with the known failures until there are no new ones.
    failures: dict[tuple[_Part, _Part], list[str]] = {}
    while True:
        comparison = _Comparison(failures)
        found = comparison.compare(reader, writer, "#")
        now_known = {pair: why for pair, why in comparison.verdicts.items() if why}
        if found or len(now_known) == len(failures):
            return found
        failures = now_known


class _Comparison:
    def __init__(self, failures: dict[tuple[_Part, _Part], list[str]]) -> None:
        self.verdicts = dict(failures)

    def compare(self, reader: _Part, writer: _Part, step: str = "") -> list[str]:
        """Return the problems, each of which begins with its path from `step` on."""
        if (reader, writer) not in self.verdicts:
            self.verdicts[reader, writer] = []
            self.verdicts[reader, writer] = list(self._problems(reader, writer))[:10]
        return [step + why for why in self.verdicts[reader, writer]]

    def _problems(self, reader: _Part, writer: _Part) -> Iterator[str]:
        if reader.kind == "any" or writer.kind == "nothing":
            return
        if reader.kind in _COMBINATIONS or writer.kind in _COMBINATIONS:
            yield from self._combinations(reader, writer)
        elif reader.kind != writer.kind:
            # Kafka Connect writes bytes as either of two types.
            if any(one.keywords.get("connect.type") != "bytes" for one in (reader, writer)):
                yield f": {writer.kind} cannot be read as {reader.kind}"
        else:
            yield from (f": {name} is stricter" for name in _stricter_keywords(reader, writer))
            if reader.kind == "object":
                yield from self._properties(reader, writer)
                yield from self._dependencies(reader, writer)
            elif reader.kind == "array":
                yield from self._items(reader, writer)
            elif reader.kind == "not" and self.compare(writer.child("not"), reader.child("not")):
                yield ": `not` excludes more"

    def _combinations(self, reader: _Part, writer: _Part) -> Iterator[str]:
        readers = reader.members if reader.kind in _COMBINATIONS else [reader]
        writers = writer.members if writer.kind in _COMBINATIONS else [writer]
        if len(readers) > 1 and len(writers) > 1 and reader.kind not in {writer.kind, "anyOf"}:
            yield f": {writer.kind} cannot be read as {reader.kind}"
        elif reader.kind == "allOf" and len(readers) > len(writers):
            yield ": there are more demands to meet"
        elif writer.kind != "allOf" and len(readers) < len(writers):
            yield ": there are fewer alternatives"
        else:
            fits = [
                [index for index, one in enumerate(readers) if not self.compare(one, written)]
                for written in writers
            ]
            if _most_pairs(fits) < min(len(readers), len(writers)):
                for one, written in zip(readers, writers, strict=False):
                    yield from self.compare(one, written)

    def _properties(self, reader: _Part, writer: _Part) -> Iterator[str]:
        read = reader.keywords.get("properties", {})
        written = writer.keywords.get("properties", {})
        for name in {**written, **read}:
            step = f"/properties/{name}"
            accepted = _property(reader, name)
            sent = _property(writer, name)
            hint = _OPEN_HINT if name not in written and sent.kind == "any" else ""
            if accepted.kind == "nothing" and sent.kind != "nothing":
                yield f"{step}: the property is not allowed"
            else:
                yield from (why + hint for why in self.compare(accepted, sent, step))
            is_required = name in read and name in reader.keywords.get("required", ())
            if is_required and name not in writer.keywords.get("required", ()):
                has_default = isinstance(read[name], dict) and "default" in read[name]
                if not has_default:
                    yield f"{step}: the property is required, and has no default"
        for name in ("additionalProperties", "unevaluatedProperties"):
            yield from self.compare(reader.child(name), writer.child(name), f"/{name}")

    def _dependencies(self, reader: _Part, writer: _Part) -> Iterator[str]:
        written = _dependencies_of(writer)
        for (name, is_list), demand in _dependencies_of(reader).items():
            step = f"/dependencies/{name}"
            before = written.get((name, is_list))
            if before is None or (is_list and not set(demand) <= set(before)):
                yield f"{step}: more is required"
            elif not is_list:
                yield from self.compare(reader.scope.part(demand), writer.scope.part(before), step)

    def _items(self, reader: _Part, writer: _Part) -> Iterator[str]:
        read, read_every, read_rest = _items_of(reader)
        written, written_every, written_rest = _items_of(writer)
        yield from self.compare(read_every, written_every, "/items")
        for index in range(max(len(read), len(written))):
            accepted = read[index] if index < len(read) else read_rest
            sent = written[index] if index < len(written) else written_rest
            yield from self.compare(accepted, sent, f"/items/{index}")
        yield from self.compare(read_rest, written_rest, "/additionalItems")


def _stricter_keywords(reader: _Part, writer: _Part) -> Iterator[str]:
    """Compare the keywords that hold no schema, of two parts of the same kind."""
    read = reader.keywords
    written = writer.keywords
    for name in _BOUNDS.get(reader.kind, ()):
        sign = 1 if "min" in name.lower() else -1
        is_bound = not isinstance(read.get(name, False), bool)  # draft 4 has flags of these names
        if is_bound and (name not in written or sign * read[name] > sign * written[name]):
            yield name
    match reader.kind:
        case "string" if read.get("pattern") not in {None, written.get("pattern")}:
            yield "pattern"
        case "array" if read.get("uniqueItems") and not written.get("uniqueItems"):
            yield "uniqueItems"
        case "enum" if set(map(_text, written["enum"])) - set(map(_text, read["enum"])):
            yield "enum"
        case "const" if _text(read["const"]) != _text(written["const"]):
            yield "const"
        case "number" if reader.is_integer and not writer.is_integer:
            yield "type"
        case "number" if not _divides(read.get("multipleOf"), written.get("multipleOf")):
            yield "multipleOf"
        case _:
            pass


def _divides(read: float | None, written: float | None) -> bool:
    if read is None or written is None:
        return read is None
    return Fraction(str(written)) % Fraction(str(read)) == 0


def _text(value: object) -> str:
    return json.dumps(value, sort_keys=True)


def _property(part: _Part, name: str) -> _Part:
    """Return the schema that an object applies to a property, whether it lists it or not."""
    if name in part.keywords.get("properties", {}):
        return part.scope.part(part.keywords["properties"][name])
    for pattern, schema in part.keywords.get("patternProperties", {}).items():
        if re.search(pattern, name):
            return part.scope.part(schema)
    return part.child("additionalProperties", "unevaluatedProperties")


def _dependencies_of(part: _Part) -> dict[tuple[str, bool], Any]:
    found = (one for keyword in _DEPENDENCIES for one in part.keywords.get(keyword, {}).items())
    return {(name, isinstance(demand, list)): demand for name, demand in found}


def _items_of(part: _Part) -> tuple[list[_Part], _Part, _Part]:
    """Return an array's schemas for its first items, for every item, and for those that follow."""
    first = part.keywords.get("prefixItems", part.keywords.get("items"))
    following = "items" if "prefixItems" in part.keywords else "additionalItems"
    rest = part.child(following, "unevaluatedItems")
    if isinstance(first, list):
        return [part.scope.part(one) for one in first], part.child(), rest
    return [], part.child("items"), rest


def _most_pairs(fits: list[list[int]]) -> int:
    """Return how many writers can each get a reader of their own, by augmenting paths."""
    writer_of: dict[int, int] = {}

    def place(writer: int, tried: set[int]) -> bool:
        for reader in fits[writer]:
            if reader not in tried:
                tried.add(reader)
                if reader not in writer_of or place(writer_of[reader], tried):
                    writer_of[reader] = writer
                    return True
        return False

    return sum(place(writer, set()) for writer in range(len(fits)))
