"""Grows a table's schema to hold new values. This module does no I/O."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from itertools import chain
from typing import Any

import pyarrow as pa
from pyarrow import types

from ringlog.client.tables.column_types import NOT_FINITE
from ringlog.client.tables.inference import MAX_DEPTH, MAX_NESTED_COLUMNS
from ringlog.client.tables.rows import MAX_COLUMNS, Row
from ringlog.client.tables.scalars import exact_type

Path = tuple[str, ...]
"""The names that lead to a nested field. An array adds none."""

UTC_TIME = pa.timestamp("us", "UTC")
LOCAL_TIME = pa.timestamp("us")
_TYPES = (
    pa.bool_(),
    pa.int64(),
    pa.decimal128(38),
    pa.float64(),  # before text, since a column that has had only "NaN" will get numbers
    pa.date32(),
    UTC_TIME,
    LOCAL_TIME,
    pa.string(),
)


class Growth:
    """Finds the schema that one list of rows calls for."""

    def __init__(
        self, reserved: Iterable[str], may_widen: Callable[[Path], bool], *, has_local_times: bool
    ) -> None:
        """`may_widen` says whether a field's integers may become floats."""
        self._allowed = [one for one in _TYPES if has_local_times or one != LOCAL_TIME]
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
            kind = _first_type(values, self._allowed)
            self._columns_left -= width_of(kind)
        if types.is_struct(kind):
            return self._object_type(
                [one for one in values if type(one) is dict], kind, path, depth
            )
        if types.is_list(kind):
            items = [item for one in values if type(one) in {list, tuple} for item in one]
            inner = self._type(items, kind.value_type, path, depth + 1)
            return pa.list_(kind.value_field.with_type(inner))
        if kind == pa.int64() and set(map(type, values)) != {int} and any(map(_is_float, values)):
            integers = [one for one in values if type(one) is int]
            if exact_type(integers, [pa.float64()]) and self._may_widen(path):
                return pa.float64()
        return kind


def _is_float(value: object) -> bool:
    return type(value) in {float, Decimal} or (type(value) is str and value in NOT_FINITE)


def _first_type(values: list[Any], allowed: list[pa.DataType]) -> pa.DataType:
    """Return the type for most of a new field's values. Arrays and objects begin empty."""
    families = defaultdict(list)
    for one in values:
        if one is not None:
            families[int if _is_float(one) else type(one)].append(one)
    if not families:
        return pa.null()
    if (kind := exact_type(values, allowed)) is not None:
        return kind
    family, same = max(families.items(), key=lambda pair: len(pair[1]))
    if family is dict:
        is_map = len(set(chain.from_iterable(same))) > MAX_NESTED_COLUMNS
        return pa.null() if is_map else pa.struct([])
    if family in {list, tuple}:
        return pa.list_(pa.field("element", pa.null()))
    # Numbers begin as integers. The caller widens those, unless a float would round one.
    same = [one for one in same if not _is_float(one)] or [0]
    return exact_type(same, allowed) or pa.null()


def width_of(kind: pa.DataType) -> int:
    """Return the number of Parquet columns. A type without any cannot be stored."""
    if types.is_nested(kind):
        return sum(width_of(kind.field(number).type) for number in range(kind.num_fields))
    return 0 if types.is_null(kind) else 1


def holds_local_times(kind: pa.DataType) -> bool:
    """Return True if a type has times without a zone, at any depth."""
    inner = (kind.field(number).type for number in range(kind.num_fields))
    return kind == LOCAL_TIME or any(map(holds_local_times, inner))


def leaves_of(kind: pa.DataType, path: Path = ()) -> Iterator[tuple[Path, pa.DataType]]:
    """Yield the fields that are no objects, at any depth. An array or a map is one field."""
    if types.is_struct(kind):
        for one in kind:
            yield from leaves_of(one.type, (*path, one.name))
    else:
        yield path, kind


def is_widened(old: pa.DataType, new: pa.DataType) -> bool:
    """Return True if a field of `old` has another type in `new`, which may have more fields."""
    if types.is_struct(old):
        return any(is_widened(one.type, new.field(one.name).type) for one in old)
    if types.is_list(old):
        return is_widened(old.value_type, new.value_type)
    return bool(old != new)


def has_field(schema: pa.Schema, path: Path) -> bool:
    """Return True if a table has a nested field."""
    kind = pa.struct(schema)
    for name in path:
        while types.is_list(kind):
            kind = kind.value_type
        if kind.get_field_index(name) < 0:
            return False
        kind = kind.field(name).type
    return True
