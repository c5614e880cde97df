"""Convert parsed values to an Arrow array of a given type, and refuse any that it would change.

Types that JSON lacks are read from the forms that `send_table` writes: ISO 8601 for times, base64
for bytes, and text for decimals.
"""

from itertools import accumulate, chain
from typing import Any

import pyarrow as pa
from pyarrow import types

from ringlog.client.tables.column_types import (
    check_kinds,
    column_type,
    has_bare_text,
    is_json_text,
    is_wrapper,
)
from ringlog.client.tables.rows import Row
from ringlog.client.tables.text import is_bare_text, to_json


def to_columns(rows: list[Row], fields: list[pa.Field], *, selects: bool) -> list[pa.Array]:
    """Return an array for each field. Other fields are an error, unless the caller `selects`.

    Raises:
        ValueError: A value does not fit. The message names its field.
    """
    present = set(chain.from_iterable(rows))
    if not (selects or present <= {one.name for one in fields}):
        raise ValueError("it has a field without a column")
    columns = []
    for field in fields:
        name = field.name
        if name not in present:
            columns.append(pa.nulls(len(rows), field.type))
            continue
        try:
            columns.append(_to_array([row.get(name) for row in rows], field, selects=selects))
        except (ValueError, TypeError, ArithmeticError, pa.ArrowNotImplementedError) as error:
            raise ValueError(f"field {name!r} does not fit {field.type}: {error}") from error
    return columns


def _to_array(values: list[Any], field: pa.Field, *, selects: bool) -> pa.Array:
    kind = field.type
    if has_bare_text(field):
        texts = [one if one is None or is_bare_text(one) else to_json(one) for one in values]
        return pa.array(texts, kind)
    if is_json_text(field):
        return pa.array([None if one is None else to_json(one) for one in values], kind)
    if types.is_dictionary(kind):
        plain = _to_array(values, field.with_type(kind.value_type), selects=selects)
        return plain.dictionary_encode().cast(kind)
    if is_wrapper(kind):
        stored = _to_array(values, field.with_type(kind.storage_type), selects=selects)
        return kind.wrap_array(stored)
    if not types.is_nested(kind):
        return column_type(kind).from_json(values, kind)
    nulls = pa.array([one is None for one in values], pa.bool_())
    if types.is_struct(kind):
        check_kinds(values, dict)
        children = to_columns([one or {} for one in values], list(kind), selects=selects)
        return pa.StructArray.from_arrays(children, fields=list(kind), mask=nulls)
    check_kinds(values, *([dict] if types.is_map(kind) else [list, tuple]))
    ends = pa.array(accumulate((len(one or ()) for one in values), initial=0), pa.int32())
    items = list(chain.from_iterable(filter(None, values)))
    if types.is_map(kind):
        keys = pa.array(items, pa.string()).cast(kind.key_type)
        items = [item for one in values if one for item in one.values()]
        inner = _to_array(items, kind.item_field, selects=selects)
        return pa.MapArray.from_arrays(ends, keys, inner, type=kind, mask=nulls)
    inner = _to_array(items, kind.value_field, selects=selects)
    lists = pa.ListArray.from_arrays(ends, inner, pa.list_(kind.value_field), mask=nulls)
    # Even a cast to the same type gives a nested column of the null type the wrong length.
    return lists if types.is_list(kind) else lists.cast(kind)
