"""Confluent's wire format: a zero byte, the schema's id in four bytes, and the encoded value."""

import io
import math
import struct
import threading
from collections.abc import Callable
from concurrent import futures
from functools import partial
from typing import Any

import fastavro
import msgspec
from fastavro import _read_py
from fastavro.read import LOGICAL_READERS

from ringlog.schemas.derivation import JSON_TYPE, OMITTED_IF_NULL, SPARSE_TYPE, Derivation
from ringlog.schemas.registry import SchemaRefused, SchemaRegistry, SchemaRegistryUnavailable

MAX_REFERENCES = 100
_HEADER = struct.Struct(">bi")
_CACHED_SCHEMAS = 1_000
_NOT_FOUND = frozenset({40401, 40402, 40403})
"""The only refusals that say something about a record. A plain 404 means that the URL is wrong."""

_Decoder = Callable[[bytes], object]

LOGICAL_READERS[f"string-{JSON_TYPE}"] = lambda text, *_: msgspec.json.decode(text)
LOGICAL_READERS[f"record-{SPARSE_TYPE}"] = lambda fields, schema, *_: {
    name: one
    for name, one in fields.items()
    if one is not None or name not in schema[OMITTED_IF_NULL]
}


def schema_id(data: bytes | None) -> int | None:
    """Return the id at the start of a key or value, or None if it is not in the wire format."""
    if data is None or len(data) < _HEADER.size or data[0]:
        return None
    number: int = _HEADER.unpack_from(data)[1]
    return number if number > 0 else None


class Writer:
    """Registers a type's schema, and encodes values with it."""

    def __init__(self, registry: SchemaRegistry, subject: str, derivation: Derivation) -> None:
        self._derivation, self._schema = derivation, fastavro.parse_schema(derivation.schema)
        self._header = _HEADER.pack(0, registry.register(subject, derivation.schema))

    def write(self, value: object) -> bytes:
        """Encode a value in JSON form. Raises ValueError."""
        out = io.BytesIO()
        out.write(self._header)
        fastavro.schemaless_writer(out, self._schema, self._derivation.datum(value))
        return out.getvalue()


class Reader:
    """Decodes Avro and JSON Schema values with the schemas that wrote them. It is thread-safe."""

    def __init__(self, registry: SchemaRegistry) -> None:
        self._registry = registry
        self._decoders: dict[int, _Decoder] = {}
        self._loading: dict[int, futures.Future[_Decoder]] = {}

    def read(self, data: bytes, wait_s: float | None = None) -> object:
        """Return a value in JSON form, except that a float can be infinite or NaN.

        With `wait_s`, a fetch that takes longer continues in the background, for a later call.

        Raises:
            ValueError: The data is malformed, or its schema does not exist or is Protobuf.
            SchemaRefused, SchemaRegistryUnavailable: The schema cannot be fetched now.
        """
        if (number := schema_id(data)) is None:
            raise ValueError("it does not start with the id of a schema")
        if (decode := self._decoders.get(number)) is None:
            decode = self._load(number) if wait_s is None else self._load_within(number, wait_s)
            if len(self._decoders) >= _CACHED_SCHEMAS:
                self._decoders = {}
            self._decoders[number] = decode
        try:
            return decode(data[_HEADER.size :])
        except Exception as error:  # fastavro raises many types for malformed data
            why = str(error) or type(error).__name__
            raise ValueError(f"it cannot be decoded with schema {number}: {why}") from error

    def read_json(self, data: bytes, wait_s: float | None = None) -> bytes:
        """Like `read`, but return JSON. What JSON has no number for becomes a string."""
        try:
            return msgspec.json.encode(_finite(self.read(data, wait_s)))
        except RecursionError:
            raise ValueError("it is nested too deeply") from None

    def _load_within(self, number: int, wait_s: float) -> _Decoder:
        def load() -> None:
            try:
                new.set_result(self._load(number))
            except Exception as error:  # noqa: BLE001 `result` raises it
                new.set_exception(error)

        new: futures.Future[_Decoder] = futures.Future()
        if (loading := self._loading.setdefault(number, new)) is new:
            threading.Thread(target=load, name="ringlog-schemas", daemon=True).start()
            futures.wait([new], wait_s)
        if not loading.done():
            raise SchemaRegistryUnavailable("the schema registry has not answered yet")
        self._loading.pop(number, None)
        return loading.result()

    def _load(self, number: int) -> _Decoder:
        try:
            found = self._schema("schemas", "ids", number)
            match found.get("schemaType", "AVRO"):
                case "JSON":
                    return msgspec.json.decode
                case "AVRO":
                    return self._avro_decoder(found)
                case other:
                    return partial(_refuse, f"only Avro and JSON Schema are supported, not {other}")
        except SchemaRefused as error:
            if error.error_code not in _NOT_FOUND:
                raise
            raise ValueError(f"its schema {number} cannot be loaded: {error.cause}") from error

    def _schema(self, *path: object, query: str = "") -> dict[str, Any]:
        found = self._registry.call("GET", *path, query=query)
        if not (isinstance(found, dict) and isinstance(found.get("schema"), str)):
            hint = "check the URL of the schema registry"
            raise SchemaRegistryUnavailable("the answer holds no schema", hint=hint)
        return found

    def _avro_decoder(self, found: dict[str, Any]) -> _Decoder:
        texts: dict[tuple[str, int], str] = {}
        self._fetch_references(found, texts, set())
        named: dict[str, Any] = {}
        try:
            for text in dict.fromkeys(texts.values()):
                fastavro.parse_schema(msgspec.json.decode(text), named, _ignore_default_error=True)
            schema = fastavro.parse_schema(
                msgspec.json.decode(found["schema"]), named, _ignore_default_error=True
            )
            shape = _Shape(named)
            shape.empty_depth(schema)
            whole = fastavro.parse_schema(shape.inlined(schema, set()))
        except Exception as error:  # noqa: BLE001 fastavro raises many types for an invalid schema
            return partial(_refuse, str(error))
        # The compiled reader has no recursion limit, so deeply nested data would crash the process.
        read = _read_py.schemaless_reader if shape.is_recursive else fastavro.schemaless_reader

        def decode(payload: bytes) -> object:
            value = read(source := io.BytesIO(payload), whole, None)
            if source.tell() != len(payload):
                raise ValueError("there are bytes after the value")
            return msgspec.to_builtins(value)

        return decode

    def _fetch_references(
        self, found: dict[str, Any], texts: dict[tuple[str, int], str], seen: set[tuple[str, int]]
    ) -> None:
        """Add the schemas that `found` refers to, each after those that it refers to itself."""
        for reference in found.get("references") or ():
            key = (reference["subject"], reference["version"])
            if key not in seen and len(seen) < MAX_REFERENCES:
                seen.add(key)
                path = ("subjects", key[0], "versions", key[1])
                other = self._schema(*path, query="deleted=true")
                self._fetch_references(other, texts, seen)
                texts[key] = other["schema"]


class _Shape:
    """Inspects a parsed schema, whose named types are in `named`."""

    def __init__(self, named: dict[str, Any]) -> None:
        self._named = named
        self._depths: dict[str, int | None] = {}
        self.is_recursive = False

    def empty_depth(self, schema: Any) -> int:
        """Return how deeply a type that takes no bytes is nested, or 0 if it takes some.

        Raises ValueError if a few bytes could expand to a huge value by repeating such a type.
        """
        match schema:
            case str() if schema in self._named:
                return self.empty_depth(self._named[schema])
            case "null" | {"type": "null"} | {"type": "fixed", "size": 0}:
                return 1
            case list():
                for branch in schema:
                    self.empty_depth(branch)
            case {"type": "map"}:
                self.empty_depth(schema["values"])
            case {"type": "array"} if self.empty_depth(schema["items"]):
                raise ValueError("it has an array whose items take no bytes")
            case {"type": "record" | "error", "name": name}:
                if name not in self._depths:
                    self._depths[name] = None
                    depths = [self.empty_depth(one["type"]) for one in schema["fields"]]
                    if max(depths, default=0) > 2:
                        raise ValueError("it has nested records that take no bytes")
                    self._depths[name] = max(depths, default=0) + 1 if all(depths) else 0
                self.is_recursive |= self._depths[name] is None
                return self._depths[name] or 0
            case _:
                pass
        return 0

    def inlined(self, schema: Any, defined: set[str]) -> Any:
        """Return a schema that defines each named type where it is first used."""
        match schema:
            case str() if schema in self._named:
                return self.inlined(self._named[schema], defined)
            case list():
                return [self.inlined(one, defined) for one in schema]
            case {"type": "record" | "error" | "enum" | "fixed", "name": name}:
                if name in defined:
                    return name
                defined.add(name)
                fields = schema.get("fields", ())
                own = {key: value for key, value in schema.items() if not key.startswith("__")}
                inner = [
                    {"name": f["name"], "type": self.inlined(f["type"], defined)} for f in fields
                ]
                return own | {"namespace": "", "fields": inner}
            case {"type": "array"}:
                return schema | {"items": self.inlined(schema["items"], defined)}
            case {"type": "map"}:
                return schema | {"values": self.inlined(schema["values"], defined)}
            case _:
                return schema


def _refuse(why: str, _payload: bytes) -> object:
    raise ValueError(why)


def _finite(value: object) -> object:
    match value:
        case float() if not math.isfinite(value):
            return str(value)
        case dict():
            return {key: _finite(item) for key, item in value.items()}
        case list():
            return [_finite(item) for item in value]
        case _:
            return value
