"""Convert typed values to and from JSON.

msgspec handles dataclasses, structs and scalars such as `UUID` and `datetime`. Pydantic models are
left to pydantic, which is imported only after the application has passed one of its types.
"""

import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, is_dataclass
from enum import Enum
from functools import lru_cache, partial
from types import CoroutineType
from typing import Any, get_origin

import msgspec
import msgspec.inspect

from ringlog.client.errors import InvalidArgument
from ringlog.client.record import Record
from ringlog.client.values.annotations import (
    UNDEFINED_HINT,
    bare,
    check_aliases_in_fields,
    resolve,
    walk,
)
from ringlog.client.values.invalid_fields import raise_if_several
from ringlog.client.values.models import converter
from ringlog.client.values.numpy_values import is_numpy_or_pandas, to_standard
from ringlog.client.values.unions import TAG_HINT, LookAlike, class_union
from ringlog.client.values.value_types import (
    ModelBytesType,
    RecordType,
    describe,
    describe_field,
    is_pydantic,
    names_pydantic,
    options,
    parts,
)

Decode = Callable[[bytes | None], object]


@dataclass(frozen=True, slots=True)
class PureDeserializer:
    """A deserializer that runs no application code, so it cannot hang and is safe to repeat."""

    decode: Decode
    parse: Callable[[bytes], object]
    """Faster, and gives the same result unless it raises."""

    def __call__(self, data: bytes | None) -> object:
        """Decode a key or value."""
        return self.decode(data)


def dump_other(value: object) -> object:
    """The `enc_hook` for msgspec. Convert an object of a class that it does not know."""
    cls: type = type(value)
    if is_pydantic(cls):
        return converter(cls).dump(value)
    if is_numpy_or_pandas(value):
        return to_standard(value)
    if isinstance(value, msgspec.Raw):
        return msgspec.json.decode(value)
    if isinstance(value, getattr(sys.modules.get("django.utils.functional"), "Promise", ())):
        return str.__str__(str(value))  # a lazy string, as from `gettext_lazy`
    # The `json` module writes a subclass as its base, whatever methods it overrides.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    raise TypeError(f"Object of type {cls.__name__} is not JSON serializable")


def to_builtins(value: object, kind: object = None) -> object:
    """Convert a value, which will be read as `kind`, to the dicts, lists and scalars of JSON."""
    if is_pydantic(type(value)):
        return dump_other(value)  # msgspec would take a pydantic dataclass for a plain one
    if kind is not None and names_pydantic(kind) and not is_pydantic(bare(kind)):
        return converter(kind).dump(value)
    return msgspec.to_builtins(value, str_keys=True, enc_hook=dump_other)


@lru_cache(maxsize=256)
def own_decoder(cls: object) -> Callable[[bytes], object] | None:
    """Return None for a class that does not say how a consumer would read it."""
    try:
        if getattr(cls, "__parameters__", ()) or any(_unknown_classes(cls)):
            return None
        return json_decoder(cls)
    except TypeError, NameError, RecursionError:
        return None


def usable_type(given: object) -> Any:  # noqa: ANN401 any annotation
    """Resolve a type for values. Raises NameError or TypeError if every value would fail."""
    kind = resolve(given)
    try:
        infos = (describe(kind),) if names_pydantic(kind) else _described(kind)
    except RecursionError:
        raise TypeError("only pydantic can read a type alias that contains itself") from None
    for part in () if names_pydantic(kind) else parts(infos, set()):
        if isinstance(part, msgspec.inspect.CustomType) and is_pydantic(part.cls):
            describe(part.cls)  # raises for an undefined name
        elif isinstance(part, RecordType | msgspec.inspect.NamedTupleType):
            check_aliases_in_fields(get_origin(part.cls) or part.cls)
    classes = [getattr(one, "cls", None) for info in infos for one in options(info)]
    if any((get_origin(cls) or cls) is Record for cls in classes):
        # All its fields have defaults, so any JSON object would pass as a blank record.
        raise TypeError("a Record holds the value, and is not the value's type")
    return kind


def json_decoder(kind: object) -> Callable[[bytes], object]:
    """Return a function that parses JSON as `kind`, and raises ValueError if it is invalid."""
    if names_pydantic(kind):
        return converter(kind).from_json
    if (union := class_union(kind)) is not None:
        decoders = {cls: json_decoder(cls) for cls in union.classes}
        return lambda data: union.decode(msgspec.json.decode(data), lambda cls: decoders[cls](data))
    return msgspec.json.Decoder(kind, dec_hook=load_model).decode


def convert(value: object, kind: object) -> object:
    """Convert an already parsed value to `kind`. Raises ValueError if it is invalid."""
    if names_pydantic(kind):
        return converter(kind).from_python(value)
    if (union := class_union(kind)) is not None:
        return union.decode(value, partial(convert, value))
    return msgspec.convert(value, kind, dec_hook=load_model)


def from_builtins(value: object, kind: object) -> Any:  # noqa: ANN401 a value of `kind`
    """The reverse of `to_builtins`. Raises ValueError, which names every invalid field."""
    if names_pydantic(kind):
        return converter(kind).from_json(json.dumps(value))
    if (union := class_union(kind)) is not None:
        return union.decode(value, partial(from_builtins, value))
    try:
        return msgspec.convert(value, kind, str_keys=True, dec_hook=load_model)
    except msgspec.ValidationError:
        raise_if_several(lambda: value, kind, _check_as_json)
        raise


def typed_deserializer(given: object, deserializer: Decode | str | None) -> Decode:
    """Return the deserializer for a consumer's `value_type` and `value_deserializer`.

    Raises:
        InvalidArgument: No value could be decoded as `kind`, so every record would fail.
    """
    try:
        kind = usable_type(given)
        if callable(deserializer):
            return partial(_convert_result, deserializer, kind)
        if deserializer is None and (read := _raw_reader(kind)):
            return partial(_decode, read, kind)
        for unknown in _unknown_classes(kind):
            raise TypeError(f"{unknown!r} cannot be read from JSON")
        _check_bytes_beside_models(kind)
        parse = json_decoder(kind)
        decode = partial(_decode, parse, kind)
        return decode if _runs_application_code(kind) else PureDeserializer(decode, parse)
    except (TypeError, NameError) as error:
        hint = (
            "use a dataclass, a msgspec struct, a pydantic 2 model or a type such as list[int], or "
            "set value_deserializer to a function"
        )
        if isinstance(error, NameError):
            hint = UNDEFINED_HINT
        elif isinstance(error, LookAlike):
            hint = TAG_HINT
        elif "union" in str(error):
            hint = "a union inside another type needs tagged msgspec structs, or pydantic models"
        cause = str(error).partition("\n")[0]  # pydantic adds a link
        raise InvalidArgument(f"unsupported value_type {given!r}: {cause}", hint=hint) from error


def _check_bytes_beside_models(kind: object) -> None:
    """Raise TypeError if pydantic would read a dataclass's bytes as text. msgspec writes base64."""
    classes = (one for one in walk(kind, set()) if isinstance(one, type))
    plain = [one for one in classes if is_dataclass(one) and not is_pydantic(one)]
    for cls in plain if names_pydantic(kind) else ():
        found = parts(describe_field(cls), set())
        if any(isinstance(one, ModelBytesType) and one.is_base64 is None for one in found):
            raise TypeError(
                f"pydantic would misread the bytes in {cls.__name__}; make it a pydantic model too"
            )


def is_text(kind: object) -> bool:
    """Return True for a resolved type whose values are read as plain text, not as JSON."""
    return bare(kind) in (str, str | None)


def is_binary(kind: object) -> bool:
    """Return True for a resolved type whose values stay bytes."""
    return bare(kind) in (bytes, bytes | None)


def _raw_reader(kind: object) -> Callable[[bytes], object] | None:
    """Return the function that reads text or bytes, or None for any other type."""
    if not is_text(kind) and not is_binary(kind):
        return None
    read: Callable[[bytes], object] = bytes.decode if is_text(kind) else bytes
    may_have_constraints = bare(kind) != kind
    return (lambda data: convert(read(data), kind)) if may_have_constraints else read


def _described(kind: object) -> tuple[msgspec.inspect.Type, ...]:
    union = class_union(kind)
    return msgspec.inspect.multi_type_info([kind] if union is None else union.classes)


def _runs_application_code(kind: object) -> bool:
    """Return whether decoding a type can call a validator, a hook or a default factory."""
    if names_pydantic(kind):
        return True
    for part in parts(_described(kind), set()):
        cls: Any = getattr(part, "cls", None)
        if isinstance(part, msgspec.inspect.Field):
            if part.default_factory not in (msgspec.NODEFAULT, list, dict, set):
                return True
        elif isinstance(part, msgspec.inspect.EnumType):
            if any("_missing_" in vars(base) for base in cls.__mro__ if base is not Enum):
                return True
        elif isinstance(part, msgspec.inspect.CustomType) or any(
            hasattr(get_origin(cls) or cls, name) for name in ("__post_init__", "__attrs_attrs__")
        ):
            return True
    return False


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
        found = parts(_described(kind), set())
        classes = (one.cls for one in found if isinstance(one, msgspec.inspect.CustomType))
        yield from (one for one in classes if one is not object and not is_pydantic(one))
