"""A codec that converts messages with TrustGraph's own serializer.

On the wire, `bytes` fields stay base64, so plain `ringlog.pubsub` programs and stored messages use
the same format. What TrustGraph's serializer refuses, such as bytes that are not UTF-8, is left to
the plain codec.
"""

import base64
import contextlib
import dataclasses
import functools
import json
import types
import typing
from collections.abc import Callable
from typing import Any

from ringlog.client.values.annotations import field_types, resolve
from ringlog.pubsub.codec import Codec

_WITHOUT_BYTES = frozenset({str, int, float, bool, types.NoneType})


class TrustGraphCodec[T](Codec[T]):
    """Keeps None, and checks no types. `serializer` is TrustGraph's module for the conversion."""

    checks_types = False

    def __init__(self, schema: type[T], serializer: types.ModuleType) -> None:
        self.schema = resolve(schema, keeps_metadata=False)
        self._serializer = serializer

    @functools.cached_property
    def _plain(self) -> Codec[T]:
        return Codec(self.schema, convert_text=True)

    def encode(self, message: T) -> bytes:
        """Encode a message."""
        if self.schema is not bytes:
            with contextlib.suppress(TypeError, ValueError, RecursionError):
                data = self._serializer.dataclass_to_dict(message)
                return json.dumps(_map_bytes(data, self.schema, _to_base64)).encode()
        return self._plain.encode(message)

    def decode(self, body: bytes) -> T:
        """Decode a message."""
        if self.schema is not bytes:
            with contextlib.suppress(Exception):  # a schema's __post_init__ can raise anything
                data = _map_bytes(json.loads(body), self.schema, _from_base64)
                message: T = self._serializer.dict_to_dataclass(data, self.schema)
                return message
        return self._plain.decode(body)


def _to_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _from_base64(text: str) -> str:
    return base64.b64decode(text, validate=True).decode()


@functools.cache
def _hints(schema: type) -> dict[str, Any]:
    try:
        return field_types(schema, keeps_metadata=False)
    except NameError:
        return {field.name: field.type for field in dataclasses.fields(schema)}


def _map_bytes(data: Any, hint: Any, convert: Callable[[str], str]) -> Any:
    """Convert each text in `data` that is in a place where `hint` declares `bytes`."""
    if hint is bytes:
        return convert(data) if isinstance(data, str) else data
    if isinstance(data, dict) and isinstance(hint, type) and dataclasses.is_dataclass(hint):
        hints = _hints(hint)
        return {key: _map_bytes(item, hints.get(key), convert) for key, item in data.items()}
    arguments = typing.get_args(hint)
    if _WITHOUT_BYTES.issuperset(arguments):
        return data
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        for argument in arguments:
            data = _map_bytes(data, argument, convert)
    elif isinstance(data, dict):
        data = {key: _map_bytes(item, arguments[-1], convert) for key, item in data.items()}
    elif isinstance(data, list | tuple):
        data = [_map_bytes(item, arguments[0], convert) for item in data]
    return data
