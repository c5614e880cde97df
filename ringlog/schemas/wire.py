"""Confluent's wire format: a zero byte, the schema's id in four bytes, and the encoded value."""

import io
import logging
import math
import struct
import threading
from collections.abc import Iterator
from concurrent import futures
from functools import partial
from typing import Any

import fastavro
import msgspec

from ringlog._logs import contain_errors
from ringlog.client.values.value_types import describe
from ringlog.schemas import graph, subjects
from ringlog.schemas.derivation import Derivation
from ringlog.schemas.encoding import datum
from ringlog.schemas.registry import SchemaRefused, SchemaRegistry, SchemaRegistryUnavailable
from ringlog.schemas.resolution import Decoder, decoder

_HEADER = struct.Struct(">bi")
_CACHED_SCHEMAS = 1_000
_MAX_WARNINGS = 100

log = contain_errors(logging.getLogger("ringlog.schemas"))


def schema_id(data: bytes | None) -> int | None:
    """Return the id at the start of a key or value, or None if it is not in the wire format."""
    if data is None or len(data) < _HEADER.size or data[0]:
        return None
    number: int = _HEADER.unpack_from(data)[1]
    return number if number > 0 else None


class Writer:
    """Finds or registers a type's schema, and encodes values with it."""

    def __init__(self, registry: SchemaRegistry, subject: str, derivation: Derivation) -> None:
        number, self._node = subjects.choose(registry, subject, derivation.node)
        self._subject = subject
        self._info = derivation.info
        self._schema = graph.holder(type=self._node)
        self._header = _HEADER.pack(0, number)
        self._decode = decoder(self._node, self._info, list)
        self._reported: set[str] = set()

    def write(self, value: object) -> tuple[bytes, list[str]]:
        """Encode a value in JSON form, and list the fields that it loses. Raises ValueError."""
        dropped: list[str] = []
        converted = datum(self._node, self._info, value, "$", dropped)
        out = io.BytesIO()
        out.write(self._header)
        fastavro.schemaless_writer(out, self._schema, {"value": converted})
        return out.getvalue(), dropped

    def read_back(self, data: bytes) -> object:
        """Return what a reader gets from the result of `write`. Raises ValueError."""
        return _decoded(self._decode, data)

    def warn(self, dropped: list[str]) -> None:
        """Log each lost field once."""
        for name in dropped:
            if name not in self._reported and len(self._reported) < _MAX_WARNINGS:
                self._reported.add(name)
                text = "field %r is not sent, because the schema of subject %r lacks it"
                log.warning(text, name, self._subject)


class Reader:
    """Decodes Avro and JSON Schema values for a type. It is thread-safe."""

    def __init__(self, registry: SchemaRegistry, value_type: Any = Any) -> None:
        self._info = describe(value_type)
        self._registry = registry
        self._decoders: dict[int, Decoder] = {}
        self._loading: dict[int, futures.Future[Decoder]] = {}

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
        return _decoded(decode, data)

    def read_json(self, data: bytes, wait_s: float | None = None) -> bytes:
        """Like `read`, but return JSON. What JSON has no number for becomes a string."""
        try:
            return msgspec.json.encode(_finite(self.read(data, wait_s)))
        except RecursionError:
            raise ValueError("it is nested too deeply") from None

    def _load_within(self, number: int, wait_s: float) -> Decoder:
        def load() -> None:
            try:
                new.set_result(self._load(number))
            except Exception as error:  # noqa: BLE001 `result` raises it
                new.set_exception(error)

        new: futures.Future[Decoder] = futures.Future()
        if (loading := self._loading.setdefault(number, new)) is new:
            threading.Thread(target=load, name="ringlog-schemas", daemon=True).start()
            futures.wait([new], wait_s)
        if not loading.done():
            raise SchemaRegistryUnavailable("the schema registry has not answered yet")
        self._loading.pop(number, None)
        return loading.result()

    def _load(self, number: int) -> Decoder:
        try:
            found = graph.fetch(self._registry, "schemas", "ids", number)
            match found.get("schemaType", "AVRO"):
                case "JSON":
                    return msgspec.json.decode
                case "AVRO":
                    return self._avro_decoder(number, found)
                case other:
                    return partial(_refuse, f"only Avro and JSON Schema are supported, not {other}")
        except SchemaRefused as error:
            if error.error_code not in graph.NOT_FOUND:
                raise
            raise ValueError(f"its schema {number} cannot be loaded: {error.cause}") from error

    def _avro_decoder(self, number: int, found: dict[str, Any]) -> Decoder:
        try:
            written = graph.graph_of(self._registry, found)
            return decoder(written, self._info, partial(self._versions, number))
        except SchemaRefused, SchemaRegistryUnavailable:
            raise
        except Exception as error:  # noqa: BLE001 fastavro raises many types for an invalid schema
            return partial(_refuse, str(error))

    def _versions(self, number: int) -> Iterator[graph.Node]:
        """Yield the versions of the subjects that have a schema."""
        path = ("schemas", "ids", number, "versions")
        uses = self._registry.call("GET", *path, query="deleted=true")
        for subject in dict.fromkeys(one["subject"] for one in uses):
            yield from (node for _, node in graph.versions_of(self._registry, subject))


def _decoded(decode: Decoder, data: bytes) -> object:
    try:
        return decode(data[_HEADER.size :])
    except Exception as error:  # fastavro raises many types for malformed data
        why = str(error) or type(error).__name__
        raise ValueError(f"it cannot be decoded with schema {schema_id(data)}: {why}") from error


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
