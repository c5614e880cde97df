"""Convert JSON values to columns with pyarrow's reader, which makes no Python objects.

`RowParser` and `arrays.to_columns` define the result. The reader is more lenient than they are, so
a batch is left to them unless each of these differences is ruled out:

- It reads a stream, in which `{}{}` is two rows, and it accepts `Inf`. So msgspec first checks
  that each value is exactly one object of strict JSON.
- It copies text without checking that it is UTF-8, so the result is validated.
- It has its own rules for times, so those are read as text and then cast, as in `column_types`.
- In a column of floats, it rounds large integers, and reads `_ODD_ZERO` differently.

The reader itself refuses an unknown or repeated field, and a value of another type.
"""

from collections.abc import Iterator
from functools import reduce

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import json, types

from ringlog.client.tables.column_types import is_json_text
from ringlog.client.tables.rows import decode_all

_READ_DIRECTLY = (pa.string(), pa.int64(), pa.float64(), pa.bool_(), pa.null())
_ODD_ZERO = r"([\s:,\[]-0|\d[eE][-+]?\d{18,})[\s,\]}]"
"""The integer -0, which has no sign in Python, or an exponent that `Decimal` refuses."""


class _AnyObject(msgspec.Struct, gc=False):
    pass


_check_object = msgspec.json.Decoder(_AnyObject).decode


class JsonBatchReader:
    """Reads batches of values into the same fields."""

    def __init__(self, fields: list[pa.Field]) -> None:
        self._fields = fields
        self._options = None
        if (row := _type_to_read(pa.field("row", pa.struct(fields)))) is not None:
            self._options = json.ParseOptions(
                explicit_schema=pa.schema(row), unexpected_field_behavior="error"
            )

    def columns(self, values: pa.Array) -> list[pa.Array] | None:
        """Return an array for each field, or None if the values must be parsed one by one."""
        if self._options is None:
            return None
        texts = values.to_pylist()
        if decode_all(_check_object, texts) is None:
            return None
        data = b"\n".join([*texts, b""])
        # The reader's I/O thread may be the last to release its input. For Python's bytes it would
        # need the GIL, and asking for that while the interpreter exits aborts the process.
        copy = pa.allocate_buffer(len(data))
        pa.FixedSizeBufferWriter(copy).write(data)
        in_one_block = json.ReadOptions(use_threads=False, block_size=len(data))
        try:
            table = json.read_json(pa.BufferReader(copy), in_one_block, self._options)
            table.validate(full=True)
            (batch,) = table.combine_chunks().to_batches()
            columns = [_cast(batch[one.name], one.type) for one in self._fields]
        except pa.ArrowException:
            return None
        return columns if _has_exact_floats(columns, values) else None


def _type_to_read(field: pa.Field) -> pa.DataType | None:
    """Return the type to ask the reader for, or None if it cannot be trusted with this field."""
    kind = field.type
    if is_json_text(field) or not field.nullable:
        return None
    if types.is_struct(kind):
        children = {one.name: _type_to_read(one) for one in kind}
        is_readable = 0 < len(children) == kind.num_fields and None not in children.values()
        return pa.struct(children) if is_readable else None
    if types.is_list(kind):
        item = _type_to_read(kind.value_field)
        # The reader miscounts the items of a list that has only nulls.
        return None if item is None or types.is_null(item) else pa.list_(item)
    if types.is_date32(kind) or (types.is_timestamp(kind) and kind.unit in {"us", "ns"}):
        return pa.string()
    return kind if kind in _READ_DIRECTLY else None


def _cast(array: pa.Array, kind: pa.DataType) -> pa.Array:
    if array.type.equals(kind, check_metadata=True):
        return array
    result = array.cast(kind)
    result.validate()  # a cast can give a nested column of the null type the wrong length
    return result


def _has_exact_floats(columns: list[pa.Array], values: pa.Array) -> bool:
    masks = []  # of the rows that may have a zero
    for column in columns:
        for floats in _floats_in([column]):
            sizes = pc.min_max(pc.abs(floats)).as_py()
            if (sizes["max"] or 0) >= 2**53:
                return False
            if sizes["min"] == 0:
                is_nested = floats is not column
                masks.append(column.is_valid() if is_nested else pc.invert(column.cast(pa.bool_())))
    if not masks:
        return True
    suspects = values.filter(reduce(pc.or_kleene, masks))
    return not pc.match_substring_regex(suspects, _ODD_ZERO).true_count


def _floats_in(arrays: list[pa.Array]) -> Iterator[pa.Array]:
    for array in arrays:
        if types.is_struct(array.type):
            yield from _floats_in(array.flatten())
        elif types.is_list(array.type):
            yield from _floats_in([array.values])
        elif types.is_floating(array.type):
            yield array
