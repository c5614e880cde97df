"""Convert typed values to and from JSON.

msgspec handles dataclasses, structs and scalars such as `UUID` and `datetime`. Pydantic models are
left to pydantic, which is imported only after the application has passed one of its types.
"""

from collections.abc import Callable, Collection, Iterator
from functools import lru_cache, partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, get_args

import msgspec
import msgspec.inspect

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.invalid_fields import raise_if_several

if TYPE_CHECKING:
    from pydantic import TypeAdapter

Decode = Callable[[bytes | None], object]

_MASK = "**********"
"""What pydantic writes to JSON instead of a secret."""


def dump_model(value: Any) -> object:  # noqa: ANN401 any object
    """The `enc_hook` for msgspec. Return a pydantic model's fields as JSON types."""
    if not _is_pydantic(type(value)):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    dump = partial(value.model_dump, by_alias=True, round_trip=True)
    fields = dump(mode="json")
    if _MASK in repr(fields) and _is_masked(dump(), fields):
        raise ValueError(
            f"pydantic would replace a secret in {type(value).__name__} with asterisks; give that "
            "field a serializer that calls get_secret_value(), or exclude it"
        )
    return fields


def _is_masked(original: object, dumped: object) -> bool:
    """Return True if `dumped` has the mask where `original` has a secret."""
    if isinstance(original, dict) and isinstance(dumped, dict):
        return any(map(_is_masked, original.values(), dumped.values()))
    if isinstance(original, Collection) and isinstance(dumped, list):
        return any(map(_is_masked, original, dumped))
    return dumped == _MASK and hasattr(original, "get_secret_value")


def to_builtins(value: object) -> object:
    """Convert a value to the dicts, lists and scalars of JSON."""
    return msgspec.to_builtins(value, str_keys=True, enc_hook=dump_model)


def json_decoder(kind: object) -> Callable[[bytes], object]:
    """Return a function that parses JSON as `kind`, and raises ValueError if it is invalid."""
    if _names_pydantic(kind):
        return _adapter(kind).validate_json
    return msgspec.json.Decoder(kind, dec_hook=_load_model).decode


def convert(value: object, kind: object) -> object:
    """Convert an already parsed value to `kind`. Raises ValueError if it is invalid."""
    if _names_pydantic(kind):
        return _adapter(kind).validate_python(value)
    return msgspec.convert(value, kind, dec_hook=_load_model)


def typed_deserializer(kind: object, deserializer: Decode | str | None) -> Decode:
    """Return the deserializer for a consumer's `value_type` and `value_deserializer`.

    Raises:
        InvalidArgument: No value could be decoded as `kind`, so every record would fail.
    """
    try:
        if callable(deserializer):
            if not _names_pydantic(kind):
                msgspec.inspect.type_info(kind)
            return partial(_convert_result, deserializer, kind)
        if deserializer is None and kind in (bytes, bytes | None):
            return partial(_decode, bytes, kind)
        if deserializer is None and kind in (str, str | None):
            return partial(_decode, bytes.decode, kind)
        if not _names_pydantic(kind):
            for unknown in _unknown_classes(msgspec.inspect.type_info(kind), set()):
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


def _is_pydantic(kind: object) -> bool:
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def _names_pydantic(kind: object) -> bool:
    """Return True for a pydantic class, and for a union or container of one."""
    return _is_pydantic(kind) or any(map(_names_pydantic, get_args(kind)))


@lru_cache(maxsize=256)
def _adapter(kind: Any) -> "TypeAdapter[object]":  # noqa: ANN401 any type annotation
    from pydantic import TypeAdapter  # imported late: pydantic is optional

    return TypeAdapter(kind)


def _load_model(kind: type, value: object) -> object:
    """The `dec_hook` for msgspec, for a pydantic model in a field of a dataclass or struct."""
    if not _is_pydantic(kind) or isinstance(value, kind):
        return value  # msgspec checks that it is an instance
    # A strict model accepts a string for a UUID or a time only from JSON.
    return _adapter(kind).validate_json(msgspec.json.encode(value))


def _unknown_classes(node: object, seen: set[int]) -> Iterator[object]:
    """Yield the classes in a msgspec type description that neither library can decode."""
    if isinstance(node, msgspec.inspect.CustomType):
        if node.cls is not object and not _is_pydantic(node.cls):
            yield node.cls
    elif isinstance(node, tuple):
        for child in node:
            yield from _unknown_classes(child, seen)
    elif isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in seen:
        seen.add(id(node))
        yield from _unknown_classes(msgspec.structs.astuple(node), seen)
