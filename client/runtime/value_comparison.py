"""Compares a value with what a consumer would get, so that a send can refuse to change it."""
# ruff: noqa: ANN401  values can be anything

import dataclasses
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

import msgspec

from ringlog.client.runtime.value_types import is_pydantic, model_fields

_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})


def fields_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a model, dataclass, struct or attrs class, or else None."""
    cls = type(value)
    if is_pydantic(cls):
        names = list(model_fields(cls))
    elif isinstance(value, msgspec.Struct):
        names = list(value.__struct_fields__)
    elif dataclasses.is_dataclass(cls):
        names = [one.name for one in dataclasses.fields(value)]
    elif hasattr(cls, "__attrs_attrs__"):
        names = [one.name for one in value.__attrs_attrs__]
    else:
        return None
    fields = {name: getattr(value, name, msgspec.UNSET) for name in names}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


def check_equal(
    sent: Any,
    received: Any,
    path: str = "$",
    *,
    shared_fields_only: bool = False,
    skip: Callable[[object], bool] | None = None,
) -> None:
    """Raise ValueError, which names the field, unless the values are equal.

    Objects are compared by their fields, since a class need not define `==`. A tuple equals a list,
    and NaN equals NaN. With `shared_fields_only`, objects may be of different classes. `skip`
    says which of the sent values are meant to change.
    """
    if (type(sent) in _SCALARS and sent == received) or (skip and skip(sent)):
        return
    ours = sent if isinstance(sent, Mapping) else fields_of(sent)
    theirs = received if isinstance(received, Mapping) else fields_of(received)
    if ours is not None and theirs is not None:
        if ours is sent and theirs is not received:
            return  # a dict stands in for the class, and has passed its validation
        is_same_class = ours is sent or isinstance(received, type(sent))
        is_equal = shared_fields_only or (is_same_class and ours.keys() == theirs.keys())
        pairs = [(f"{path}.{key}", one, theirs[key]) for key, one in ours.items() if key in theirs]
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        is_equal = len(sent) == len(received)
        pairs = [(f"{path}[{n}]", one, received[n]) for n, one in enumerate(sent[: len(received)])]
    else:
        is_equal = sent == received or (_is_nan(sent) and _is_nan(received))
        pairs = []
    if not is_equal:
        # The values are left out, because they may be secret.
        how = "changed" if type(sent) is type(received) else f"as {type(received).__name__}"
        raise ValueError(f"the {type(sent).__name__} would arrive {how} - at `{path}`")
    for where, one, other in pairs:
        check_equal(one, other, where, shared_fields_only=shared_fields_only, skip=skip)


def _is_nan(value: object) -> bool:
    return isinstance(value, float | Decimal) and Decimal(value).is_nan()
