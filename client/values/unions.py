"""Decodes a union of dataclasses or of structs without tags, which msgspec refuses.

The keys of a value choose its class before it is validated. Otherwise an invalid value of one class
could pass as another class that has fewer fields.

Also finds the unions in pydantic's classes whose members can have the same JSON.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from itertools import combinations
from types import NoneType
from typing import Annotated, Any, Union, get_args, get_origin

from msgspec import inspect

from ringlog.client.values import value_types as vt
from ringlog.client.values.annotations import bare, field_types, resolve

TAG_HINT = 'give each class a field such as kind: Literal["deposit"]'
_WRITTEN_AS_TEXT: dict[type, type] = {
    inspect.DecimalType: Decimal,
    inspect.DateTimeType: datetime,
    inspect.DateType: date,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
}
"""Pydantic reads their text as a `str` if that comes first in the union. It prefers a UUID."""


class LookAlike(TypeError):
    """No value could tell two classes of a union apart."""


class ClassUnion:
    """The classes of a union, and whether it also allows None."""

    def __init__(self, records: dict[Any, vt.RecordType], *, allows_none: bool) -> None:
        """Raises LookAlike."""
        self.classes = list(records)
        self._allows_none = allows_none
        self._shapes = {
            cls: (vt.tags_of(one), {field.encode_name: field.type for field in one.fields})
            for cls, one in records.items()
        }
        for one, other in combinations(self.classes, 2):
            if self._shapes[one] == self._shapes[other]:
                raise LookAlike(f"{_names([one, other])} have the same fields")

    def decode(self, value: object, decode_as: Callable[[Any], object]) -> object:
        """Return `decode_as` of the class that has written a parsed value. Raises ValueError."""
        if (value is None and self._allows_none) or type(value) in self.classes:
            return value
        if not isinstance(value, dict):
            return decode_as(self.classes[0])  # it raises the usual error
        distances = {cls: self._distance(cls, value) for cls in self.classes}
        nearest = min(distances.values())
        results = {}
        errors = []
        for cls in (cls for cls in self.classes if distances[cls] == nearest):
            try:
                results[cls] = decode_as(cls)
            except ValueError as error:
                errors.append(error)
        if not results:
            raise errors[0]
        if len(results) > 1:
            raise ValueError(f"the value fits {_names(list(results))} equally well; {TAG_HINT}")
        return results.popitem()[1]

    def _distance(self, cls: object, value: dict[str, object]) -> tuple[bool, int, int]:
        tags, fields = self._shapes[cls]
        is_other = any(value.get(key, tag) != tag for key, tag in tags.items())
        keys = fields.keys() | tags.keys()
        return is_other, len(value.keys() - keys), len(keys - value.keys())


def class_union(kind: object) -> ClassUnion | None:
    """Return None unless `kind` is such a union. Raises TypeError."""
    if get_origin(kind) is Annotated:
        kind = get_args(kind)[0]
    return _class_union(kind) if get_origin(kind) is Union else None


@lru_cache(maxsize=256)
def _class_union(kind: object) -> ClassUnion | None:
    members = get_args(bare(kind))
    classes = [one for one in members if one is not NoneType]
    if len(classes) < 2 or vt.names_pydantic(kind):
        return None
    records = vt.records_in(list(map(inspect.type_info, classes)))
    if len(records) < len(classes) or all(getattr(one, "tag_field", None) for one in records):
        return None
    return ClassUnion(dict(zip(classes, records, strict=True)), allows_none=NoneType in members)


@lru_cache(maxsize=256)
def has_similar_classes(cls: type) -> bool:
    """Return True if a pydantic class holds a union of classes that no tag tells apart."""
    if not vt.is_pydantic(cls):
        return False  # msgspec allows only unions with tags
    for part in vt.parts(vt.describe(cls), set()):
        if isinstance(part, inspect.UnionType):
            tags = list(map(vt.tags_of, vt.records_in(vt.options(part))))
            if not all(_differ(one, other) for one, other in combinations(tags, 2)):
                return True
    return False


def has_union_with_text(hint: object, seen: set[object]) -> bool:
    """Return True if a type, or a field of a class in it, has `classes_beside_text`."""
    cls = get_origin(hint) or hint
    inner = list(get_args(hint))
    if cls is Union and classes_beside_text(vt.describe_field(hint)):
        return True
    if isinstance(cls, type) and cls not in seen:
        seen.add(cls)
        inner += field_hints(hint).values()
    return any(has_union_with_text(one, seen) for one in inner)


def field_hints(hint: object) -> dict[str, Any]:
    """Return the types of a class's fields, as far as they can be known."""
    with suppress(Exception):  # evaluating an annotation can raise anything
        if vt.is_pydantic(cls := get_origin(hint) or hint):
            return {name: resolve(one.annotation) for name, one in vt.model_fields(cls).items()}
        return field_types(hint)
    return {}


def classes_beside_text(info: inspect.Type) -> tuple[type, ...]:
    """Return the classes in a type that are written as text, and follow `str` in a union."""
    found: list[type] = []
    for part in vt.parts(info, set()):
        if isinstance(part, inspect.UnionType):
            kinds = list(map(vt.kind_of, vt.options(part)))
            if inspect.StrType in kinds:
                later = kinds[kinds.index(inspect.StrType) :]
                found += [cls for kind, cls in _WRITTEN_AS_TEXT.items() if kind in later]
    return tuple(found)


def _differ(tags: dict[str, object], others: dict[str, object]) -> bool:
    return any(others.get(key, tag) != tag for key, tag in tags.items())


def _names(classes: list[Any]) -> str:
    return " and ".join(one.__name__ for one in classes)
