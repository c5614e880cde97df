"""Keeps related rows out of a value that holds mapped objects.

A mapped object loads each relationship that is read, and the JSON serializer reads every field of a
dataclass. An order's event would then have the customer's row, with its password hash.
SQLAlchemy is imported only once one of its objects is seen.
"""
# ruff: noqa: ANN401  values can be anything

import copy
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from ringlog.client.values.models import attributes_in_model
from ringlog.client.values.plain_values import ALWAYS_PLAIN, is_plain
from ringlog.client.values.value_comparison import field_names, fields_of
from ringlog.client.values.value_types import is_mapped, is_pydantic

if TYPE_CHECKING:
    from sqlalchemy.orm import InstanceState, Mapper

_Replace = Callable[["InstanceState[Any]"], object]


def state_of(value: object) -> InstanceState[Any] | None:
    """Return the state of a mapped object, or else None."""
    if not is_mapped(type(value)):
        return None
    from sqlalchemy import inspect, orm

    state = inspect(value, raiseerr=False)
    return state if isinstance(state, orm.InstanceState) else None


def states_in(value: object) -> list[InstanceState[Any]]:
    """Return the states of the mapped objects in a value."""
    found = []

    def note(state: InstanceState[Any]) -> object:
        found.append(state)
        return state.obj()

    _replaced(value, note)
    return found


def as_columns(value: object) -> object:
    """Return a value that has a dict of columns in place of each mapped object."""
    return _replaced(value, _columns)


def without_relationships(value: object) -> object:
    """Like `as_columns`, but only for classes with fields. JSON refuses other mapped objects."""
    if "sqlalchemy.orm" not in sys.modules or is_plain(value, attributes_in_model):
        return value
    return _replaced(value, _columns_of_fields)


def _columns_of_fields(state: InstanceState[Any]) -> object:
    cls: type = state.class_
    return _columns(state) if field_names(cls) else state.obj()


def related_names(mapper: Mapper[Any]) -> set[str]:
    """Return the attributes that read other rows: relationships, and subqueries."""
    subqueries = (one.key for one in mapper.column_attrs if _has_subquery(one.columns[0]))
    return {*mapper.relationships.keys(), *subqueries}


def _has_subquery(expression: Any) -> bool:
    """SQL text counts too, because it could be a subquery."""
    from sqlalchemy.sql import visitors
    from sqlalchemy.sql.expression import SelectBase, TextClause
    from sqlalchemy.sql.schema import Column

    return not isinstance(expression, Column) and any(
        isinstance(part, SelectBase | TextClause) or getattr(part, "is_literal", False)
        for part in visitors.iterate(expression)
    )


def _columns(state: InstanceState[Any]) -> object:
    instance: Any = state.obj()
    mapper = state.mapper
    if is_pydantic(mapper.class_):
        return instance  # SQLModel leaves out its relationships itself, and its excluded fields
    # A class may keep a column out of its fields on purpose.
    cls: type = mapper.class_
    names = field_names(cls) or mapper.column_attrs.keys()
    if hasattr(instance, "__attrs_attrs__"):
        names = [name for name in names if name[0] != "_"]  # as msgspec does
    related = related_names(mapper)
    for name, descriptor in mapper.all_orm_descriptors.items():
        if hasattr(descriptor, "target_collection"):  # an association proxy
            related.add(name)
    return {name: as_columns(getattr(instance, name)) for name in names if name not in related}


def _replaced(value: Any, replace: _Replace, around: tuple[int, ...] = ()) -> Any:
    """Replace the mapped objects in a value. Only the containers that change are copied.

    `around` has the ids of the value's containers. A field that is not sent may refer back to one.
    """
    if type(value) in ALWAYS_PLAIN or id(value) in around:
        return value
    if (state := state_of(value)) is not None:
        return replace(state)
    is_sequence = isinstance(value, list | tuple | set | frozenset)
    parts = dict(enumerate(value)) if is_sequence else value
    if not isinstance(parts, dict):
        parts = fields_of(value) or {}
    changes = {}
    around = (*around, id(value))
    for key, part in parts.items():
        if (new := _replaced(part, replace, around)) is not part:
            changes[key] = new
    if not changes:
        return value
    if is_sequence:
        return list({**parts, **changes}.values())
    return _changed(value, changes)


def _changed(value: Any, changes: dict[Any, object]) -> object:
    """Return a copy of a dict, or of an object with fields."""
    if isinstance(value, dict):
        return {**value, **changes}
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.replace(value, **changes)
    value = copy.copy(value)
    extra = getattr(value, "__pydantic_extra__", None) or {}
    for name, new in changes.items():
        if name in extra:
            extra[name] = new
        else:
            object.__setattr__(value, name, new)  # the class may be frozen
    return value
