"""Turns the raw batches of one commit into rows with the table's columns."""

from collections.abc import Callable
from functools import cache
from typing import cast

import pyarrow as pa

from ringlog.client.consumer.tables.batches import RAW_SCHEMA, FieldTable
from ringlog.client.tables.arrays import to_columns
from ringlog.client.tables.rows import MAX_WARNINGS, Row, parse_json
from ringlog.client.tables.text import to_json
from ringlog.services.delta.columns import Growth, Misfits, Path, sift

DAY = "_day"
MISFITS = "_misfits"
RAW_VALUE = "_raw"
_OWN = {
    "_partition": pa.int32(),
    "_offset": pa.int64(),
    "_timestamp": pa.timestamp("us", "UTC"),
    "_key": pa.binary(),
    "_headers": RAW_SCHEMA.field("headers").type,
    "_tombstone": pa.bool_(),
    DAY: pa.date32(),
    MISFITS: pa.string(),
    RAW_VALUE: pa.binary(),
}
"""The columns that are no fields of the values. Their names are a stored format."""


def first_schema(*, is_raw: bool, has_day: bool) -> pa.Schema:
    """Return the columns of a new table."""
    left_out = {MISFITS if is_raw else RAW_VALUE, "" if has_day else DAY}
    return pa.schema({name: kind for name, kind in _OWN.items() if name not in left_out})


def awaits_fields(schema: pa.Schema) -> bool:
    """Return True for a table of parsed values that has no column for a field yet."""
    return MISFITS in schema.names and all(name in _OWN for name in schema.names)


class RowMaker:
    """Converts the batches of one export."""

    def __init__(
        self, source: FieldTable, fits_floats: Callable[[Path], bool], warn: Callable[[str], None]
    ) -> None:
        self._source = source
        self._fits_floats = fits_floats
        self._warn = warn
        self._too_large: set[Path] = set()
        self._warned: set[str] = set()

    def rows(self, batches: list[pa.RecordBatch], schema: pa.Schema) -> pa.Table:
        """Return the rows, with `schema` or one that has grown from it."""
        own = [one for one in schema if one.name in _OWN]
        if RAW_VALUE in schema.names:
            return pa.Table.from_batches([_batch(raw, schema, {}, {}) for raw in batches], schema)
        fields = pa.struct(one for one in schema if one.name not in _OWN)
        growth = Growth(_OWN, cache(self._may_widen))
        done = []
        for raw in batches:
            rows, fields = self._convert(raw, own, fields, growth)
            done.append(rows)
        final = pa.schema([*own, *fields])
        for index, raw in enumerate(batches):
            if done[index].schema != final:
                done[index], _ = self._convert(raw, own, fields, None)
            self._warn_of_misfits(done[index])
        return pa.Table.from_batches(done, final)

    def _convert(
        self, raw: pa.RecordBatch, own: list[pa.Field], fields: pa.StructType, growth: Growth | None
    ) -> tuple[pa.RecordBatch, pa.StructType]:
        parsed = self._source.parse(raw, is_survey=growth is None)
        rows = list(parsed.values())
        fitting, misfits = sift(rows, fields)
        if misfits and growth is not None and (grown := growth.grown(rows, fields)) != fields:
            fields = grown
            fitting, misfits = sift(rows, fields)
        arrays = to_columns(fitting, list(fields), selects=True)
        columns = dict(zip(fields.names, arrays, strict=True))
        kept = raw.take(pa.array(list(parsed), pa.int32())) if len(rows) < len(raw) else raw
        return _batch(kept, pa.schema([*own, *fields]), columns, misfits), fields

    def _may_widen(self, path: Path) -> bool:
        if path not in self._too_large and not self._fits_floats(path):
            self._too_large.add(path)
        return path not in self._too_large

    def _warn_of_misfits(self, rows: pa.RecordBatch) -> None:
        for text in rows[MISFITS].drop_null().unique().to_pylist():
            if len(self._warned) >= MAX_WARNINGS:
                return
            for name in cast("Row", parse_json(text.encode())).keys() - self._warned:
                self._warned.add(name)
                self._warn(
                    f"some values in field {name!r} fit no column, and stay as JSON in {MISFITS}"
                )


def _batch(
    raw: pa.RecordBatch, schema: pa.Schema, fields: dict[str, pa.Array], misfits: Misfits
) -> pa.RecordBatch:
    texts = [to_json(misfits[index]) if index in misfits else None for index in range(len(raw))]
    columns = {f"_{name}": raw[name] for name in raw.schema.names} | fields
    columns["_tombstone"] = raw["value"].is_null()
    columns[DAY] = raw["timestamp"].cast(pa.timestamp("ms"))
    columns[MISFITS] = pa.array(texts, pa.string())
    columns[RAW_VALUE] = raw["value"]
    return pa.RecordBatch.from_arrays([columns[one.name] for one in schema], schema=schema)
