"""Convert parsed values to an Arrow array of a given type, and refuse any that it would change.

Types that JSON lacks are read from the forms that `send_table` writes: ISO 8601 for times, base64
for bytes, and text for decimals.
"""

import math
import re
from decimal import Decimal
from itertools import accumulate, chain
from types import NoneType
from typing import Any

import msgspec
import pyarrow as pa
from pyarrow import types

from ringlog.client.consumer.tables.inference import JSON_TEXT, NOT_FINITE
from ringlog.client.consumer.tables.rows import Row
from ringlog.client.consumer.tables.text import to_json

_DURATION = re.compile(r"(-?)P(?=.)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")
_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}


def to_columns(rows: list[Row], fields: list[pa.Field], *, selects: bool) -> list[pa.Array]:
    """Return an array for each field. Other fields are an error, unless the caller `selects`.

    Raises:
        ValueError: A value does not fit. The message names its field.
    """
    if not (selects or {one.name for one in fields}.issuperset(chain.from_iterable(rows))):
        raise ValueError("it has a field without a column")
    columns = []
    for field in fields:
        name = field.name
        try:
            columns.append(_to_array([row.get(name) for row in rows], field, selects=selects))
        except (ValueError, TypeError, ArithmeticError, pa.ArrowNotImplementedError) as error:
            raise ValueError(f"field {name!r} does not fit {field.type}: {error}") from error
    return columns


def _to_array(values: list[Any], field: pa.Field, *, selects: bool) -> pa.Array:
    kind = field.type
    if JSON_TEXT.items() <= (field.metadata or {}).items():
        return pa.array([None if one is None else to_json(one) for one in values], kind)
    if types.is_dictionary(kind):
        plain = _to_array(values, field.with_type(kind.value_type), selects=selects)
        return plain.dictionary_encode().cast(kind)
    if not types.is_nested(kind):
        return _scalars(values, kind)
    nulls = pa.array([one is None for one in values], pa.bool_())
    if types.is_struct(kind):
        _check_kinds(values, dict)
        children = to_columns([one or {} for one in values], list(kind), selects=selects)
        return pa.StructArray.from_arrays(children, fields=list(kind), mask=nulls)
    _check_kinds(values, *([dict] if types.is_map(kind) else [list, tuple]))
    ends = pa.array(accumulate((len(one or ()) for one in values), initial=0), pa.int32())
    items = list(chain.from_iterable(filter(None, values)))
    if types.is_map(kind):
        keys = pa.array(items, pa.string()).cast(kind.key_type)
        items = [item for one in values if one for item in one.values()]
        inner = _to_array(items, kind.item_field, selects=selects)
        return pa.MapArray.from_arrays(ends, keys, inner, type=kind, mask=nulls)
    inner = _to_array(items, kind.value_field, selects=selects)
    return pa.ListArray.from_arrays(ends, inner, pa.list_(kind.value_field), mask=nulls).cast(kind)


def _scalars(values: list[Any], kind: pa.DataType) -> pa.Array:
    # pyarrow would take True for 1.0, cut 1.5 to 1, and guess the unit of a number for a time.
    if types.is_integer(kind):
        _check_kinds(values, int)
    elif types.is_floating(kind):
        return _floats(values, kind)
    elif types.is_decimal(kind):
        _check_kinds(values, int, float, Decimal, str)
        values = [None if one is None else Decimal(str(one)) for one in values]
    elif types.is_temporal(kind):
        _check_kinds(values, str)
        return _times(values, kind)
    elif "binary" in str(kind):
        values = msgspec.convert(values, list[bytes | None])
    return pa.array(values, kind)


def _floats(values: list[Any], kind: pa.DataType) -> pa.Array:
    if _check_kinds(values, int, float, Decimal, str) & {Decimal, str}:
        values = [
            float(one) if one in NOT_FINITE or type(one) is Decimal else one for one in values
        ]
    array = pa.array(values, pa.float64()).cast(kind)
    if kind != pa.float64():  # the schema has asked for rounding, but not for an overflow
        for before, after in zip(values, array.to_pylist(), strict=True):
            if before is not None and math.isinf(after) and before != after:
                raise ValueError(f"{before} is out of range")
    return array


def _times(texts: list[str | None], kind: pa.DataType) -> pa.Array:
    if types.is_duration(kind):
        return pa.array([None if one is None else _ticks(one, kind.unit) for one in texts], kind)
    if types.is_time(kind):  # pyarrow parses a time of day only as part of a timestamp
        texts = [one and f"1970-01-01T{one}" for one in texts]
        return _times(texts, pa.timestamp(kind.unit)).cast(kind)
    array = pa.array(texts, pa.string())
    if types.is_timestamp(kind) and kind.unit in {"s", "ms"}:  # there may be trailing zeros
        array = array.cast(pa.timestamp("us", kind.tz))
    return array.cast(kind)


def _ticks(duration: str, unit: str) -> int:
    if (found := _DURATION.fullmatch(duration)) is None:
        raise ValueError(f"{duration!r} is not an ISO 8601 duration")
    days, hours, minutes, seconds = (Decimal(part or 0) for part in found.groups()[1:])
    ticks = (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * _PER_SECOND[unit]
    if ticks != int(ticks):
        raise ValueError(f"{duration!r} needs a finer unit")
    return -int(ticks) if found[1] else int(ticks)


def _check_kinds(values: list[Any], *allowed: type) -> set[type]:
    kinds = set(map(type, values))
    if others := kinds.difference(allowed, [NoneType]):
        raise ValueError(f"got a value of type {others.pop().__name__}")
    return kinds
