"""Conversion between typed messages and JSON."""

import dataclasses
import functools
import json
import math
import types
import typing
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from ringlog.client.values.annotations import field_types, resolve
from ringlog.client.values.mapped_objects import without_relationships
from ringlog.client.values.models import attributes_in_model, converter, spells_nan
from ringlog.client.values.plain_values import ALWAYS_PLAIN, is_plain
from ringlog.client.values.typed_values import (
    dump_other,
    json_decoder,
    load_model,
    to_builtins,
    usable_type,
)
from ringlog.client.values.value_comparison import ReadBack, is_stand_in
from ringlog.client.values.value_types import is_model_of, names_pydantic
from ringlog.pubsub.errors import SchemaError

_SCALARS = frozenset({str, int, float, bool, bytes})
_BINARY = (bytes, bytearray)


class Codec[T]:
    """Encodes and decodes the messages of one schema. The schema `bytes` passes them unchanged."""

    checks_types = True
    """If False, a field can hold None or any other value, whatever its declared type."""

    def __init__(
        self, schema: type[T], *, convert_text: bool = False, check_every_value: bool = False
    ) -> None:
        self._read_back = ReadBack(every_value=check_every_value)
        self._convert_text = convert_text
        self._name = getattr(schema, "__name__", repr(schema))
        try:
            self._with_constraints = usable_type(schema)
            self._decode = json_decoder(self._with_constraints)
        except (TypeError, NameError) as error:
            raise TypeError(f"{self._name} cannot be used as a schema: {error}") from error
        self.schema: type[T] = resolve(schema, keeps_metadata=False)
        self._is_pydantic = names_pydantic(self.schema)
        if self.schema is bytes:
            self._decode = functools.partial(msgspec.convert, type=self._with_constraints)

    def encode(self, message: T) -> bytes:
        """Check a message against the schema and encode it."""
        try:
            message = typing.cast("T", without_relationships(message))
            body = (
                self._with_pydantic(message) if self._is_pydantic else self._with_msgspec(message)
            )
            if self.schema is not bytes and self._read_back.is_due(message):
                self._read_back.check(
                    message,
                    lambda: self.decode(body),
                    shared_fields_only=is_stand_in(message, self.schema),
                    skip=self._is_replaced,
                )
        except (msgspec.MsgspecError, TypeError, NameError, ValueError, RecursionError) as error:
            raise SchemaError(f"Cannot send the message as {self._name}: {error}") from error
        return body

    def _with_pydantic(self, message: T) -> bytes:
        schema = self._with_constraints
        cls: type = type(message)
        is_valid = is_model_of(message, schema)
        is_checked = is_valid and not self._read_back.is_due(message)
        if is_checked and is_plain(message, attributes_in_model):
            return converter(cls).plain_to_json(message)
        data = to_builtins(message, schema)  # refuses a masked secret
        if spells_nan(cls):
            data = json.loads(converter(cls).plain_to_json(message))
        body = msgspec.json.encode(_to_builtins(data, "$", convert_text=False))
        if not is_valid:
            self.decode(body)
        return body

    def _with_msgspec(self, message: T) -> bytes:
        data = _to_builtins(message, "$", convert_text=self._convert_text)
        try:
            self._validate(data)
        except msgspec.ValidationError:
            self._validate(_restore_none(data, self.schema))
        return bytes(data) if self.schema is bytes else msgspec.json.encode(data)

    def _validate(self, data: object) -> None:
        msgspec.convert(
            data, self._with_constraints, builtin_types=_BINARY, str_keys=True, dec_hook=load_model
        )

    def _is_replaced(self, value: object) -> bool:
        """None can stand for a default, and `convert_text` asks for a conversion."""
        return value is None or (self._convert_text and isinstance(value, str | bytes))

    def decode(self, body: bytes) -> T:
        """Decode a message. Unknown fields are ignored, and missing ones get their defaults."""
        if self._with_constraints is bytes:
            return typing.cast("T", body)
        try:
            try:
                return typing.cast("T", self._decode(body))
            except msgspec.ValidationError:
                if self.schema is bytes:
                    raise
                data = _restore_none(msgspec.json.decode(body), self.schema)
                kind: type[T] = self._with_constraints
                return msgspec.convert(data, kind, str_keys=True, dec_hook=load_model)
        except Exception as error:  # a schema's __post_init__ can raise anything
            raise SchemaError(f"Cannot read the message as {self._name}: {error}") from error


class Encoded(Codec[Any]):
    """The codec of a producer whose messages are already encoded with the schema's own codec."""

    def encode(self, message: bytes) -> bytes:
        """Return the message."""
        return message


def codec_for[T](schema: type[T] | Codec[T], **options: bool) -> Codec[T]:
    """Return the codec of a schema. The TrustGraph adapter passes a codec of its own instead."""
    return schema if isinstance(schema, Codec) else Codec(schema, **options)


def _to_builtins(value: Any, path: str, *, convert_text: bool) -> Any:
    """Convert a value to JSON's types and bytes. `path` is its place in the message, for errors."""
    if isinstance(value, float) and not math.isfinite(value):
        raise TypeError(f"JSON cannot represent {value} - at `{path}`")
    if type(value) in _SCALARS or value is None:
        return value
    cls: type = type(value)
    if hasattr(cls, "__dataclass_fields__"):
        value = {
            one.name: _as_declared(item, one.hint) if convert_text else item
            for one in _fields(cls)
            if (item := getattr(value, one.name)) is not None or one.needs_null
        }
    convert = functools.partial(_to_builtins, convert_text=convert_text)
    if isinstance(value, Mapping):
        return {
            key: item if type(item) in ALWAYS_PLAIN else convert(item, f"{path}.{key}")
            for key, item in value.items()
        }
    if isinstance(value, list | tuple | set | frozenset):
        return [convert(item, f"{path}[{index}]") for index, item in enumerate(value)]
    try:
        converted = msgspec.to_builtins(value, builtin_types=_BINARY, enc_hook=dump_other)
    except TypeError as error:
        raise TypeError(f"{error} - at `{path}`") from error
    return converted if converted is value else convert(converted, path)  # it may hold NaN


def _as_declared(value: object, hint: object) -> object:
    """Convert between `str` and `bytes`, as UTF-8, if a field holds one but declares the other."""
    if isinstance(value, str) and hint in (bytes, bytes | None):
        return value.encode()
    if isinstance(value, bytes) and hint in (str, str | None):
        return value.decode()
    return value


class _Field(NamedTuple):
    name: str
    hint: Any
    is_none_if_omitted: bool
    needs_null: bool
    """Whether None is a valid value that would turn into another default if it were omitted."""


@functools.cache
def _fields(schema: Any) -> list[_Field]:
    hints = field_types(schema, keeps_metadata=False)
    fields = []
    for field in dataclasses.fields(typing.get_origin(schema) or schema):
        hint = hints[field.name]
        required = field.default is field.default_factory is dataclasses.MISSING
        nullable = hint is Any or (_is_union(hint) and types.NoneType in typing.get_args(hint))
        needs_null = nullable and not required and field.default is not None
        fields.append(_Field(field.name, hint, required and nullable, needs_null))
    return fields


def _is_union(hint: object) -> bool:
    return typing.get_origin(hint) in (typing.Union, types.UnionType)


def _restore_none(data: Any, hint: Any) -> Any:
    """Prepare data for msgspec, which distinguishes a null field from an omitted one.

    Null counts as omitted where the type excludes None, and an omitted `T | None` field without a
    default is None.
    """
    arguments = typing.get_args(hint)
    if _is_union(hint):
        return functools.reduce(_restore_none, arguments, data)
    if isinstance(data, dict) and dataclasses.is_dataclass(typing.get_origin(hint) or hint):
        return {
            name: _restore_none(data.get(name), field_hint)
            for name, field_hint, none_if_omitted, needs_null in _fields(hint)
            if none_if_omitted or data.get(name) is not None or (needs_null and name in data)
        }
    if _SCALARS.issuperset(arguments):
        return data
    if isinstance(data, dict) and len(arguments) == 2:
        return {key: _restore_none(item, arguments[1]) for key, item in data.items()}
    if isinstance(data, list) and arguments[1:] in ((), (...,)):
        return [_restore_none(item, arguments[0]) for item in data]
    return data
