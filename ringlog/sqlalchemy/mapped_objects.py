"""Keeps related rows out of an event that holds mapped objects.

A mapped object loads each relationship that is read, and the JSON serializer reads every field of a
dataclass. An order's event would then have the customer's row, with its password hash.
"""
# ruff: noqa: ANN401  values can be anything

import copy
import dataclasses
from collections.abc import Callable
from typing import Any

import msgspec
import sqlalchemy
from sqlalchemy import Column, SelectBase, TextClause
from sqlalchemy.orm import InstanceState, Mapper
from sqlalchemy.sql import visitors

from ringlog.client.values.plain_values import ALWAYS_PLAIN
from ringlog.client.values.value_comparison import fields_of
from ringlog.client.values.value_types import is_pydantic


def state_of(value: object) -> InstanceState[Any] | None:
    """Return the state of a mapped object, or else None."""
    is_mapped = hasattr(type(value), "_sa_class_manager")
    state = sqlalchemy.inspect(value, raiseerr=False) if is_mapped else None
    return state if isinstance(state, InstanceState) else None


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


def related_names(mapper: Mapper[Any]) -> set[str]:
    """Return the attributes that read other rows: relationships, and subqueries."""
    subqueries = (one.key for one in mapper.column_attrs if _has_subquery(one.columns[0]))
    return {*mapper.relationships.keys(), *subqueries}


def _has_subquery(expression: Any) -> bool:
    """SQL text counts too, because it could be a subquery."""
    return not isinstance(expression, Column) and any(
        isinstance(part, SelectBase | TextClause) or getattr(part, "is_literal", False)
        for part in visitors.iterate(expression)
    )


def _columns(state: InstanceState[Any]) -> object:
    instance: Any = state.obj()
    mapper = state.mapper
    if is_pydantic(mapper.class_):
        return instance  # SQLModel leaves out its relationships itself, and its excluded fields
    names = list(mapper.column_attrs.keys())
    if dataclasses.is_dataclass(instance):  # it may keep a column out of its fields on purpose
        names = [one.name for one in dataclasses.fields(instance)]
    related = related_names(mapper)
    for name, descriptor in mapper.all_orm_descriptors.items():
        if hasattr(descriptor, "target_collection"):  # an association proxy
            related.add(name)
    return {name: as_columns(getattr(instance, name)) for name in names if name not in related}


def _replaced(value: Any, replace: Callable[[InstanceState[Any]], object]) -> Any:
    """Replace the mapped objects in a value. Only the containers that change are copied."""
    if type(value) in ALWAYS_PLAIN:
        return value
    if (state := state_of(value)) is not None:
        return replace(state)
    is_sequence = isinstance(value, list | tuple | set | frozenset)
    parts = dict(enumerate(value)) if is_sequence else value
    if not isinstance(parts, dict):
        parts = fields_of(value) or {}
    changes = {}
    for key, part in parts.items():
        if (new := _replaced(part, replace)) is not part:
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
    for name, new in changes.items():
        object.__setattr__(value, name, new)  # the class may be frozen
    return value
