"""Compares a value with what a consumer would get, so that a send can report a change."""
# ruff: noqa: ANN401  values can be anything

import dataclasses
import json
import logging
import re
from collections import deque
from collections.abc import Callable, Mapping
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any
from uuid import UUID

import msgspec

from ringlog.client.values import value_types as vt
from ringlog.client.values.annotations import bare
from ringlog.client.values.numpy_values import is_numpy_or_pandas, to_standard
from ringlog.client.values.plain_values import is_plain, no_classes
from ringlog.client.values.unions import (
    TAG_HINT,
    classes_beside_text,
    field_hints,
    has_similar_classes,
    has_union_with_text,
)

MAX_CLASSES = 4096
"""How many classes are remembered. Some programs create a class for each value."""

_SCALARS = frozenset({str, int, float, bool, bytes, type(None), date, datetime, UUID})
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)

log = logging.getLogger("ringlog.client")


@lru_cache(maxsize=256)
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the field names of a model, dataclass, struct or attrs class, or else None."""
    if vt.is_pydantic(cls):
        return tuple(vt.model_fields(cls))
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if dataclasses.is_dataclass(cls):
        return tuple(one.name for one in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(one.name for one in cls.__attrs_attrs__)
    return None


def fields_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of an object whose class has `field_names`, or else None."""
    cls: type = type(value)
    if (names := field_names(cls)) is None:
        return None
    fields = {name: getattr(value, name, msgspec.UNSET) for name in names}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


class Changed(ValueError):
    """A value would not arrive equal. The message names the field, and quotes no value."""


class ChangedClass(Changed):
    """An object would arrive as one of an unrelated class, as in a union of similar classes."""


class ChangedToText(Changed):
    """A value in a union with `str`, such as a Decimal, would arrive as that `str`."""


class ReadBack:
    """Checks sent values. It warns once for each class, or with `every_value` refuses the value."""

    def __init__(self, *, every_value: bool, refuses_unreadable: bool = True) -> None:
        self.every_value = every_value
        self._refuses_unreadable = every_value and refuses_unreadable
        self._checked: set[type] = set()
        self._warned: set[str] = set()

    def is_due(self, value: object) -> bool:
        """Return whether a value is the first of its class, or must be checked anyway."""
        cls: type = type(value)
        if self.every_value or cls not in self._checked:
            return True
        return has_similar_classes(cls) or may_become_text(value)

    def check(
        self, sent: object, read: Callable[[], object], *, has_union: bool = False, **options: Any
    ) -> None:
        """Compare a value with the result of `read`. `options` are those of `check_equal`."""
        if len(self._checked) >= MAX_CLASSES:
            self._checked.clear()
            self._warned.clear()
        self._checked.add(type(sent))
        name = type(sent).__qualname__
        try:
            check_equal(sent, read(), **options)
        except ChangedToText as error:
            raise ValueError(f"in a {type(sent).__name__}, {error}") from error
        except Changed as error:
            cls: type = type(sent)
            if isinstance(error, ChangedClass) and (has_union or has_similar_classes(cls)):
                raise ValueError(f"in a {type(sent).__name__}, {error}; {TAG_HINT}") from error
            if self.every_value:
                raise ValueError(
                    f"{type(sent).__name__} does not read back equal: {error}; correct the value "
                    "or the field's type, or turn off check_every_value"
                ) from error
            self._warn(name, f"does not read back equal: {error}")
        except Exception as error:  # a validator or __post_init__ can raise anything
            if self._refuses_unreadable:
                raise
            problem = f"its own class rejects at `{_place_of(error)}`"
            self._warn(name, f"{problem}, so a consumer with that type will fail")

    def _warn(self, name: str, problem: str) -> None:
        if name not in self._warned:
            self._warned.add(name)
            hint = "unless that is intended, correct the value or the field's type"
            log.warning("sending a %s that %s; %s", name, problem, hint)


def is_stand_in(value: object, kind: object) -> bool:
    """Return whether a value is sent as a class with fields that is not its own."""
    cls = bare(kind)
    return isinstance(cls, type) and field_names(cls) is not None and type(value) is not cls


def _place_of(error: BaseException) -> str:
    """Return the field that a validation error names. The rest of it may quote a secret."""
    cause: Any = error.__cause__ or error
    if type(cause).__module__.startswith("pydantic_core") and hasattr(cause, "errors"):
        return ".".join(["$", *map(str, cause.errors()[0]["loc"])])
    found = re.search(r"at `(\$[^`]*)`", str(error))
    return found[1] if found else "$"


def check_equal(
    sent: Any,
    received: Any,
    path: str = "$",
    *,
    shared_fields_only: bool = False,
    skip: Callable[[object], bool] | None = None,
    field: tuple[type, str] | None = None,
) -> None:
    """Raise Changed, which names the field, unless the values are equal.

    Objects are compared by their fields, since a class need not define `==`. A tuple equals a list,
    and NaN equals NaN. With `shared_fields_only`, objects may be of different classes. `skip`
    says which of the sent values are meant to change. `field` is the class and name that hold them.
    """
    if (type(sent) in _SCALARS and sent == received) or (skip and skip(sent)):
        return
    if is_numpy_or_pandas(sent):
        return  # it is meant to arrive as a standard type, and its `==` need not give a bool
    ours = sent if isinstance(sent, Mapping) else fields_of(sent)
    theirs = received if isinstance(received, Mapping) else fields_of(received)
    if ours is not None and theirs is not None:
        if ours is sent and theirs is not received:
            return  # a dict stands in for the class, and has passed its validation
        is_same_class = ours is sent or isinstance(received, type(sent))
        is_equal = shared_fields_only or (is_same_class and ours.keys() == theirs.keys())
        pairs = [(key, one, theirs[key]) for key, one in ours.items() if key in theirs]
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        is_equal = len(sent) == len(received)
        pairs = list(zip(range(len(sent)), sent, received, strict=False))
    else:
        is_equal = sent == received or _is_same_scalar(sent, received)
        pairs = []
    if not is_equal:
        _report_difference(sent, received, path, field)
        return
    first: Changed | None = None
    for key, one, other in pairs:
        try:
            check_equal(
                one,
                other,
                f"{path}[{key}]" if ours is None else f"{path}.{key}",
                shared_fields_only=shared_fields_only,
                skip=skip,
                field=field if ours is None or ours is sent else (type(sent), key),
            )
        except Changed as error:  # one that is only logged must not hide a refusal
            first = error if first is None or isinstance(error, ChangedToText) else first
    if first is not None:
        raise first


def _report_difference(sent: Any, received: Any, path: str, field: tuple[type, str] | None) -> None:
    """Raise Changed, unless the field asks for it. The values may be secret, and are left out."""
    is_set = isinstance(sent, set | frozenset) and isinstance(received, set | frozenset)
    if field is not None and str in map(type, received - sent if is_set else [received]):
        for lost in sent - received if is_set else [sent]:
            if isinstance(lost, text_fields(field[0]).get(field[1], ())):
                name = type(lost).__name__
                raise ChangedToText(
                    f"the {name} would arrive as str - at `{path}`; name the allowed texts, as in "
                    f'`{name} | Literal["none"]`, or write `{name} | str` in that order if no text '
                    f"can pass for a {name}"
                )
    if _is_as_declared(sent, received, field):
        where = f"{field[0].__name__}.{field[1]}" if field else "a value"
        _warn_once(type(sent).__name__, where)
        return
    how = "changed" if type(sent) is type(received) else f"as {type(received).__name__}"
    is_other = fields_of(sent) and fields_of(received) and not isinstance(sent, type(received))
    kind = ChangedClass if is_other else Changed
    raise kind(f"the {type(sent).__name__} would arrive {how} - at `{path}`")


def may_become_text(value: Any, classes: tuple[type, ...] = ()) -> bool:
    """Return True if a value holds a Decimal or a time in a field whose union has `str` first.

    Only such a value needs to be read back. `classes` are those of the field that holds it.
    """
    cls: type = type(value)
    if fields := text_fields(cls):
        for name, inner in fields.items():
            one = getattr(value, name, None)
            if not is_plain(one, no_classes) and may_become_text(one, inner):
                return True
        return False
    if not isinstance(value, _CONTAINERS):
        return isinstance(value, classes)
    if is_plain(value, no_classes):
        return False
    items = [*value, *value.values()] if isinstance(value, dict) else value
    return any(may_become_text(one, classes) for one in items)


@lru_cache(maxsize=MAX_CLASSES)
def text_fields(cls: type) -> dict[str, tuple[type, ...]]:
    """Return the fields that can hold a union with `str` first, and their `classes_beside_text`.

    A field has no classes of its own if `Any` or a serializer may make the text.
    """
    return {
        name: _beside_text(cls, name, hint)
        for name, hint in (field_hints(cls) if field_names(cls) else {}).items()
        if has_union_with_text(hint, set())
    }


def _beside_text(cls: type, name: str, hint: object) -> tuple[type, ...]:
    try:
        if not vt.is_pydantic(cls):
            info = vt.describe_field(hint)
        elif isinstance(info := vt.describe(cls), vt.ModelType):  # or else it is a RootModel
            info = {one.name: one.type for one in info.fields}[name]
    except TypeError, NameError, KeyError:  # the field has no usable annotation
        return ()
    has_any = any(isinstance(one, msgspec.inspect.AnyType) for one in vt.parts(info, set()))
    return () if has_any else classes_beside_text(info)


@lru_cache(maxsize=256)
def _warn_once(kind: str, where: str) -> None:
    log.warning("the %s in %s arrives in another form; declare its exact type", kind, where)


def _is_as_declared(sent: object, received: object, field: tuple[type, str] | None) -> bool:
    """Return whether all of a value arrives, but in the form that its field's type asks for.

    Examples are a UUID in a `str` field, and a datetime in a `dict[str, Any]`. Only pydantic allows
    unions such as `str | UUID`, in which the same JSON stands for two different, valid values.
    """
    if fields_of(received) is not None:
        return False
    if field and (declared := vt.model_fields(field[0]).get(field[1])):
        parts = vt.parts(vt.describe_field(declared.annotation), set())
        if not any(isinstance(one, msgspec.inspect.AnyType) for one in parts):
            return False
    if isinstance(sent, Mapping) and isinstance(received, Mapping) and len(sent) != len(received):
        return False  # keys such as 1 and "1" have collided
    try:
        return _as_json(sent) == _as_json(received)
    except TypeError, ValueError:
        return False


def _as_json(value: object) -> object:
    def dump(one: Any) -> object:
        if is_numpy_or_pandas(one):
            return to_standard(one)
        if not vt.is_pydantic(type(one)):
            raise TypeError(type(one))
        return vt.adapter(Any).dump_python(one, mode="json", by_alias=True, round_trip=True)

    return json.loads(json.dumps(msgspec.to_builtins(value, str_keys=True, enc_hook=dump)))


def _is_same_scalar(sent: object, received: object) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime):
        # In the hour of a clock change, `==` is False for any two times in different zones.
        return bool(sent.tzinfo and received.tzinfo) and not sent - received
    return _is_nan(sent) and _is_nan(received)


def _is_nan(value: object) -> bool:
    return isinstance(value, float | Decimal) and Decimal(value).is_nan()
