"""Decide what becomes of the index of a table that pandas wrote. Needs the extra `arrow`.

Arrow stores evenly spaced integers only in the schema's metadata, and any other index as a column.
So the ids 1, 2, 3 would be lost after `set_index("id")`, and row numbers would appear after a sort.
"""

import pyarrow as pa

_UNNAMED = "__index_level_0__"


class PandasIndex:
    """Makes a named index a column, and leaves out row numbers."""

    def __init__(self, schema: pa.Schema, row_count: int | None) -> None:
        """`row_count` is None if the rows may have changed since pandas wrote the metadata."""
        self._kept = [
            number
            for number, field in enumerate(schema)
            if not (field.name == _UNNAMED and pa.types.is_integer(field.type))
        ]
        self._ranges = {
            name: values
            for name, values in _named_ranges(schema).items()
            if len(values) == row_count and name not in schema.names
        }
        self.names: list[str] = [*(schema.field(one).name for one in self._kept), *self._ranges]
        """The columns that `apply` returns."""

    def apply(self, batch: pa.RecordBatch, first_row: int) -> pa.RecordBatch:
        """Return the data of a batch that starts at this row of the table."""
        data = batch.select(self._kept)
        for name, values in self._ranges.items():
            part = values[first_row : first_row + len(batch)]
            data = data.append_column(name, pa.array(part, pa.int64()))
        return data


def _named_ranges(schema: pa.Schema) -> dict[str, range]:
    try:
        return {
            str(index["name"]): range(index["start"], index["stop"], index["step"])
            for index in schema.pandas_metadata["index_columns"]
            if isinstance(index, dict) and index["name"] is not None
        }
    except KeyError, TypeError, ValueError:  # pandas did not write it
        return {}
