"""Read the argument of `send_table` in slices, as records. Needs the extra `arrow`."""

import re
from collections.abc import Iterable, Iterator, Sized
from itertools import repeat

from ringlog.client.errors import InvalidArgument, some_of
from ringlog.client.producer.bulk import ArrowStream, Row
from ringlog.client.producer.send_path import SendPath, Serialized
from ringlog.client.runtime import arrow_rows
from ringlog.client.runtime.pandas_index import PandasIndex

# isort: split
import pyarrow as pa  # after `arrow_rows`, which says how to install it

SLICE_ROWS = 16_384
SLICE_BYTES = 4 << 20


class TableReader:
    """Converts one slice at a time, so a table of any size needs little extra memory."""

    def __init__(
        self,
        send_path: SendPath,
        topic: str,
        table: ArrowStream,
        key: str | None,
        timestamp: str | None,
    ) -> None:
        """Start reading the table. Raises InvalidArgument."""
        reader = _open(table)
        # A pyarrow table keeps pandas's metadata even when it is sorted, but has no `index`.
        has_index = hasattr(type(table), "index")
        row_count = len(table) if has_index and isinstance(table, Sized) else None
        self._index = PandasIndex(reader.schema, row_count)
        self._rows_read = 0
        names = self._index.names
        for argument, name in (("key", key), ("timestamp", timestamp)):
            if name is not None and (str(name) not in names):
                raise InvalidArgument(
                    f"{argument}={name!r} is not the name of a column",
                    hint=f"the columns are {some_of(names)}",
                )
        self._slices = _slices(reader)
        self._send_path = send_path
        self._topic = topic
        self._key = None if key is None else str(key)  # Arrow would take a number for a position
        self._timestamp = None if timestamp is None else str(timestamp)

    def next_rows(self) -> Iterator[Row] | None:
        """Return the records of the next slice, or None at the end. This may run a query."""
        if (batch := next(self._slices, None)) is None:
            return None
        batch = self._index.apply(batch, self._rows_read)
        self._rows_read += len(batch)
        values = arrow_rows.json_rows(batch)
        nothing = repeat(None)
        keys = nothing if self._key is None else self._keys(batch[self._key])
        name = self._timestamp
        times = nothing if name is None else arrow_rows.timestamps_ms(batch[name])
        return zip(repeat(self._topic), values, keys, nothing, nothing, times, strict=False)

    def _keys(self, array: pa.Array) -> Iterator[object]:
        # A key serializer gets what `send` would give it, so that both choose the same partition.
        if self._send_path.has_key_serializer:
            return iter(array.to_pylist())
        return iter(arrow_rows.key_bytes(array))

    def for_send(self, row: Row) -> Row:
        """Keep `send` from serializing a row's JSON again."""
        if self._send_path.has_value_serializer:
            return (row[0], Serialized(row[1]), *row[2:])
        return row


def _open(table: ArrowStream) -> pa.RecordBatchReader:
    if isinstance(table, pa.RecordBatchReader):
        return table  # the C interface would turn its source's exceptions into text
    kind = type(table).__name__
    if not hasattr(table, "__arrow_c_stream__"):
        raise InvalidArgument(
            f"the table is of type {kind}, which does not have Arrow's stream interface",
            hint="pass a table of pyarrow, pandas, Polars or DuckDB, or use send_many",
        )
    if kind == "DuckDBPyRelation":
        _check_duckdb_types(getattr(table, "description", ()))
    try:
        return pa.RecordBatchReader.from_stream(table)
    except (pa.ArrowException, ValueError, OverflowError) as error:
        raise InvalidArgument(
            f"cannot read the {kind} as an Arrow table: {error}",
            hint="each column needs a name of its own and one type that Arrow has",
        ) from error


def _check_duckdb_types(columns: Iterable[tuple[object, ...]]) -> None:
    """Refuse what DuckDB changes on its way to Arrow: it wraps the integer, and drops the zone."""
    for name, kind, *_ in columns:
        if found := re.search(r"\b(UHUGEINT|TIME WITH TIME ZONE)\b", str(kind)):
            raise InvalidArgument(
                f"column {name!r} holds {found[0]}, which DuckDB does not export exactly",
                hint="cast it to VARCHAR",
            )


def _size_bytes(batch: pa.RecordBatch) -> int:
    try:
        return int(batch.nbytes)
    except pa.ArrowTypeError:  # older versions cannot measure Polars's text
        return int(batch.get_total_buffer_size())


def _slices(reader: pa.RecordBatchReader) -> Iterator[pa.RecordBatch]:
    for batch in reader:
        fitting = SLICE_BYTES * batch.num_rows // max(1, _size_bytes(batch))
        step = max(1, min(SLICE_ROWS, fitting))
        for start in range(0, batch.num_rows, step):
            yield batch.slice(start, step)
