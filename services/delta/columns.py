"""Fits parsed values to a schema that only grows. This module does no I/O.

deltalake casts what it appends, also "007" to 7. So it is given only values that have exactly their
column's type. Every other value is a *misfit*, which the row keeps as JSON.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from decimal import Decimal
from itertools import chain
from types import NoneType
from typing import Any

import pyarrow as pa
from pyarrow import types

from ringlog.client.tables.inference import MAX_DEPTH, MAX_NESTED_COLUMNS, are_times
from ringlog.client.tables.rows import MAX_COLUMNS, Row

Misfits = dict[int, Any]
"""What does not fit, by the index of its value. Of an object, only those fields are included."""
Path = tuple[str, ...]
"""The names that lead to a nested field. An array adds none."""

_TIMES = (pa.date32(), pa.timestamp("us", "UTC"))
_INTEGERS = {
    pa.int64(): range(-(2**63), 2**63),
    pa.decimal128(38): range(1 - 10**38, 10**38),
    pa.float64(): range(-(2**53), 2**53 + 1),
}
_CLASSES: dict[pa.DataType, type] = {pa.string(): str, pa.bool_(): bool, pa.float64(): float}
_FAMILIES: dict[type, type] = {float: int, Decimal: int, tuple: list}


def sift(values: list[Any], kind: pa.DataType) -> tuple[list[Any], Misfits]:
    """Return the values without their misfits, and the misfits. No value is changed in place."""
    if types.is_struct(kind):
        return _sift_objects(values, kind)
    if _all_fit(values, kind):
        return values, {}
    misfits = {index: one for index, one in enumerate(values) if not _all_fit([one], kind)}
    return [None if index in misfits else one for index, one in enumerate(values)], misfits


def _sift_objects(values: list[Any], kind: pa.StructType) -> tuple[list[Any], Misfits]:
    misfits = {index: one for index, one in enumerate(values) if type(one) not in {dict, NoneType}}
    kept = [one if type(one) is dict else None for one in values]
    rows = [one or {} for one in kept]
    for name in dict.fromkeys(chain.from_iterable(rows)):
        column = kind.field(name).type if kind.get_field_index(name) >= 0 else pa.null()
        inner, left = sift([row.get(name) for row in rows], column)
        for index, value in left.items():
            if index not in misfits:
                misfits[index] = {}
                kept[index] = rows[index] = dict(rows[index])
            misfits[index][name] = value
            rows[index][name] = inner[index]
    return kept, misfits


def _all_fit(values: list[Any], kind: pa.DataType) -> bool:
    classes = set(map(type, values)) - {NoneType}
    if not classes:
        return True
    if types.is_list(kind):  # an array stays whole, so that its items keep their positions
        items = chain.from_iterable(filter(None, values))
        return classes <= {list, tuple} and not sift(list(items), kind.value_type)[1]
    if kind in _TIMES:
        return classes == {str} and are_times([one for one in values if one is not None], kind)
    if int in classes:
        integers = [one for one in values if type(one) is int]
        exact = _INTEGERS.get(kind, range(0))
        if min(integers) not in exact or max(integers) not in exact:
            return False
    return classes <= {int, _CLASSES.get(kind)}


class Growth:
    """Finds the schema that one list of rows calls for."""

    def __init__(self, reserved: Iterable[str], may_widen: Callable[[Path], bool]) -> None:
        """`may_widen` says whether floats hold all integers that the table has in a field."""
        self._reserved = set(reserved)
        self._may_widen = may_widen
        self._columns_left = 0

    def grown(self, rows: list[Row], kind: pa.StructType) -> pa.StructType:
        """Return the type with new fields added, and with integers widened where floats came."""
        self._columns_left = MAX_COLUMNS - width_of(kind)
        return self._object_type(rows, kind, (), 0)

    def _object_type(
        self, rows: list[Row], kind: pa.StructType, path: Path, depth: int
    ) -> pa.StructType:
        fields = {one.name: one for one in kind}
        # Delta's names ignore case, so the first spelling takes the column.
        taken = {name.lower() for name in fields} | (set() if path else self._reserved)
        for name in dict.fromkeys(chain.from_iterable(rows)):
            is_full = self._columns_left <= 0 or (path and len(fields) >= MAX_NESTED_COLUMNS)
            is_usable = name and name.isprintable() and name.lower() not in taken
            if name in fields or (is_usable and not is_full):
                field = fields.get(name, pa.field(name, pa.null()))
                values = [row.get(name) for row in rows]
                found = self._type(values, field.type, (*path, name), depth + 1)
                if width_of(found):
                    fields[name] = field.with_type(found)
                    taken.add(name.lower())
        return pa.struct(fields.values())

    def _type(self, values: list[Any], kind: pa.DataType, path: Path, depth: int) -> pa.DataType:
        if types.is_null(kind) and depth < MAX_DEPTH:
            kind = _first_type(values)
            self._columns_left -= width_of(kind)
        if types.is_struct(kind):
            return self._object_type(
                [one for one in values if type(one) is dict], kind, path, depth
            )
        if types.is_list(kind):
            items = [item for one in values if type(one) in {list, tuple} for item in one]
            inner = self._type(items, kind.value_type, path, depth + 1)
            return pa.list_(kind.value_field.with_type(inner))
        if kind == pa.int64() and float in set(map(type, values)):
            integers = [one for one in values if type(one) is int]
            if _all_fit(integers, pa.float64()) and self._may_widen(path):
                return pa.float64()
        return kind


def _first_type(values: list[Any]) -> pa.DataType:
    """Return the type for most of a new field's values. Arrays and objects begin empty."""
    families = Counter(_FAMILIES.get(type(one), type(one)) for one in values if one is not None)
    family = max(families, key=families.__getitem__, default=None)
    candidates: dict[type | None, list[pa.DataType]] = {
        int: [pa.int64(), pa.decimal128(38)],
        str: [*_TIMES, pa.string()],
        bool: [pa.bool_()],
    }
    same: list[Any] = [one for one in values if type(one) is family]
    if family is dict:
        is_map = len(set(chain.from_iterable(same))) > MAX_NESTED_COLUMNS
        return pa.null() if is_map else pa.struct([])
    if family is list:
        return pa.list_(pa.field("element", pa.null()))
    return next((one for one in candidates.get(family, ()) if _all_fit(same, one)), pa.null())


def width_of(kind: pa.DataType) -> int:
    """Return the number of Parquet columns. A type without any cannot be stored."""
    if types.is_nested(kind):
        return sum(width_of(kind.field(number).type) for number in range(kind.num_fields))
    return 0 if types.is_null(kind) else 1


def is_widened(old: pa.DataType, new: pa.DataType) -> bool:
    """Return True if a field of `old` has another type in `new`, which may have more fields."""
    if types.is_struct(old):
        return any(is_widened(one.type, new.field(one.name).type) for one in old)
    if types.is_list(old):
        return is_widened(old.value_type, new.value_type)
    return bool(old != new)
