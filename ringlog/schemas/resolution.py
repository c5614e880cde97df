"""Builds the reader's schema for a Python type, against which fastavro resolves the writer's.

A class cannot state aliases, nor the default of an enum, so those come from the subject's versions.
Both schemas get new names for their types, because a class need not be named like its record, and
one record may be read as several classes.
"""

import io
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import fastavro
import msgspec
from fastavro import _read_py
from fastavro.read import LOGICAL_READERS
from msgspec import inspect

from ringlog.client.values import value_types as vt
from ringlog.schemas.derivation import (
    OMITTED_IF_NULL,
    SPARSE_TYPE,
    allows_none,
    is_omitted_if_null,
    values_of,
)
from ringlog.schemas.encoding import JSON_TYPE, class_names, default_of, kind_of
from ringlog.schemas.graph import INNER, Node, branches, holder, named_types, names_of

TYPE_KEY = "-type"
"""Without a type, this key names the record where a union has several with the same fields."""

_EXACT_TYPE = "ringlog-exact"
"""Stops fastavro from promoting a value to the first possible branch when its own comes later."""
_TEXT_TYPE = "ringlog-text"
"""Reads `fixed` as UTF-8, for which Avro has no promotion."""
_PROMOTABLE = ("int", "long", "string", "bytes")
_ANY = inspect.AnyType()

Decoder = Callable[[bytes], object]
_Pair = tuple[Node, Node]
"""A part of the writer's schema, and of the reader's."""

LOGICAL_READERS.update({f"{one}-{_EXACT_TYPE}": lambda value, *_: value for one in _PROMOTABLE})
LOGICAL_READERS[f"fixed-{_TEXT_TYPE}"] = lambda data, *_: data.decode()
LOGICAL_READERS[f"string-{JSON_TYPE}"] = lambda text, *_: msgspec.json.decode(text)
LOGICAL_READERS[f"record-{SPARSE_TYPE}"] = lambda fields, schema, *_: {
    name: one
    for name, one in fields.items()
    if one is not None or name not in schema[OMITTED_IF_NULL]
}


def decoder(written: Node, info: inspect.Type, versions: Callable[[], Iterable[Node]]) -> Decoder:
    """Return a function that decodes to the JSON form of a type. Raises ValueError.

    `versions` yields the subject's schemas, newest first. It is called only if they are needed.
    """
    declared = cache(lambda: [one for node in versions() for one in named_types(node, set())])
    return _Resolution(declared).decoder(written, info)


class _Resolution:
    def __init__(self, declared: Callable[[], list[Node]]) -> None:
        self._declared = declared
        self._pairs: dict[object, _Pair] = {}
        self._depths: dict[str, int | None] = {}
        self._is_recursive = False

    def decoder(self, written: Node, info: inspect.Type) -> Decoder:
        self._empty_depth(written)
        writer, reader = (holder(type=one) for one in self._resolve(written, info))
        if reader == writer:
            reader = None
        # The compiled reader has no recursion limit, so deeply nested data would crash the process.
        read = _read_py.schemaless_reader if self._is_recursive else fastavro.schemaless_reader

        def decode(payload: bytes) -> object:
            found: Any = read(source := io.BytesIO(payload), writer, reader)
            if source.tell() != len(payload):
                raise ValueError("there are bytes after the value")
            return msgspec.to_builtins(found["value"])

        return decode

    def _resolve(self, node: Node, info: inspect.Type) -> _Pair:
        pairs = [self._branch(one, branches(node), vt.options(info)) for one in branches(node)]
        if not isinstance(node, list):
            return pairs[0]
        return [writer for writer, _ in pairs], [reader for _, reader in pairs]

    def _branch(self, node: Node, union: list[Node], infos: list[inspect.Type]) -> _Pair:
        if key := INNER.get(node["type"]):
            inner = vt.item_type(infos) if key == "items" else vt.value_type(infos)
            writer, reader = self._resolve(node[key], inner)
            return node | {key: writer}, node | {key: reader}
        if node["type"] == "record":
            return self._record(node, [one for one in union if one["type"] == "record"], infos)
        if node["type"] == "enum":
            return self._enum(node, infos)
        if node["type"] == "fixed":
            if kind_of(node) == "fixed" and vt.has_bytes_as_text(infos):
                node = node | {"logicalType": _TEXT_TYPE}
            return self._define(object(), node)
        return _primitive(node, union, infos)

    def _define(self, key: object, node: Node) -> _Pair:
        name = f"{node['name'].rpartition('.')[2]}_{len(self._pairs)}"
        writer = node | {"name": name, "aliases": []}
        self._pairs[key] = (writer, dict(writer))
        return self._pairs[key]

    def _versions(self, node: Node) -> list[Node]:
        """Return what the subject's versions say about a named type, under any of its names."""
        alike = [one for one in self._declared() if one["type"] == node["type"]]
        same = [one for one in alike if one["name"] == node["name"]]
        names = _linked_names(names_of(node), alike)
        return [*same, *(one for one in alike if names_of(one) & names), node]

    def _enum(self, node: Node, infos: list[inspect.Type]) -> _Pair:
        known = [value for one in infos for value in values_of(one) if isinstance(value, str)]
        if (key := (id(node), *known)) in self._pairs:
            return self._pairs[key]
        writer, reader = self._define(key, node)
        if known and not set(node["symbols"]) <= set(known):
            defaults = [v["default"] for v in self._versions(node) if v.get("default") in known]
            if defaults:
                symbols = [one for one in known if one in node["symbols"] or one == defaults[0]]
                reader |= {"symbols": symbols, "default": defaults[0]}
        return writer, reader

    def _class_of(
        self, node: Node, union: list[Node], classes: list[vt.RecordType]
    ) -> vt.RecordType | None:
        if len(classes) == 1 and len(union) == 1:
            return classes[0]
        found = [one for one in classes if class_names(one) & names_of(node)]
        if classes and not found:
            names = {name for one in self._versions(node) for name in names_of(one)}
            found = [one for one in classes if class_names(one) & names]
        return found[0] if found else None

    def _record(self, node: Node, union: list[Node], infos: list[inspect.Type]) -> _Pair:
        classes = vt.records_in(infos)
        record = self._class_of(node, union, classes)
        has_twin = any(one is not node and _keys(one) == _keys(node) for one in union)
        tags = vt.tags_of(record) if record else {}
        if has_twin and not classes:
            tags = {TYPE_KEY: node["name"]}
        # Nothing in the value would tell a validator which class it is, so it would take the first.
        is_decided = record is not None and (tags or len(classes) == 1)
        has_own_tag = any(vt.tags_of(one).keys() & _keys(node) for one in classes)
        shapes = [{field.encode_name for field in one.fields} for one in classes]
        is_alike = has_twin or shapes.count(_keys(node)) > 1
        is_ambiguous = bool(is_alike and classes and not is_decided and not has_own_tag)
        if (key := (id(node), id(record), has_twin, is_ambiguous)) in self._pairs:
            return self._pairs[key]
        writer, reader = self._define(key, node)
        self._add_fields(node, record, tags, (writer, reader))
        if is_ambiguous:  # this fails only the records that use the branch
            reader["fields"].append({"name": "<tag of its class>", "type": {"type": "string"}})
        return writer, reader

    def _add_fields(
        self, node: Node, record: vt.RecordType | None, tags: dict[str, object], pair: _Pair
    ) -> None:
        writer, reader = pair
        targets, defaults = self._match(node, record, tags) if record else ({}, {})
        writer["fields"] = []
        reader["fields"] = []
        omitted = []
        for one in node["fields"]:
            field = targets.get(one["name"])
            name = field.encode_name if field else one["name"]
            written, read = self._resolve(one["type"], field.type if field else _ANY)
            writer["fields"].append({"name": one["name"], "type": written})
            if field or name in tags or not getattr(record, "forbid_unknown_fields", False):
                aliases = {} if name == one["name"] else {"aliases": [one["name"]]}
                reader["fields"].append({"name": name, "type": read, **aliases})
            was_omitted = one["name"] in node.get(OMITTED_IF_NULL, ())
            if field is not None:
                was_omitted = is_omitted_if_null(field) or (was_omitted and not allows_none(field))
            if was_omitted:
                omitted.append(name)
        for name, value in (defaults | tags).items():
            if name not in _keys(reader):
                # It is in JSON form already, and fastavro returns a string's default unchanged.
                added = {"name": name, "type": {"type": "string"}, "default": value}
                reader["fields"].append(added)
        if omitted or OMITTED_IF_NULL in node:
            for one in pair:
                one.update({"logicalType": SPARSE_TYPE, OMITTED_IF_NULL: omitted})

    def _match(
        self, node: Node, record: vt.RecordType, tags: dict[str, object]
    ) -> tuple[dict[str, inspect.Field], dict[str, object]]:
        """Return the class's field for each written name, and the defaults that it lacks."""
        targets = {one.encode_name: one for one in record.fields}
        defaults = {}
        written = _keys(node)
        for field in record.fields:
            spare = written - targets.keys()
            if field.encode_name in written | tags.keys() or not (spare or field.required):
                continue
            declared = [one for version in self._versions(node) for one in version["fields"]]
            names = {field.encode_name}
            if isinstance(record, vt.ModelType):
                names |= {path[0] for path in record.inputs[field.name] if len(path) == 1}
            with_default = [one for one in declared if one["name"] in names and "default" in one]
            if sources := spare & _linked_names(names, declared):
                targets[min(sources)] = field
            elif field.required and with_default:
                defaults[field.encode_name] = self._default(with_default[0], field.type)
        return targets, defaults

    def _default(self, field: Node, info: inspect.Type) -> object:
        """Return a default in JSON form. fastavro applies logical types only to what it reads."""
        if field["default"] in (None, []):
            return field["default"]
        out = io.BytesIO()
        try:
            schema = holder(type=field["type"])
            fastavro.schemaless_writer(out, schema, {"value": default_of(field)})
        except (TypeError, ValueError, AttributeError, KeyError) as error:
            raise ValueError(f"the default of {field['name']!r} is invalid: {error}") from error
        return _Resolution(self._declared).decoder(field["type"], info)(out.getvalue())

    def _empty_depth(self, node: Node) -> int:
        """Return how deeply a type that takes no bytes is nested, or 0 if it takes some.

        Raises ValueError if a few bytes could expand to a huge value by repeating such a type.
        """
        match node:
            case {"type": "null"} | {"type": "fixed", "size": 0}:
                return 1
            case list():
                for branch in node:
                    self._empty_depth(branch)
            case {"type": "map"}:
                self._empty_depth(node["values"])
            case {"type": "array"} if self._empty_depth(node["items"]):
                raise ValueError("it has an array whose items take no bytes")
            case {"type": "record", "name": name}:
                if name not in self._depths:
                    self._depths[name] = None
                    depths = [self._empty_depth(one["type"]) for one in node["fields"]]
                    if max(depths, default=0) > 2:
                        raise ValueError("it has nested records that take no bytes")
                    self._depths[name] = max(depths, default=0) + 1 if all(depths) else 0
                self._is_recursive |= self._depths[name] is None
                return self._depths[name] or 0
            case _:
                pass
        return 0


def _primitive(node: Node, union: list[Node], infos: list[inspect.Type]) -> _Pair:
    plain = {"type": node["type"]}
    wanted = {type(one) for one in infos} - {inspect.NoneType}
    if vt.ModelBytesType in wanted:
        wanted.add(inspect.StrType if vt.has_bytes_as_text(infos) else inspect.BytesType)
    if kind_of(node) in {"string", "uuid"} and wanted & {inspect.BytesType, inspect.ByteArrayType}:
        return plain, {"type": "bytes"}
    if kind_of(node) == "bytes" and inspect.StrType in wanted:
        return plain, {"type": "string"}
    if node["type"] in {"int", "long"} and wanted == {inspect.FloatType}:
        return plain, {"type": "double"}
    if node["type"] in {"int", "long"} and wanted <= {inspect.IntType, inspect.FloatType}:
        node = plain  # a date or a time that is read as its number
    if kind_of(node) in _PROMOTABLE and sum(one["type"] != "null" for one in union) > 1:
        node = plain | {"logicalType": _EXACT_TYPE}
    return node, node


def _keys(record: Node) -> set[str]:
    return {one["name"] for one in record["fields"]}


def _linked_names(names: set[str], declared: list[Node]) -> set[str]:
    """Return all names that a chain of aliases connects with these."""
    groups = [names_of(one) for one in declared if one.get("aliases")]
    while more := {name for group in groups if group & names for name in group} - names:
        names = names | more
    return names
