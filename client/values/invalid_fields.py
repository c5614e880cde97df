"""Name every invalid field of a value that has failed validation."""

from collections.abc import Callable, Iterator
from itertools import islice
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

import msgspec
import msgspec.inspect

from ringlog.client.values.annotations import bare, field_types

MAX_FIELDS = 100

Problem = tuple[str, str]
"""The path of a field, and what is wrong with it."""
Check = Callable[[object, object], object]
"""Validates a parsed value as a type, and raises ValueError if it is invalid."""

_CLASSES = (
    msgspec.inspect.StructType,
    msgspec.inspect.DataclassType,
    msgspec.inspect.TypedDictType,
)


class InvalidFields(msgspec.ValidationError):
    """Several fields are invalid. msgspec's own error names only the first."""


def describe(error: BaseException) -> str:
    """Return the text for a validation error that may be about several fields, or else ""."""
    if isinstance(error, InvalidFields):
        return str(error)
    is_pydantic = type(error).__module__.startswith("pydantic_core")
    if not is_pydantic or not hasattr(error, "errors"):
        return ""
    problems = [(".".join(map(str, one["loc"])), one["msg"]) for one in error.errors()]
    return _text(problems) if all(path for path, _ in problems) else ""


def raise_if_several(parse: Callable[[], object], kind: object, check: Check) -> None:
    """Check each field of an invalid value, and raise InvalidFields if more than one fails."""
    try:
        problems = list(islice(_problems(parse(), kind, check, ""), MAX_FIELDS + 1))
    except TypeError, NameError, RecursionError, msgspec.DecodeError:
        return  # the first error is all that can be said
    if len(problems) > 1:
        raise InvalidFields(_text(problems))


def _text(problems: list[Problem]) -> str:
    """Put the names first, because a dead letter's reason is cut off."""
    shown = problems[:MAX_FIELDS]
    names = ", ".join(dict.fromkeys(_printable(path) for path, _ in shown))
    more = " and more" if len(problems) > MAX_FIELDS else ""
    details = "; ".join(_printable(f"{path}: {message}") for path, message in shown)
    return f"invalid {names}{more} ({details})"


def _printable(text: str) -> str:
    """Shorten and escape text that may come from the record, such as the key of a dict."""
    return text[:200] if text.isprintable() else repr(text[:200])


def _problems(value: object, kind: object, check: Check, path: str) -> Iterator[Problem]:
    try:
        check(value, kind)
    except ValueError as error:
        inner = _problems_inside(value, kind, check, path and f"{path}.")
        yield next(inner, (path, describe(error) or str(error)))
        yield from inner


def _problems_inside(value: object, kind: Any, check: Check, prefix: str) -> Iterator[Problem]:  # noqa: ANN401 any annotation
    kind = bare(kind)
    origin = get_origin(kind)
    arguments = [one for one in get_args(kind) if one is not NoneType]
    if origin in {Union, UnionType} and len(arguments) == 1:
        yield from _problems_inside(value, arguments[0], check, prefix)
    elif origin in {list, set, frozenset} and arguments and isinstance(value, list):
        for index, item in enumerate(value):
            yield from _problems(item, arguments[0], check, f"{prefix}{index}")
    elif origin is dict and len(arguments) == 2 and isinstance(value, dict):
        for key, item in value.items():
            yield from _problems(item, arguments[1], check, f"{prefix}{key}")
    elif isinstance(value, dict) and isinstance(info := msgspec.inspect.type_info(kind), _CLASSES):
        hints = field_types(info.cls)
        for field in info.fields:
            name = field.encode_name
            if name in value:
                yield from _problems(value[name], hints.get(field.name, Any), check, prefix + name)
            elif field.required:
                yield prefix + name, "missing"
