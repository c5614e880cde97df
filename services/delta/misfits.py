"""Fits parsed values to their columns. This module does no I/O.

deltalake casts what it appends, also "007" to 7. So it is given only values of their column's type.
A value that its cell does not hold exactly is a *misfit*, which the row also keeps as JSON.
"""

import dataclasses
from collections.abc import Container
from itertools import chain
from operator import is_
from types import NoneType
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import types

from ringlog.client.tables.scalars import declared_cell, exact_type, nearest_cell
from ringlog.services.delta.columns import Path

Misfits = dict[int, Any]
"""By the index of the value. Of an object, only the fields that are misfits are included."""


class Sifted(NamedTuple):
    """The cells of one column."""

    cells: list[Any]
    misfits: Misfits
    lacking: set[str]
    """The fields with a misfit that has no cell at all. "" stands for the whole value."""


@dataclasses.dataclass(slots=True)
class Fitting:
    """The columns that the user has declared, and what `sift` has found in each column."""

    declared: Container[Path] = ()
    filled: set[Path] = dataclasses.field(default_factory=set)
    unfit: dict[Path, object] = dataclasses.field(default_factory=dict)
    """The first value that has no cell."""
    changes: set[tuple[Path, str]] = dataclasses.field(default_factory=set)


def sift(
    values: list[Any], kind: pa.DataType, fitting: Fitting | None = None, path: Path = ()
) -> Sifted:
    """Return the cells for these values. No value is changed in place."""
    fitting = fitting or Fitting()
    if types.is_struct(kind):
        return _sift_objects(values, kind, fitting, path)
    if types.is_nested(kind):
        return _sift_collections(values, kind, fitting, path)
    if exact_type(values, [kind]) is not None:
        if any(one is not None for one in values):
            fitting.filled.add(path)
        return Sifted(values, {}, set())
    return _sift_scalars(values, kind, fitting, path)


def _sift_scalars(values: list[Any], kind: pa.DataType, fitting: Fitting, path: Path) -> Sifted:
    cell_of = declared_cell if path in fitting.declared else nearest_cell
    result = Sifted([None] * len(values), {}, set())
    for index, value in enumerate(values):
        if value is None:
            continue
        cell = cell_of(value, kind)
        if cell is None:
            result.lacking.add("")
            fitting.unfit.setdefault(path, value)
        elif cell.value is not None:
            result.cells[index] = cell.value
            fitting.filled.add(path)
            if cell.change:
                fitting.changes.add((path, cell.change))
        if cell is None or not cell.is_exact:
            result.misfits[index] = value
    return result


def _sift_objects(values: list[Any], kind: pa.StructType, fitting: Fitting, path: Path) -> Sifted:
    misfits = {index: one for index, one in enumerate(values) if type(one) not in {dict, NoneType}}
    lacking = {""} if misfits else set()
    cells = [one if type(one) is dict else None for one in values]
    rows = [one or {} for one in cells]
    for name in dict.fromkeys(chain.from_iterable(rows)):
        given = [row.get(name) for row in rows]
        if kind.get_field_index(name) < 0:
            inner = _without_column(given)
        else:
            inner = sift(given, kind.field(name).type, fitting, (*path, name))
        if inner.cells is given:
            continue
        for index, cell in enumerate(inner.cells):
            if cell is not given[index]:
                if rows[index] is values[index]:
                    cells[index] = rows[index] = dict(rows[index])
                rows[index][name] = cell
        for index, value in inner.misfits.items():
            misfits.setdefault(index, {})[name] = value
        if inner.lacking:
            lacking.add(name)
    return Sifted(cells, misfits, lacking)


def _without_column(values: list[Any]) -> Sifted:
    misfits = {index: one for index, one in enumerate(values) if one is not None}
    return Sifted([None] * len(values), misfits, {""} if misfits else set())


def _sift_collections(values: list[Any], kind: pa.DataType, fitting: Fitting, path: Path) -> Sifted:
    """Arrays and maps stay whole, so that their items keep their positions."""
    present = [one for one in values if one is not None]
    if (items := _items(present, kind)) is not None:
        inner = sift(items, _item_type(kind), fitting, path)
        if not inner.misfits and all(map(is_, inner.cells, items)):
            return Sifted(values, {}, set())
    result = Sifted([None] * len(values), {}, set())
    for index, value in enumerate(values):
        if value is None:
            continue
        items = _items([value], kind)
        own = (
            _without_column([value])
            if items is None
            else sift(items, _item_type(kind), fitting, path)
        )
        if own.misfits:
            result.misfits[index] = value
        if own.lacking:
            result.lacking.add("")
        elif types.is_map(kind):
            result.cells[index] = dict(zip(value, own.cells, strict=True))
        else:
            result.cells[index] = own.cells
    return result


def _item_type(kind: pa.DataType) -> pa.DataType:
    return kind.item_type if types.is_map(kind) else kind.value_type


def _items(values: list[Any], kind: pa.DataType) -> list[Any] | None:
    """Return the items of all values, or None if one is not such an array or map."""
    classes = set(map(type, values))
    if not types.is_map(kind):
        return list(chain.from_iterable(values)) if classes <= {list, tuple} else None
    if not classes <= {dict}:
        return None
    keys = pa.array(chain.from_iterable(values), pa.string())
    try:
        if keys.cast(kind.key_type).cast(pa.string()) != keys:
            return None
    except pa.ArrowException:
        return None
    return [item for one in values for item in one.values()]
