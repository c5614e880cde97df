"""Undoes pydantic's change of NaN and infinity to None in fields without a declared float type.

Each encoder then treats them as it does in a `float` field, where pydantic keeps them.
"""
# ruff: noqa: ANN401  values can be anything

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any

from ringlog.client.values import value_types as vt
from ringlog.client.values.value_comparison import MAX_CLASSES, fields_of

log = logging.getLogger("ringlog.client")


def restore_nan(value: object, dumped: object, dump_python: Callable[[], object]) -> object:
    """Return `dumped`, the JSON form of `value`, with the numbers that it has lost.

    `dump_python` gives the same shape, with the same aliases and exclusions, but keeps all floats.
    """
    contents = list(_contents(value))
    if not any(map(_is_not_finite, contents)):
        return dumped
    try:
        restored = _restored(dump_python(), dumped)
    except TypeError:  # a set of models has no Python form, because dicts are not hashable
        _warn_once(type(value).__qualname__)
        return dumped
    classes: set[type] = set(map(type, contents))
    if restored != dumped and any(map(_may_intend_null, classes)):
        _warn_once(type(value).__qualname__)
        return dumped
    return restored


def _is_not_finite(value: object) -> bool:
    return isinstance(value, float) and not math.isfinite(value)


def _contents(value: object) -> Iterator[Any]:
    """Yield a value and everything in it, once. An excluded field may refer back to its owner."""
    seen: dict[int, object] = {}
    pending = [value]
    while pending:
        one = pending.pop()
        if id(one) in seen:
            continue
        seen[id(one)] = one  # keeps its id from being reused
        yield one
        if isinstance(one, Mapping):
            pending += [*one, *one.values()]
        elif isinstance(one, list | tuple | set | frozenset | deque):
            pending += one
        elif isinstance(one, Enum):
            pending.append(one.value)
        elif fields := fields_of(one):
            pending += fields.values()


def _restored(original: Any, dumped: Any) -> Any:
    if isinstance(original, Enum):
        original = original.value
    if _is_not_finite(original) and dumped in (None, "None"):  # the text is for a key
        return original
    if isinstance(original, Mapping) and isinstance(dumped, dict):
        if len(original) == len(dumped):
            return dict(map(_restored, original.items(), map(list, dumped.items())))
        return {key: _restored(original.get(key), item) for key, item in dumped.items()}
    if isinstance(dumped, list):
        if isinstance(original, set | frozenset):  # the two may differ in order
            lost = filter(_is_not_finite, _contents(original))
            return [next(lost, one) if None in _contents(one) else one for one in dumped]
        if isinstance(original, list | tuple | deque) and len(original) == len(dumped):
            return list(map(_restored, original, dumped))
    return dumped


@lru_cache(maxsize=MAX_CLASSES)
def _may_intend_null(cls: type) -> bool:
    """Return whether a class has a setting or a JSON-only serializer that may have chosen None."""
    if not vt.is_pydantic(cls):
        return False
    for part in _contents(vt.adapter(cls).core_schema):
        if not isinstance(part, dict):
            continue
        if part.get("ser_json_inf_nan") in ("null", "strings"):
            return True
        if part.get("when_used") in ("json", "json-unless-none") and "function" in part:
            module = getattr(part["function"], "__module__", None) or ""
            if module.partition(".")[0] not in {"pydantic", "builtins"}:
                return True
    return False


@lru_cache(maxsize=MAX_CLASSES)
def _warn_once(name: str) -> None:
    log.warning(
        "sending a %s with NaN or infinity, which can arrive as null; if that is intended, set "
        'ser_json_inf_nan="null" in its model_config',
        name,
    )
