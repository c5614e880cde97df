"""Cut Arrow batches into slices of a bounded size once decoded.

A slice shares its dictionary, and the buffers behind its views, with the whole table. So `nbytes`
says little about it, and any step that visits those for each slice takes quadratic time.
"""

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc

from ringlog.client.tables.column_types import LISTS, VIEWS

_VIEW_BYTES = 16
_WITH_OFFSETS = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())


def slices(batch: pa.RecordBatch, max_rows: int, target_bytes: int) -> Iterator[pa.RecordBatch]:
    """Yield the rows in order. Only a single row can have twice `target_bytes` or more."""
    for start in range(0, batch.num_rows, max_rows):
        part = batch.slice(start, max_rows)
        pieces = sum(map(decoded_bytes, part.columns)) // target_bytes
        if pieces > 1 and len(part) > 1:
            yield from slices(part, -(-len(part) // pieces), target_bytes)
        else:
            yield part


def decoded(array: pa.Array) -> pa.Array:
    """Undo a dictionary or run-end encoding."""
    if pa.types.is_run_end_encoded(array.type):
        return pc.run_end_decode(array)
    if pa.types.is_dictionary(array.type):
        return _take(array.dictionary, array.indices)
    return array


def map_entries(array: pa.Array) -> pa.Array:
    """Return maps as lists of structs, which more of pyarrow's functions accept."""
    return array.cast(pa.list_(pa.struct([array.type.key_field, array.type.item_field])))


def leaves(array: pa.Array) -> Iterator[pa.Array]:
    """Yield the arrays inside a nested one, in the order of Parquet's columns."""
    if isinstance(array.type, pa.BaseExtensionType):
        yield from leaves(array.storage)
    elif pa.types.is_map(array.type):
        yield from leaves(map_entries(array))
    elif isinstance(array.type, LISTS):
        yield from leaves(array.flatten())
    elif pa.types.is_struct(array.type):
        for number in range(array.type.num_fields):
            yield from leaves(array.field(number))
    else:
        yield array


def decoded_bytes(array: pa.Array) -> int:
    """Estimate the size of an array's values, counting a repeated one each time."""
    return sum(map(_leaf_bytes, leaves(array)))


def _leaf_bytes(array: pa.Array) -> int:
    if not len(array):
        return 0
    if pa.types.is_run_end_encoded(array.type):
        runs = array.values.slice(array.find_physical_offset(), array.find_physical_length())
        return decoded_bytes(runs) * len(array) // len(runs)
    if pa.types.is_dictionary(array.type):
        indices, counts = array.indices.value_counts().flatten()
        used = _take(array.dictionary, indices)
        if used.type in _WITH_OFFSETS or used.type in VIEWS:
            return pc.sum(pc.multiply(_lengths(used), counts)).as_py() or 0
        return decoded_bytes(used) * len(array) // len(used)
    if array.type in VIEWS:
        return pc.sum(_lengths(array)).as_py() or 0
    return int(array.nbytes)


def _lengths(array: pa.Array) -> pa.Array:
    if array.type not in VIEWS:
        return pc.binary_length(array)
    return pc.binary_slice(_views(array), 0, 4).view(pa.int32())  # a view starts with its length


def _views(array: pa.Array) -> pa.Array:
    kind = pa.binary(_VIEW_BYTES)
    return pa.Array.from_buffers(kind, len(array), array.buffers()[:2], offset=array.offset)


def _take(values: pa.Array, indices: pa.Array) -> pa.Array:
    if values.type not in VIEWS:
        return values.take(indices)
    # Polars's categories are views, which `take` supports only in recent versions of pyarrow.
    buffers = _views(values).take(indices).buffers() + values.buffers()[2:]
    return pa.Array.from_buffers(values.type, len(indices), buffers)
