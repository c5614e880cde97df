"""Open a table of pandas, Polars, DuckDB or pyarrow, without what their exports to Arrow change.

Columns of Python objects bypass that export: Polars would give their addresses, and pandas would
force one type on all cells, so that each dict gets the keys of every other. The exception is a
pandas column that fits one Arrow type exactly, such as one of decimals.
"""
# ruff: noqa: ANN401  the libraries are optional, and are never imported here

import json
import logging
import math
import re
import sys
from collections.abc import Iterator, Sized, ValuesView
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any, NamedTuple

import pyarrow as pa

from ringlog.client.errors import InvalidArgument
from ringlog.client.tables import arrow_rows
from ringlog.client.tables.column_types import JSON_TEXT, as_list, check_extensions, refused_column
from ringlog.client.tables.pandas_index import PandasIndex
from ringlog.client.tables.pandas_objects import fits_arrow, to_arrow
from ringlog.client.tables.slices import slices
from ringlog.client.tables.text import key_of
from ringlog.client.values.json_writer import JsonWriter

log = logging.getLogger("ringlog.client")

_QUOTED = re.compile(r"""'[^']*'|"[^"]*\"""")
_INEXACT_IN_DUCKDB = re.compile(r"\b(UHUGEINT|TIME WITH TIME ZONE|BIT)\b(?! \w)")
"""Its export wraps the integer, drops the zone, and gives the bits' internal bytes."""


class Slice(NamedTuple):
    """Consecutive rows of a table."""

    batch: pa.RecordBatch
    objects: dict[str, list[Any]]
    """The cells of the columns of Python objects, which `batch` holds as JSON text."""
    keys: dict[str, pa.Array]
    """The key column in Arrow's common type, if it is one of `objects`. See `pandas_objects`."""

    def cells(self, name: str) -> list[Any]:
        """Return a column as Python objects."""
        if name in self.keys:
            return as_list(self.keys[name])
        return self.objects[name] if name in self.objects else as_list(self.batch[name])

    def key_bytes(self, name: str) -> list[bytes | None]:
        """Return a column as keys."""
        if name in self.keys and pa.types.is_nested(self.keys[name].type):
            return arrow_rows.key_bytes(self.keys[name])
        if name not in self.objects:
            return arrow_rows.key_bytes(self.batch[name])
        return [
            bytes(cell)
            if isinstance(cell, bytes | bytearray | memoryview)
            else key_of(json.loads(text))
            for cell, text in zip(self.objects[name], as_list(self.batch[name]), strict=True)
        ]

    def timestamps_ms(self, name: str) -> list[int | datetime | None]:
        """Return a column as Unix milliseconds."""
        if name not in self.objects:
            return arrow_rows.timestamps_ms(self.batch[name])
        # Arrow would take these as UTC if the first cell has a zone.
        times = (one for one in self.objects[name] if isinstance(one, datetime))
        if any(one.tzinfo is None and one == one for one in times):  # noqa: PLR0124 NaT is missing
            raise InvalidArgument(
                "cannot convert the timestamp column: a cell has no time zone",
                hint="give each cell a zone",
            )
        try:
            array = pa.array(self.objects[name])
        except (pa.ArrowException, OverflowError) as error:
            raise InvalidArgument(
                f"cannot convert the timestamp column: {error}", hint="give its cells one type"
            ) from error
        return arrow_rows.timestamps_ms(array)


class Frame:
    """One table, which is read once."""

    def __init__(self, table: Any, key: str | None = None) -> None:
        """Raises InvalidArgument, which names the column if one is at fault."""
        rest, objects = _without_objects(table)
        self._reader = _stream(rest)
        schema = self._reader.schema
        self._owns_reader = self._reader is not table
        with self.released_if_refused():
            check_extensions(schema, log.warning)
        self._objects = {schema.field(at).name: cells for at, cells in objects.items()}
        self._texts = {name: _json_texts(name, cells) for name, cells in self._objects.items()}
        self._keys: dict[str, pa.Array] = {}
        for position in objects:
            name = schema.field(position).name
            if name == key and (keys := _arrow_keys(table, position)) is not None:
                self._keys[name] = keys
        # A pyarrow table keeps pandas's metadata even when it is sorted, but has no `index`.
        has_index = hasattr(type(table), "index") and isinstance(table, Sized)
        self._index = PandasIndex(schema, len(table) if has_index else None)
        self.names = self._index.names

    @contextmanager
    def released_if_refused(self) -> Iterator[None]:
        """End the query if the block refuses the table. DuckDB runs no other until then."""
        try:
            yield
        except InvalidArgument:
            if self._owns_reader:
                self._reader.close()
            raise

    def slices(self, max_rows: int, target_bytes: int) -> Iterator[Slice]:
        """Yield all rows. This may run a query."""
        start = 0
        for batch in self._reader:
            for part in slices(self._with_texts(batch, start), max_rows, target_bytes):
                end = start + len(part)
                objects = {name: cells[start:end] for name, cells in self._objects.items()}
                keys = {name: array[start:end] for name, array in self._keys.items()}
                yield Slice(self._index.apply(part, start), objects, keys)
                start = end

    def _with_texts(self, batch: pa.RecordBatch, start: int) -> pa.RecordBatch:
        for name, texts in self._texts.items():
            field = pa.field(name, texts.type, metadata=JSON_TEXT)
            position = batch.schema.names.index(name)
            batch = batch.set_column(position, field, texts.slice(start, len(batch)))
        return batch


class _CellWriter(JsonWriter):
    """Writes infinities, dict views and field names in bytes as Arrow's columns give them."""

    def __init__(self) -> None:
        super().__init__(nan_as_null=True)
        # So that a dict with such keys reaches `_to_key`.
        del self._attributes[bytes], self._beside_models[bytes]

    def _to_plain(self, value: Any, path: str = "$") -> Any:
        if isinstance(value, float) and math.isinf(value):
            return json.dumps(value)
        return super()._to_plain(list(value) if isinstance(value, ValuesView) else value, path)

    def _to_key(self, key: object, path: str) -> str | int:
        if isinstance(key, bytes):
            with suppress(UnicodeDecodeError):
                return key.decode()
        return super()._to_key(key, path)


def _json_texts(name: str, cells: list[Any]) -> pa.Array:
    write = _CellWriter().write
    try:
        return pa.array(map(write, cells), pa.large_string())
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(
            f"cannot convert column {name!r} to JSON: {error}",
            hint="convert its cells, or leave it out",
        ) from error


def _without_objects(table: Any) -> tuple[Any, dict[int, list[Any]]]:
    """Return the table with placeholders for its columns of objects, and those by position."""
    for name, split in (("pandas", _split_pandas), ("polars", _split_polars)):
        library = sys.modules.get(name)
        if library is not None and isinstance(table, library.DataFrame):
            return split(library, table)
    return table, {}


def _split_pandas(pandas: Any, frame: Any) -> tuple[Any, dict[int, list[Any]]]:
    rest = frame.copy(deep=False)
    objects = {}
    for position, (_, column) in enumerate(frame.items()):
        if column.dtype.name == "object" and pandas.api.types.infer_dtype(column) != "string":
            if fits_arrow(column):
                continue
            cells = zip(column.tolist(), column.isna().tolist(), strict=True)
            objects[position] = [None if is_missing else cell for cell, is_missing in cells]
            rest.isetitem(position, value=False)
    return rest, objects


def _arrow_keys(table: Any, position: int) -> pa.Array | None:
    pandas = sys.modules.get("pandas")
    is_pandas = pandas is not None and isinstance(table, pandas.DataFrame)
    return to_arrow(table.iloc[:, position]) if is_pandas else None


def _split_polars(polars: Any, frame: Any) -> tuple[Any, dict[int, list[Any]]]:
    rest = frame.clone()
    objects = {}
    for position, column in enumerate(frame.get_columns()):
        kind = _QUOTED.sub("", str(column.dtype))
        if kind == "Object" or "Int128" in kind:  # Arrow has no integers of 128 bits
            if "Datetime" in kind or "Duration" in kind or "Time" in kind:
                raise refused_column(column.name, "128-bit integers beside times")
            objects[position] = column.to_list()
            nulls = polars.repeat(None, len(column), dtype=polars.Int8, eager=True)
            rest.replace_column(position, nulls.alias(column.name))
    return rest, objects


def _stream(table: Any) -> pa.RecordBatchReader:
    if isinstance(table, pa.RecordBatchReader):
        return table  # the C interface would turn its source's exceptions into text
    kind = type(table).__name__
    if not hasattr(table, "__arrow_c_stream__"):
        raise InvalidArgument(
            f"the table is of type {kind}, which does not have Arrow's stream interface",
            hint="pass a table of pyarrow, pandas, Polars or DuckDB, or use send_many",
        )
    if kind == "DuckDBPyRelation":
        _check_duckdb_types(table)
    try:
        return pa.RecordBatchReader.from_stream(table)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise InvalidArgument(
            f"cannot read the {kind} as an Arrow table: {error}",
            hint="each column needs a name of its own and one type that Arrow has",
        ) from error


def _check_duckdb_types(relation: Any) -> None:
    for name, kind, *_ in relation.description:
        if found := _INEXACT_IN_DUCKDB.search(_QUOTED.sub("", str(kind))):
            raise InvalidArgument(
                f"column {name!r} holds {found[0]}, which DuckDB does not export exactly",
                hint="cast it to VARCHAR",
            )
