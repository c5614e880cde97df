"""Convert typed values to and from JSON.

msgspec handles dataclasses, structs and scalars such as `UUID` and `datetime`. Pydantic models are
left to pydantic, which is imported only after the application has passed one of its types.
"""

import json
import logging
import math
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from types import CoroutineType
from typing import Any

import msgspec
import msgspec.inspect

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.invalid_fields import raise_if_several
from ringlog.client.runtime.models import converter
from ringlog.client.runtime.value_comparison import check_equal, field_names
from ringlog.client.runtime.value_types import is_pydantic, names_pydantic, parts

Decode = Callable[[bytes | None], object]

log = logging.getLogger("ringlog.client")


def dump_model(value: object) -> object:
    """The `enc_hook` for msgspec. Return a pydantic model's fields as JSON types."""
    cls: type = type(value)
    if not is_pydantic(cls):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    return converter(cls).dump(value)


def to_builtins(value: object, kind: object = None) -> object:
    """Convert a value, which will be read as `kind`, to the dicts, lists and scalars of JSON."""
    if is_pydantic(type(value)):
        return dump_model(value)  # msgspec would take a pydantic dataclass for a plain one
    if kind is not None and names_pydantic(kind) and not is_pydantic(kind):
        return converter(kind).dump(value)
    return msgspec.to_builtins(value, str_keys=True, enc_hook=dump_model)


def to_checked_builtins(value: object) -> object:
    """Like `to_builtins`, but raise ValueError if an object's own class would read it changed."""
    cls: type = type(value)
    if field_names(cls) is not None:
        return _checked_object(value)
    return to_builtins(with_checked_objects(value))


def with_checked_objects(value: object) -> object:
    """Replace each object that has fields with its JSON form, after reading that back."""
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"JSON cannot represent {value}")  # msgspec would write null
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, dict):
        return {key: with_checked_objects(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [with_checked_objects(item) for item in value]
    cls: type = type(value)
    return value if field_names(cls) is None else _checked_object(value)


def _checked_object(value: object) -> object:
    plain = to_builtins(value)
    cls: object = getattr(value, "__orig_class__", type(value))  # with its type arguments
    if (decode := _own_decoder(cls)) is None:
        return plain
    try:
        received = decode(msgspec.json.encode(plain))
    except Exception:  # noqa: BLE001 a validator or __post_init__ can raise anything
        # Many classes are only ever written, and their consumers read dicts or other classes.
        # One that does use this class gets an error, never a changed value.
        with_checked_objects(plain)  # NaN would be lost for all of them
        _warn_unreadable(type(value).__qualname__)
        return plain
    try:
        check_equal(value, received)
    except ValueError as error:
        raise ValueError(
            f"{type(value).__name__} cannot be read back from its JSON: {error}; correct the "
            "value or the field's type, or send a dict"
        ) from error
    return plain


@lru_cache(maxsize=256)
def _warn_unreadable(name: str) -> None:
    """Warn once for each class. The cause is left out, because it may quote a secret."""
    log.warning(
        "sending a %s that its own class rejects, so a consumer with that value_type will fail; "
        "check that its fields have the declared types",
        name,
    )


@lru_cache(maxsize=256)
def _own_decoder(cls: object) -> Callable[[bytes], object] | None:
    """Return None for a class that does not say how a consumer would read it."""
    try:
        if getattr(cls, "__parameters__", ()) or any(_unknown_classes(cls)):
            return None
        return json_decoder(cls)
    except (TypeError, NameError):
        return None


def json_decoder(kind: object) -> Callable[[bytes], object]:
    """Return a function that parses JSON as `kind`, and raises ValueError if it is invalid."""
    if names_pydantic(kind):
        return converter(kind).from_json
    return msgspec.json.Decoder(kind, dec_hook=load_model).decode


def convert(value: object, kind: object) -> object:
    """Convert an already parsed value to `kind`. Raises ValueError if it is invalid."""
    if names_pydantic(kind):
        return converter(kind).from_python(value)
    return msgspec.convert(value, kind, dec_hook=load_model)


def from_builtins(value: object, kind: object) -> Any:  # noqa: ANN401 a value of `kind`
    """The reverse of `to_builtins`. Raises ValueError, which names every invalid field."""
    if names_pydantic(kind):
        return converter(kind).from_json(json.dumps(value))
    try:
        return msgspec.convert(value, kind, str_keys=True, dec_hook=load_model)
    except msgspec.ValidationError:
        raise_if_several(lambda: value, kind, _check_as_json)
        raise


def typed_deserializer(kind: object, deserializer: Decode | str | None) -> Decode:
    """Return the deserializer for a consumer's `value_type` and `value_deserializer`.

    Raises:
        InvalidArgument: No value could be decoded as `kind`, so every record would fail.
    """
    try:
        if callable(deserializer):
            if not names_pydantic(kind):
                msgspec.inspect.type_info(kind)
            return partial(_convert_result, deserializer, kind)
        if deserializer is None and kind in (bytes, bytes | None):
            return partial(_decode, bytes, kind)
        if deserializer is None and kind in (str, str | None):
            return partial(_decode, bytes.decode, kind)
        for unknown in _unknown_classes(kind):
            raise TypeError(f"{unknown!r} cannot be read from JSON")
        return partial(_decode, json_decoder(kind), kind)
    except (TypeError, NameError) as error:
        raise InvalidArgument(
            f"unsupported value_type {kind!r}: {error}",
            hint="use a dataclass, a msgspec struct, a pydantic 2 model or a type such as "
            "list[int], or set value_deserializer to a function",
        ) from error


def _decode(decode: Callable[[bytes], object], kind: object, data: bytes | None) -> object:
    if data is not None:
        try:
            return decode(data)
        except msgspec.ValidationError:
            raise_if_several(partial(msgspec.json.decode, data), kind, _check_as_json)
            raise
    try:
        return convert(None, kind)
    except ValueError:
        raise ValueError(
            "the record is a tombstone; add `| None` to the type to accept it"
        ) from None


def _convert_result(deserializer: Decode, kind: object, data: bytes | None) -> object:
    value = deserializer(data)
    # The consumer reports a coroutine as a programming error, not as an invalid record.
    if isinstance(value, CoroutineType):
        return value
    try:
        return convert(value, kind)
    except msgspec.ValidationError:
        raise_if_several(lambda: value, kind, convert)
        raise


def _check_as_json(value: object, kind: object) -> object:
    return json_decoder(kind)(msgspec.json.encode(value))


def load_model(kind: type, value: object) -> object:
    """The `dec_hook` for msgspec, for a pydantic model in a field of a dataclass or struct."""
    if not is_pydantic(kind) or isinstance(value, kind):
        return value  # msgspec checks that it is an instance
    # A strict model accepts a string for a UUID or a time only from JSON.
    return converter(kind).from_json(msgspec.json.encode(value))


def _unknown_classes(kind: object) -> Iterator[object]:
    """Yield the classes in a type that neither library can decode."""
    if not names_pydantic(kind):
        found = parts(msgspec.inspect.type_info(kind), set())
        classes = (one.cls for one in found if isinstance(one, msgspec.inspect.CustomType))
        yield from (one for one in classes if one is not object and not is_pydantic(one))
