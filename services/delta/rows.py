"""Turns the raw batches of one commit into rows with the table's columns."""

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import pyarrow as pa

from ringlog.client.consumer.replays.tables.batches import RAW_SCHEMA, FieldTable
from ringlog.client.errors import InvalidArgument
from ringlog.client.tables.arrays import to_columns
from ringlog.client.tables.rows import MAX_WARNINGS
from ringlog.client.tables.text import to_json
from ringlog.services.delta.columns import LOCAL_TIME, Growth, Path, leaves_of
from ringlog.services.delta.declared import Declared, marked_paths, type_at, with_column, with_mark
from ringlog.services.delta.misfits import Fitting, Misfits, sift
from ringlog.storage.shell import quote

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


def with_declared(schema: pa.Schema, given: Declared, suggested: Declared) -> pa.Schema:
    """Add the columns that are missing. Raises InvalidArgument if one differs from a given type."""
    kind = pa.struct(schema)
    for path, added in (*given.items(), *suggested.items()):
        if path[0].lower() not in _OWN:
            kind = with_column(kind, path, added)
    for path, wanted in given.items():
        if (found := type_at(kind, path)) != wanted:
            reason = "its name is taken" if found is None else f"the table has it as {found}"
            raise InvalidArgument(
                f"column {'.'.join(path)!r} cannot get the type {wanted}: {reason}",
                hint="omit that --column-type, or export to a new place",
            )
        if type_at(pa.struct(schema), path) is None:
            kind = with_mark(kind, path)
    return pa.schema(kind)


class _Converted(NamedTuple):
    rows: pa.RecordBatch
    fields: pa.StructType
    lacking: set[str]
    fitting: Fitting


class RowMaker:
    """Converts the batches of one export."""

    def __init__(
        self,
        source: FieldTable,
        declared: Declared,
        can_widen: Callable[[Path], bool],
        warn: Callable[[str], None],
    ) -> None:
        self._source = source
        self._declared = declared
        self._can_widen = can_widen
        self._warn = warn
        self._fixed: set[Path] = set()
        self._warned: set[str] = set()

    def rows(
        self,
        batches: list[pa.RecordBatch],
        schema: pa.Schema,
        stored: pa.Schema,
        *,
        has_local_times: bool,
    ) -> pa.Table:
        """Return the rows, with `schema` or one that has grown from it.

        Raises InvalidArgument if no value fits a declared column that is not `stored` yet.
        """
        own = [one for one in schema if one.name in _OWN]
        if RAW_VALUE in schema.names:
            return pa.Table.from_batches([_batch(raw, schema, {}, {}) for raw in batches], schema)
        fields = pa.struct(one for one in schema if one.name not in _OWN)
        growth = Growth(_OWN, cache(self._may_widen), has_local_times=has_local_times)
        done = []
        for raw in batches:
            done.append(self._convert(raw, own, fields, growth))
            fields = done[-1].fields
        for index, raw in enumerate(batches):
            if done[index].fields != fields:
                done[index] = self._convert(raw, own, fields, None)
        self._check_declared([one.fitting for one in done], stored)
        self._warn_of_local_times(fields, schema)
        for one in done:
            self._warn_of_misfits(one)
        return pa.Table.from_batches([one.rows for one in done], pa.schema([*own, *fields]))

    def _convert(
        self, raw: pa.RecordBatch, own: list[pa.Field], fields: pa.StructType, growth: Growth | None
    ) -> _Converted:
        parsed = self._source.parse(raw, is_survey=growth is None)
        rows = list(parsed.values())
        fitting = Fitting({*self._declared, *marked_paths(fields)})
        sifted = sift(rows, fields, fitting)
        if sifted.misfits and growth and (grown := growth.grown(rows, fields)) != fields:
            fields = grown
            sifted = sift(rows, fields, fitting)
        arrays = to_columns(sifted.cells, list(fields), selects=True)
        columns = dict(zip(fields.names, arrays, strict=True))
        kept = raw.take(pa.array(list(parsed), pa.int32())) if len(rows) < len(raw) else raw
        batch = _batch(kept, pa.schema([*own, *fields]), columns, sifted.misfits)
        return _Converted(batch, fields, sifted.lacking, fitting)

    def _may_widen(self, path: Path) -> bool:
        if path not in self._fixed and not self._can_widen(path):
            self._fixed.add(path)
        return path not in self._fixed

    def _check_declared(self, fittings: list[Fitting], stored: pa.Schema) -> None:
        """A column's type cannot be corrected once it is committed."""
        for path, kind in self._declared.items():
            unfit = [one.unfit[path] for one in fittings if path in one.unfit]
            is_filled = any(path in one.filled for one in fittings)
            if unfit and not is_filled and type_at(pa.struct(stored), path) is None:
                raise InvalidArgument(
                    f"no value in field {'.'.join(path)!r} fits the type {kind}; the first is "
                    f"{to_json(unfit[0]).decode()[:60]}",
                    hint="correct or omit that --column-type; the column has not been created",
                )

    def _warn_of_local_times(self, fields: pa.StructType, before: pa.Schema) -> None:
        for path, kind in leaves_of(fields):
            if kind == LOCAL_TIME and type_at(pa.struct(before), path) is None:
                name = ".".join(path)
                self._warn(
                    f"field {name!r} becomes a timestamp_ntz column; to keep it as text, export "
                    f"to a new place with --column-type {quote(f'{name}=string')}"
                )

    def _warn_of_misfits(self, converted: _Converted) -> None:
        for name in sorted(converted.lacking):
            self._warn_once(
                f"some values in field {name!r} fit no column, and stay as JSON in {MISFITS}"
            )
        for path, change in sorted(converted.fitting.changes):
            self._warn_once(
                f"some values in field {'.'.join(path)!r} {change}; {MISFITS} has the originals"
            )

    def _warn_once(self, text: str) -> None:
        if text not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add(text)
            self._warn(text)


def _batch(
    raw: pa.RecordBatch, schema: pa.Schema, fields: dict[str, pa.Array], misfits: Misfits
) -> pa.RecordBatch:
    texts = [to_json(misfits[index]) if index in misfits else None for index in range(len(raw))]
    columns = {f"_{name}": raw[name] for name in raw.schema.names} | fields
    columns["_tombstone"] = raw["value"].is_null()
    columns[DAY] = raw["timestamp"].cast(pa.timestamp("ms"))
    columns[MISFITS] = pa.array(texts, pa.string())
    columns[RAW_VALUE] = raw["value"]
    for one in schema:
        if one.name not in columns:  # the owner has added it to a raw table
            columns[one.name] = pa.nulls(len(raw), one.type)
    return pa.RecordBatch.from_arrays([columns[one.name] for one in schema], schema=schema)
