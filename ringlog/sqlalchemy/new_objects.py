"""Gives new objects their generated columns for a serializer, and nothing else.

A new object loads nothing from the database. After a flush, it loads each relationship that is
read, so a serializer that reads all fields would publish related rows. While the serializer runs,
those attributes therefore get a loader that finds nothing, like SQLAlchemy's own for a new object.

This applies to all new objects of the session, because a value can hold them in any way.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import ColumnElement, SelectBase, TextClause, event
from sqlalchemy.orm import InstanceState, ORMExecuteState, Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.base import LoaderCallableStatus
from sqlalchemy.sql import visitors


class _Loaders(dict[str, Any]):
    """An object's loaders while some attributes are hidden. A pickle gets only its own loaders."""

    own: dict[str, Any]

    def __reduce__(self) -> tuple[object, ...]:
        return dict, (self.own,)


def _may_read_other_rows(expression: ColumnElement[Any]) -> bool:
    """Return True if a mapped expression has a subquery, or SQL text that could be one."""
    return any(
        isinstance(part, SelectBase | TextClause) or getattr(part, "is_literal", False)
        for part in visitors.iterate(expression)
    )


def _nothing(*_: object) -> LoaderCallableStatus:
    return LoaderCallableStatus.ATTR_EMPTY


class NewObject:
    """The attributes that an object lacked before its flush, other than its generated columns."""

    def __init__(self, state: InstanceState[Any]) -> None:
        """Call this before the flush."""
        self._state = state
        self.was_read = False  # whether the serializer has read a hidden attribute
        mapper = state.mapper
        loads_anyway = getattr(state, "_load_pending", False)  # `enable_relationship_loading`
        related = () if loads_anyway else mapper.relationships
        names = [one.key for one in related if not one.load_on_pending]
        names += [one.key for one in mapper.column_attrs if _may_read_other_rows(one.columns[0])]
        self._names = [name for name in names if state.dict.get(name) is None]
        self._deferred = [one.key for one in mapper.column_attrs if one.deferred]
        self._nulls = {name: None for name in self._names if name in state.dict}
        self._loaded: dict[str, object] = {}
        self._expired: set[str] = set()

    def hide(self) -> None:
        """Call this after the flush, whose listeners may have set some of the attributes."""
        state = self._state
        self._loaded = {name: state.dict.pop(name) for name in self._names if name in state.dict}
        state.dict.update(self._nulls)
        self._expired = state.expired_attributes.intersection(self._names)
        state.expired_attributes -= self._expired
        # A deferred column that the database has generated is expired, and must still load.
        unset = [name for name in self._deferred if name not in state.expired_attributes]
        loaders = _Loaders(state.callables)
        loaders.own = dict(state.callables)
        loaders.update(dict.fromkeys(unset, _nothing))
        loaders.update(dict.fromkeys(self._names, self._hidden))
        state.callables = loaders

    def _hidden(self, *_: object) -> LoaderCallableStatus:
        self.was_read = True
        return LoaderCallableStatus.ATTR_EMPTY

    def reveal(self) -> None:
        """Undo `hide`. A second call does nothing."""
        state = self._state
        ours = (_nothing, self._hidden)
        state.callables = {name: one for name, one in state.callables.items() if one not in ours}
        state.dict.update(self._loaded)
        state.expired_attributes |= self._expired
        self._loaded = {}
        self._expired = set()


@contextmanager
def flushed(session: Session, value: InstanceState[Any] | None) -> Iterator[list[NewObject]]:
    """Flush, and hide what the new objects lacked until the block ends."""
    states: set[InstanceState[Any]] = {instance_state(one) for one in session.new}
    objects = [NewObject(state) for state in states]
    expired = set() if value is None else set(value.expired_attributes)
    session.flush()

    def reveal() -> None:
        for one in objects:
            one.reveal()

    def on_query(query: ORMExecuteState) -> None:
        # If a stored object loads a relationship, autoflush stores the new objects in any case.
        # They are then ordinary rows, and may be among those that it loads.
        source = query.lazy_loaded_from if query.is_select else None
        if source is not None and source not in states and session.autoflush:
            reveal()

    event.listen(session, "do_orm_execute", on_query)
    try:
        for one in objects:
            one.hide()
        # The flush expires computed columns, and a serializer like `model_dump` would omit them.
        if value is not None and value.persistent and value.session is not None:
            computed = value.expired_attributes - expired
            if computed:
                value.session.refresh(value.obj(), computed)
        yield objects
    finally:
        reveal()
        event.remove(session, "do_orm_execute", on_query)
