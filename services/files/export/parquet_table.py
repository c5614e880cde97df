"""The columns of an exported Parquet file, which has the types of the earlier files beside it."""

import pyarrow as pa

from ringlog.client.consumer.replays.tables.batches import FieldTable, has_metadata
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.tables.column_types import TEXT_OR_JSON, is_json_text
from ringlog.client.tables.rows import TOMBSTONE
from ringlog.client.tables.text import leading_metadata

_HINT = "export to a new folder, or keep one table with --format delta, which widens its columns"


class ParquetTable(FieldTable):
    """Set the attributes before the survey."""

    earlier: tuple[pa.Field, ...] = ()
    """The columns for fields in the topic's other exports."""
    keeps_columns = True
    """Whether the file has those columns even if no value has their fields."""
    needs_tombstone_column = False

    def add_earlier(self, schema: pa.Schema) -> None:
        """Take the columns of another export. The first type of each one counts."""
        first = len(leading_metadata(schema.names)) if has_metadata(schema) else 0
        known = {one.name: one for one in self.earlier if not pa.types.is_null(one.type)}
        fields = {
            one.name: known.get(one.name, one) for one in (*self.earlier, *list(schema)[first:])
        }
        self.earlier = tuple(fields.values())

    def _choose_fields(self) -> list[pa.Field]:
        fields = super()._choose_fields()
        if self._given is None:
            fields = [
                one.with_metadata(TEXT_OR_JSON)
                if is_json_text(one) and self._shape.mixes_text(one.name)
                else one
                for one in fields
            ]
            own = {one.name for one in fields}
            kept = {one.name for one in self.earlier if self.keeps_columns} | own
            if not self._marks_tombstones:
                kept -= {TOMBSTONE} - own
            earlier = [one for one in self.earlier if one.name in kept]
            fields = _merged(earlier, fields)
        if self.needs_tombstone_column and all(one.name != TOMBSTONE for one in fields):
            fields.append(pa.field(TOMBSTONE, pa.bool_()))
        return fields

    def convert(self, raw: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows for a raw batch. Raises InvalidArgument for a value that does not fit."""
        try:
            return super().convert(raw)
        except RinglogError as error:
            if self.earlier and isinstance(error.__cause__, ValueError):
                raise _misfit(str(error.__cause__)) from None
            raise


def _merged(earlier: list[pa.Field], own: list[pa.Field]) -> list[pa.Field]:
    fields = {one.name: one for one in earlier}
    for one in own:
        fields[one.name] = _common(fields[one.name], one) if one.name in fields else one
    return list(fields.values())


def _common(earlier: pa.Field, own: pa.Field) -> pa.Field:
    """Return the earlier field, with any nested fields that are new."""
    if pa.types.is_null(earlier.type):
        return own
    if pa.types.is_struct(earlier.type) and pa.types.is_struct(own.type):
        return earlier.with_type(pa.struct(_merged(list(earlier.type), list(own.type))))
    if pa.types.is_list(earlier.type) and pa.types.is_list(own.type):
        return earlier.with_type(pa.list_(_common(earlier.type.value_field, own.type.value_field)))
    # Any other conversion refuses a value that it would change, but these would be rounded.
    if pa.types.is_floating(earlier.type) and (pa.types.is_decimal(own.type) or is_json_text(own)):
        raise _misfit(f"field {own.name!r} does not fit {earlier.type}")
    return earlier


def _misfit(problem: str) -> InvalidArgument:
    return InvalidArgument(
        f"the topic's earlier exports in this folder set the types: {problem}", hint=_HINT
    )
