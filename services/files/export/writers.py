"""The writers of `ringlog export`.

Parquet and CSV name their columns before the first row, so they read the range twice: once to find
every field, and once to write. No writer keeps more than a row group in memory.
"""

# ruff: noqa: SLF001 (an export runs one replay twice, through the consumer's internal operations)

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

from msgspec.structs import astuple

from ringlog.client import Consumer, InvalidArgument, RinglogError
from ringlog.client.consumer.replays.replay import Replay
from ringlog.client.record import Record
from ringlog.client.tables.rows import (
    TOMBSTONE,
    Decode,
    Row,
    RowParser,
    changed_error,
    check_width,
    decode_all,
    metadata_name,
    struct_decoder,
    struct_type,
)
from ringlog.client.tables.text import (
    METADATA_COLUMNS,
    RECORD_COLUMNS,
    CsvLines,
    leading_metadata,
    metadata_row,
    record_lines,
    record_row,
    to_json,
    without_guard,
)
from ringlog.services.files.export.folder import (
    TOPIC_MARK,
    csv_header,
    earlier_schemas,
    parquet_schema,
)

if TYPE_CHECKING:
    import pyarrow

    from ringlog.services.files.export.parquet_table import ParquetTable

ROW_GROUP_BYTES = 32 << 20
ROW_GROUP_ARRAYS = 20_000
"""Each array costs memory beside its data, so many small batches also end a row group."""
LIST_RECORDS = 128
LIST_BYTES = 64 << 10
"""How many records are converted to CSV together."""
SAMPLE_RECORDS = 200
SAMPLE_MS = 10_000


class Layout(NamedTuple):
    """The options that choose the columns and their form."""

    metadata: bool
    raw: bool
    schema: Path | None
    keep_formulas: bool
    marks_deletions: bool
    """Whether the file has a column for tombstones even if its range has none."""
    selects_fields: bool
    path: Path | None


class Export(NamedTuple):
    """What a writer reads, and where it reports."""

    consumer: Consumer
    replay: Replay
    parser: RowParser
    layout: Layout
    say: Callable[[str], object]
    progress: Callable[[str], AbstractContextManager[object]]
    """Shows the progress of one pass over the range, under a title."""

    def records(self) -> Iterator[Record]:
        """Read the range."""
        return self.consumer._replay(self.replay)

    def lists(self) -> Iterator[list[Record]]:
        """Read the range in small lists. An error comes after the records before it."""
        held = []
        size_bytes = 0
        try:
            for record in self.records():
                held.append(record)
                size_bytes += len(record.value or b"") + len(record.key or b"")
                for _, data in record.headers:
                    size_bytes += len(data or b"")
                if len(held) == LIST_RECORDS or size_bytes >= LIST_BYTES:
                    yield held
                    held = []
                    size_bytes = 0
        except RinglogError:
            yield held
            raise
        yield held

    def decoder(self, fields: Iterable[str]) -> Decode | None:
        """Return a decoder that gives the cells of `rows` for objects with only these fields."""
        if self.layout.raw or not self.parser.is_plain:
            return None
        return struct_decoder(struct_type(dict.fromkeys(fields, Any)))

    def rows(
        self, records: Iterable[Record], *, is_survey: bool = False
    ) -> Iterator[tuple[Record, Row]]:
        """Yield each record that is not skipped with its fields."""
        for record in records:
            row = record_row(record) if self.layout.raw else self.parser.parse(record.value)
            if record.value is None and self.adds_metadata:
                yield record, {TOMBSTONE: True}
            elif isinstance(row, dict):
                yield record, row
            else:
                self.parser.refuse(record, row, is_survey=is_survey)

    @property
    def adds_metadata(self) -> bool:
        """Whether columns must be added to those of `rows`."""
        return self.layout.metadata and not self.layout.raw


def write_json_lines(export: Export, out: BinaryIO) -> int:
    """Write an object on each line, and return their number."""
    count = 0
    with export.progress("writing"):
        if export.layout.raw:
            for records in export.lists():
                out.write(record_lines(records))
                count += len(records)
            return count
        for record, row in export.rows(export.records()):
            metadata = metadata_row(record) if export.adds_metadata else {}
            renamed = {metadata_name(name, row): value for name, value in metadata.items()}
            out.write(to_json(renamed | row) + b"\n")
            count += 1
    return count


def write_csv(export: Export, out: BinaryIO) -> int:
    """Write a header and the rows, and return the number of rows."""
    if export.layout.schema:
        names = list(map(without_guard, csv_header(export.layout.schema)))
        own = [name for name in leading_metadata(names) if name.startswith("_")]
        fields = dict.fromkeys(names[len(own) :])
        export = export._replace(layout=export.layout._replace(metadata=True)) if own else export
    else:
        fields = dict.fromkeys(RECORD_COLUMNS) if export.layout.raw else _find_fields(export)
    if export.layout.marks_deletions:
        fields[TOMBSTONE] = None
    # A file without columns could not even tell the number of its rows.
    metadata = METADATA_COLUMNS if export.adds_metadata or not fields else ()
    csv = CsvLines(guards_formulas=not export.layout.keep_formulas)
    out.write(csv.line([*(metadata_name(name, fields) for name in metadata), *fields]))
    with export.progress("writing"):
        count = _write_csv_rows(export, metadata, fields, lambda rows: out.write(csv.lines(rows)))
    if csv.guarded:
        export.say(
            f"put ' before {csv.guarded:,} of the cells, which a spreadsheet could run as "
            "formulas; --keep-formulas writes them unchanged"
        )
    return count


def _write_csv_rows(
    export: Export,
    metadata: Sequence[str],
    fields: dict[str, None],
    write: Callable[[list[Sequence[object]]], object],
) -> int:
    def with_metadata(record: Record, cells: Iterable[object]) -> Sequence[object]:
        leading = map(metadata_row(record).get, metadata) if metadata else ()
        return (*leading, *cells)

    decode = export.decoder(fields)
    count = 0
    for records in export.lists():
        rows: list[Sequence[object]] = []
        try:
            if structs := decode_all(decode, [one.value for one in records]):
                cells = map(astuple, structs)
                rows += map(with_metadata, records, cells) if metadata else cells
            else:
                for record, row in export.rows(records):
                    if not (row.keys() <= fields.keys() or export.layout.schema):
                        raise changed_error(record.topic)
                    if record.value is None and TOMBSTONE in row.keys() - fields.keys():
                        raise _unmarked_tombstones()
                    rows.append(with_metadata(record, map(row.get, fields)))
        finally:
            write(rows)  # a pipe also gets the rows before a bad one
        count += len(rows)
    return count


def _unmarked_tombstones() -> InvalidArgument:
    return InvalidArgument(
        f"the range has tombstones, but the --schema file has no column {TOMBSTONE!r} to mark them",
        hint="export it with --metadata instead of --schema, and use that file as --schema later",
    )


def _find_fields(export: Export) -> dict[str, None]:
    fields: dict[str, None] = {}
    decode = None
    with export.progress("finding columns"):
        for records in export.lists():
            if decode_all(decode, [one.value for one in records]):
                continue  # all of their fields are known
            for _, row in export.rows(records, is_survey=True):
                if not row.keys() <= fields.keys():
                    fields |= dict.fromkeys(row)
                    check_width(len(fields))
                    decode = export.decoder(fields)
    return dict.fromkeys(sorted(fields, key=TOMBSTONE.__eq__))  # that mark comes last


def write_parquet(export: Export, out: BinaryIO) -> int:
    """Write the rows in row groups of limited size, and return their number."""
    import pyarrow as pa
    from pyarrow import parquet

    from ringlog.client.consumer.replays.tables.batches import Table
    from ringlog.services.files.export.parquet_table import ParquetTable

    layout = export.layout
    topic = export.replay.topic
    table = Table() if layout.raw else _field_table(export)
    with export.progress("finding columns"):
        reader = export.consumer._replay_arrow(export.replay, table)
    schema = reader.schema
    if isinstance(table, ParquetTable) and not (
        table.has_surveyed or layout.schema or table.earlier
    ):
        schema = _recent_schema(export)
    schema = schema.with_metadata({**(schema.metadata or {}), TOPIC_MARK: topic})
    count = 0
    with (
        export.progress("writing"),
        parquet.ParquetWriter(out, schema, compression="zstd", write_page_checksum=True) as writer,
    ):
        group: list[pa.RecordBatch] = []
        size_bytes = 0
        for batch in reader:
            group.append(batch)
            count += batch.num_rows
            size_bytes += batch.get_total_buffer_size()
            if size_bytes >= ROW_GROUP_BYTES or len(group) * batch.num_columns >= ROW_GROUP_ARRAYS:
                writer.write_table(pa.Table.from_batches(group))
                group.clear()
                size_bytes = 0
        if group:
            writer.write_table(pa.Table.from_batches(group))
    has_tombstones = isinstance(table, ParquetTable) and table.has_seen_tombstones
    if has_tombstones and TOMBSTONE not in schema.names:
        raise _unmarked_tombstones()
    return count


def _field_table(export: Export) -> ParquetTable:
    from ringlog.client.consumer.replays.tables.batches import RAW_SCHEMA, has_metadata
    from ringlog.services.files.export.parquet_table import ParquetTable

    layout = export.layout
    topic = export.replay.topic
    given = _schema_of(layout.schema) if layout.schema else None
    is_export = given is not None and TOPIC_MARK in (given.metadata or {})
    metadata = layout.metadata or (is_export and has_metadata(given))
    table = ParquetTable(topic, export.parser, given, metadata=metadata, tombstones=metadata)
    table.needs_tombstone_column = layout.marks_deletions
    if given is None and layout.path is not None:
        table.keeps_columns = not layout.selects_fields
        for schema in earlier_schemas(layout.path, topic):
            if schema.names != RAW_SCHEMA.names:
                table.add_earlier(schema)
    return table


def _recent_schema(export: Export) -> pyarrow.Schema:
    """Return the columns for an empty range. A folder's readers often take its first file's."""
    from ringlog.client.consumer.replays.tables.batches import has_metadata

    consumer = export.consumer
    topic = export.replay.topic
    ends = consumer.end_offsets(export.replay.ends)
    starts = {
        one.partition: max(start, ends[one] - SAMPLE_RECORDS)
        for one, start in consumer.beginning_offsets(ends).items()
    }
    stops = {one.partition: end for one, end in ends.items()}
    table = _field_table(export)
    with suppress(RinglogError):  # these records are outside the range, and must not fail it
        consumer._replay_arrow(Replay(topic, starts, stops, timeout_ms=SAMPLE_MS), table)
    if has_metadata(table.schema) and table.schema.names[-1] == "_headers":
        export.say(
            "warning: the file is empty and has no column for a field, so a tool that reads its "
            "folder may show none; delete it, or give each export the same --schema FILE"
        )
    return table.schema


def _schema_of(path: Path) -> pyarrow.Schema:
    try:
        return parquet_schema(path)
    except (ValueError, OSError) as error:
        raise InvalidArgument(f"--schema {path}: {error}", hint="name a Parquet file") from None


WRITERS: dict[str, Callable[[Export, BinaryIO], int]] = {
    "parquet": write_parquet,
    "csv": write_csv,
    "jsonl": write_json_lines,
}
