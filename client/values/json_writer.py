"""Writes any supported value as JSON.

An object is written as its own library writes it: pydantic for its classes, and msgspec for the
rest. A plain value goes straight to that library. Any other is first converted in Python, which
refuses NaN, and reads the first object of each class back.
"""
# ruff: noqa: ANN401  values can be anything

import dataclasses
import json
import math
import sys
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any
from uuid import UUID

import msgspec

from ringlog.client.values.mapped_objects import without_relationships
from ringlog.client.values.models import MASK, attributes_in_model, converter, spells_nan
from ringlog.client.values.plain_values import ALWAYS_PLAIN, is_plain, no_classes
from ringlog.client.values.typed_values import own_decoder, to_builtins
from ringlog.client.values.unions import has_similar_classes
from ringlog.client.values.value_comparison import (
    MAX_CLASSES,
    ReadBack,
    field_names,
    fields_of,
    may_become_text,
    text_fields,
)
from ringlog.client.values.value_types import is_pydantic

_SCALARS = (bytes, date, datetime, time, timedelta, Decimal, UUID, msgspec.UnsetType)
_MASK_BYTES = MASK.encode()

encode_plain = msgspec.json.Encoder().encode


class NotFinite(ValueError):
    """A value holds NaN or an infinity, which JSON lacks."""

    def __init__(self, number: float, path: str) -> None:
        super().__init__(f"JSON cannot represent {number} - at `{path}`")
        self.is_nan = math.isnan(number)


class JsonWriter:
    """Encodes values, and remembers the classes that it has checked. It is thread-safe."""

    def __init__(self, *, check_every_value: bool = False, nan_as_null: bool = False) -> None:
        self._nan_as_null = nan_as_null
        # Many classes are only ever written, and their consumers read dicts or other classes.
        self._read_back = ReadBack(every_value=check_every_value, refuses_unreadable=False)
        self._attributes: dict[type, tuple[str, ...] | None] = dict.fromkeys(_SCALARS, ())
        self.attributes_of = self._attributes.get
        """For `is_plain`: the classes that `encode_plain` can take without a further check."""
        self._models: dict[type, Callable[[object], bytes]] = {}
        """The encoders of the pydantic classes that have been checked."""
        self._beside_models: dict[type, tuple[()]] = dict.fromkeys(_SCALARS, ())
        """The classes that `_encode_with_models` can take. Its hook looks inside the models."""
        self._standard = json.JSONEncoder(allow_nan=False, default=self._to_plain)

    def write(self, value: object) -> bytes:
        """Return compact JSON in UTF-8. Raises TypeError, ValueError or RecursionError."""
        encode_model = self._models.get(type(value))
        try:
            if encode_model is None:
                if is_plain(value, self.attributes_of):
                    return encode_plain(value)
                if is_plain(value, self._beside_models.get):
                    data = _encode_with_models(value)
                    if data.find(_MASK_BYTES) < 0:  # a field's serializer may return a secret
                        return data
            elif is_plain(value, attributes_in_model):
                return encode_model(value)
        except TypeError, ValueError:
            pass  # the conversion accepts more, or else raises a clearer error
        return encode_plain(self._to_plain(value))

    def write_standard(self, value: object) -> str:
        """Return JSON in the spelling of `json.dumps`, with spaces and in ASCII."""
        try:
            return self._standard.encode(value)
        except TypeError, ValueError:  # `default` is called neither for dict keys nor for floats
            return self._standard.encode(to_builtins(self._to_plain(value)))

    def _to_plain(self, value: Any, path: str = "$") -> Any:
        """Convert a value to JSON's types. `path` is its place in the whole, for errors."""
        cls: type = type(value)
        if cls in ALWAYS_PLAIN:
            return value
        if cls is float:
            if math.isfinite(value):
                return value
            if self._nan_as_null and math.isnan(value):
                return None
            raise NotFinite(value, path)
        if isinstance(value, dict):
            return {
                key if type(key) is str else self._to_key(key, path): (
                    item if type(item) in ALWAYS_PLAIN else self._to_plain(item, f"{path}.{key}")
                )
                for key, item in value.items()
            }
        if isinstance(value, list | tuple | set | frozenset):
            if is_plain(items := list(value), no_classes):
                return items
            return [self._to_plain(item, f"{path}[{index}]") for index, item in enumerate(items)]
        if isinstance(value, msgspec.Raw):
            return msgspec.json.decode(value, type=msgspec.Raw)  # checks its syntax
        value = without_relationships(value)
        if isinstance(value, dict):
            return self._to_plain(value, path)
        return self._object_to_plain(value, path)

    def _object_to_plain(self, value: object, path: str) -> object:
        cls: type = type(value)
        plain = to_builtins(value)
        if not is_plain(plain, no_classes):
            if spells_nan(cls):
                plain = json.loads(converter(cls).plain_to_json(value))
            plain = self._to_plain(plain, path)
        if isinstance(value, Enum):
            self._remember(cls)
        elif field_names(cls) is not None and (cls not in self._models or may_become_text(value)):
            self._check(value, plain)
        return plain

    def _to_key(self, key: object, path: str) -> str | int:
        plain = self._to_plain(key, path)
        if plain is None or isinstance(plain, bool | float):
            return json.dumps(plain)
        if not isinstance(plain, str | int):
            raise TypeError(f"a {type(key).__name__} cannot be a key in JSON - at `{path}`")
        return plain

    def _check(self, value: object, plain: object) -> None:
        """Read an object back if its class, or one inside it, is new or has an ambiguous union."""
        classes = set(_classes_in(value))
        has_union = any(map(has_similar_classes, classes))
        if not self._read_back.every_value:
            new = {cls for cls in classes if cls not in self._attributes}
            if not new and not has_union and not may_become_text(value):
                return
            for cls in new:
                self._remember(cls)
        kind: object = getattr(value, "__orig_class__", type(value))  # with its type arguments
        if decode := own_decoder(kind):
            self._read_back.check(value, lambda: decode(encode_plain(plain)), has_union=has_union)

    def _remember(self, cls: Any) -> None:
        """Let later instances of an enum or a class with fields go straight to their library."""
        if len(self._attributes) >= MAX_CLASSES:
            self._models.clear()
            self._attributes.clear()
            self._attributes.update(dict.fromkeys(_SCALARS, ()))
            self._beside_models = dict.fromkeys(_SCALARS, ())
        if is_pydantic(cls):
            if not has_similar_classes(cls):  # or else each value is read back
                encode = converter(cls).plain_to_json
                self._models[cls] = partial(_model_to_json, encode) if text_fields(cls) else encode
                if not dataclasses.is_dataclass(cls):  # msgspec calls no hook for those
                    self._beside_models[cls] = ()
            self._attributes[cls] = None  # msgspec would ignore the aliases of a pydantic dataclass
        elif issubclass(cls, Enum):
            self._attributes[cls] = ("_value_",)
        else:
            self._attributes[cls] = tuple(map(sys.intern, field_names(cls) or ()))


SHARED_WRITER = JsonWriter()
"""Has the default options, so that a process checks each class once."""


def _model_to_json(encode: Callable[[object], bytes], model: object) -> bytes:
    """Encode a model that has `text_fields`. Raises ValueError if it must be read back."""
    if may_become_text(model):
        raise ValueError("the model is not plain")
    return encode(model)


def _plain_model(model: object) -> object:
    """Return the JSON form of a model. Raises ValueError if it needs the full conversion."""
    cls: type = type(model)
    if is_plain(model, attributes_in_model) and not (text_fields(cls) and may_become_text(model)):
        fields = converter(cls).plain_to_builtins(model)
        if is_plain(fields, no_classes):
            return fields
    raise ValueError("the model is not plain")


_encode_with_models = msgspec.json.Encoder(enc_hook=_plain_model).encode


def _classes_in(value: object) -> Iterator[type]:
    """Yield the enums and the classes with fields in a value, except inside pydantic's."""
    if isinstance(value, dict):
        yield from _classes_in([*value, *value.values()])
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            if type(item) not in ALWAYS_PLAIN:
                yield from _classes_in(item)
    elif isinstance(value, Enum) or is_pydantic(type(value)):
        yield type(value)
    elif (fields := fields_of(value)) is not None:
        yield type(value)
        # msgspec leaves out the private fields of attrs, which may refer back to the object.
        skips = hasattr(value, "__attrs_attrs__")
        yield from _classes_in([one for key, one in fields.items() if not skips or key[0] != "_"])
