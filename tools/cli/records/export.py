"""`ringlog export`: write an exact replay of a topic to a file, or keep a Delta table of it."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ringlog.client import Consumer
from ringlog.client.consumer.replays.replay import Replay
from ringlog.client.consumer.replays.time_range import find_timestamps
from ringlog.client.errors import InvalidArgument, some_of
from ringlog.client.fetch.gaps import Lost
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.protocol.messages import MAX_TIMESTAMP
from ringlog.client.runtime.log_throttle import LogThrottle
from ringlog.client.runtime.units import DURATION, unambiguous_time
from ringlog.client.tables.rows import RowParser, parse_json
from ringlog.services.files.export.destination import COMPRESSORS, STANDARD_OUTPUT, opened
from ringlog.services.files.export.folder import folder_warning
from ringlog.services.files.export.writers import WRITERS, Export, Layout
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    Amount,
    FiniteRange,
    bootstrap_option,
    default_schema_registry_option,
    open_admin,
    range_end,
    range_start,
    require_extra,
)
from ringlog.tools.cli.output import bar_on_demand, counted, say, say_paragraph, timestamp_text
from ringlog.tools.cli.start_order import retry_outages
from ringlog.tools.launch.signals import interruptible

if TYPE_CHECKING:
    from ringlog.services.delta.exporter import Options as TableOptions

PROGRESS_LINE_S = 10.0
BUFFER_BYTES = 16 << 20
TIMEOUT_MS = 30_000
NOTE_TIMEOUT_MS = 5_000
BAD_VALUE_HINT = (
    "use --skip-bad to leave such records out, --schema-registry for Avro, "
    "or --raw for values that are not JSON"
)
_SUFFIXES = {".parquet": "parquet", ".csv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl"}
_FOR_DELTA = ("follow", "partition_by", "accept", "group_prefix", "column_type", "avro_types")
_FOR_FILES = ("since", "until", "require_complete", "schema", "overwrite", "keep_formulas")


class _Options(NamedTuple):
    topic: str
    place: str
    form: str | None
    since: int | None
    until: int | None
    require_complete: bool | None
    fields: tuple[str, ...]
    metadata: bool | None
    raw: bool
    schema: Path | None
    skip_bad: bool
    include_redriven: bool
    keep_formulas: bool
    overwrite: bool
    follow: bool
    interval: float
    partition_by: str | None
    accept: tuple[str, ...]
    group_prefix: str | None
    column_type: tuple[str, ...]
    avro_types: bool
    schema_registry: str | None
    bootstrap_servers: str | None


@click.command(name="export")
@click.argument("topic")
@click.argument("place", type=click.Path(readable=False))
@click.option(
    "--format",
    "form",
    type=click.Choice([*WRITERS, "delta"]),
    help="Default: by the file's suffix, and jsonl for standard output.",
)
@click.option(
    "--since",
    type=range_start,
    metavar="TIME",
    help="Only records from this time on, such as earliest, -1h or 2026-01-31T08:00 (local without "
    "a zone).",
)
@click.option("--until", type=range_end, metavar="TIME", help="Only records before this time.")
@click.option(
    "--require-complete/--allow-incomplete",
    default=None,
    help="Whether to fail if records of the range have been deleted. Default: fail with --since.",
)
@click.option(
    "--fields",
    multiple=True,
    metavar="NAME[,...]",
    help="Write only these fields. `a.b` names a nested one. Repeatable.",
)
@click.option(
    "--metadata/--no-metadata",
    default=None,
    help="Add _partition, _offset, _timestamp, _key and _headers, and mark tombstones. Default: "
    "on for a compacted topic.",
)
@click.option("--raw", is_flag=True, help="Write the metadata and each value as it is, unparsed.")
@click.option(
    "--schema",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Write only the columns of this file of the same format, for Parquet with their types.",
)
@click.option("--skip-bad", is_flag=True, help="Leave out values that cannot be parsed.")
@click.option(
    "--include-redriven", is_flag=True, help="Keep copies that were redriven for one group."
)
@click.option(
    "--keep-formulas",
    is_flag=True,
    help="For CSV: put no ' before text that a spreadsheet would run as a formula.",
)
@click.option("--overwrite", is_flag=True, help="Replace the file if it exists.")
@click.option("--follow", is_flag=True, help="For Delta: keep appending until interrupted.")
@click.option(
    "--interval",
    type=Amount(DURATION, "s", FiniteRange(min=0.1)),
    default="30s",
    show_default=True,
    help="With --follow: the time between two commits.",
)
@click.option(
    "--partition-by",
    type=click.Choice(["day"]),
    help="For a new Delta table: a folder for each day of the records' times, in UTC.",
)
@click.option(
    "--accept",
    multiple=True,
    type=click.Choice(["expired", "recreated", "restored", "rewound", "missing"]),
    help="For Delta: go on after what has stopped the export. Repeatable.",
)
@click.option(
    "--group-prefix",
    metavar="TEXT",
    help="For Delta: the start of the id of the group that shows the lag. Default: the topic.",
)
@click.option(
    "--column-type",
    multiple=True,
    metavar="NAME=TYPE",
    help="For Delta: give a new column this type, such as float, timestamp or decimal(10,2). "
    "Repeatable.",
)
@click.option(
    "--avro-types",
    is_flag=True,
    help="For Delta: give new columns the types of the topic's newest Avro schema.",
)
@default_schema_registry_option
@bootstrap_option
def command(**given: Any) -> int:  # noqa: ANN401  the fields of `_Options`
    """Write the records of TOPIC to a file, or append the new ones to a Delta table.

    PLACE is a .parquet, .csv or .jsonl file, one of the last two with .gz, .bz2, .xz or .zst, or -
    for standard output. With --format delta, it is a folder or an s3:// URL. Each field of the
    JSON or Avro values becomes a column. A time range is exact, however the records' times are
    ordered. A file appears only when it is complete. Parquet needs the extra `arrow`, and Delta
    the extra `delta`.

    Example: ringlog export orders orders.csv --since 2026-01-01 --until 2026-02-01
    """
    options = _Options(**given)
    form = _format_of(options)
    _check_options(options, form)
    registry = None if options.raw else options.schema_registry
    parser = RowParser(
        _with_schemas(registry) if registry else None,
        skips=options.skip_bad,
        hint=BAD_VALUE_HINT,
        fields=_field_names(options),
        keeps_surrogates=form == "jsonl",
    )
    lost: set[Lost] = set()

    def on_lost(one: Lost) -> None:
        if one not in lost:
            lost.add(one)
            partition, start, end = one
            say(f"warning: {partition}: offsets {start} to {end} (exclusive) were lost to damage")

    with Consumer(
        bootstrap_servers=options.bootstrap_servers,
        client_id="ringlog-export",
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        buffer_memory=BUFFER_BYTES,
        on_lost=on_lost,
    ) as consumer:
        if form == "delta":
            count = _to_table(options, consumer, parser)
        else:
            count = _to_file(options, form, consumer, parser)
    if count and parser.unseen:
        say(f"warning: no record has a value in {some_of(sorted(parser.unseen))}; check --fields")
    skipped = f", and skipped {parser.skipped:,} that cannot be parsed" if parser.skipped else ""
    say(f"exported {count:,} record{'' if count == 1 else 's'} to {options.place}{skipped}")
    return Exit.DAMAGED if lost else Exit.DONE


def _field_names(options: _Options) -> list[str]:
    return [name.strip() for text in options.fields for name in text.split(",")]


def _to_file(options: _Options, form: str, consumer: Consumer, parser: RowParser) -> int:
    replay = Replay(
        options.topic,
        None if options.since is None else unambiguous_time(options.since),
        None if options.until is None else unambiguous_time(options.until),
        timeout_ms=TIMEOUT_MS,
        include_redriven=options.include_redriven,
        require_complete=options.require_complete,
        option="--allow-incomplete",
    )
    with opened(options.place, overwrite=options.overwrite) as out:
        layout = _layout(options)
        export = Export(consumer, replay, parser, layout, say, partial(_progress, replay))
        count = WRITERS[form](export, out)
    if layout.path and (warning := folder_warning(layout.path, form, options.topic)):
        say(f"warning: {warning}")
    if not (count or parser.skipped) and (options.since, options.until) != (None, None):
        say_paragraph(
            "note: --since and --until select by each record's own timestamp, not by a field of "
            "its value. The timestamp is the time of the send, unless the producer set it, as "
            f"`produce --timestamp-field` does. {_times_text(consumer, replay)}".rstrip()
        )
    return count


def _times_text(consumer: Consumer, replay: Replay) -> str:
    """Say which times the topic's records have, or return "" if a leader does not tell."""
    firsts, newest = (
        consumer._run(find_timestamps(replay.ends, target, NOTE_TIMEOUT_MS))  # noqa: SLF001 as in `replay`
        for target in (0, MAX_TIMESTAMP)
    )
    if firsts is None or newest is None:
        return ""
    if not (firsts and newest):
        return f"{replay.topic} has no records."
    return (
        f"The first record of {replay.topic} has the timestamp {timestamp_text(min(firsts))}, "
        f"and the newest has {timestamp_text(max(newest))}."
    )


def _layout(options: _Options) -> Layout:
    # Without its key and a mark, a tombstone would not show what it deletes.
    marks_deletions = False
    if options.metadata is not False and not options.raw:
        with open_admin(options.bootstrap_servers) as admin:
            policy = admin.describe_topic(options.topic).config["cleanup.policy"]
        marks_deletions = "compact" in policy
    return Layout(
        metadata=options.metadata or marks_deletions,
        raw=options.raw,
        schema=options.schema,
        keep_formulas=options.keep_formulas,
        marks_deletions=marks_deletions,
        selects_fields=bool(options.fields),
        path=None if options.place == STANDARD_OUTPUT else Path(options.place),
    )


@contextmanager
def _progress(replay: Replay, text: str) -> Iterator[None]:
    """Show the progress of one pass: a bar on a terminal, and otherwise an occasional line."""
    due_s = time.monotonic() + PROGRESS_LINE_S

    def print_line(done: int, total: int) -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + PROGRESS_LINE_S
            say(f"{text}: {done:,} of {total:,} offsets")

    with bar_on_demand(text) as update:
        replay.on_progress = update if sys.stderr.isatty() else print_line
        yield


def _to_table(options: _Options, consumer: Consumer, parser: RowParser) -> int:
    from ringlog.services.delta import exporter
    from ringlog.services.delta.table import TableUnavailable

    chosen = _table_options(options)
    throttle = LogThrottle(every_ms=600_000)

    def say_rarely(text: str, key: str = "") -> None:
        if throttle.count(key or text, monotonic_ms()):
            say(text)

    with open_admin(options.bootstrap_servers) as admin:
        start = partial(
            exporter.Exporter,
            options.topic,
            options.place,
            chosen,
            admin=admin,
            consumer=consumer,
            parser=parser,
            warn=lambda text: say_rarely(f"warning: {text}"),
        )
        if not options.follow:
            job = start()
        else:
            try:
                with interruptible():
                    job = retry_outages(start, TableUnavailable)
            except KeyboardInterrupt:
                return 0

        def report_commit() -> None:
            lag = f"; group {job.group_id} shows the lag" if job.shows_lag else ""
            say_rarely(f"committed {counted(job.exported, 'row')}{lag}", "progress")

        job.on_commit = report_commit
        if options.follow:
            with suppress(KeyboardInterrupt), interruptible():
                job.follow(options.interval)
        else:
            job.catch_up()
    return job.exported


def _table_options(options: _Options) -> TableOptions:
    from ringlog.services.delta import declared, exporter

    if options.raw and (options.column_type or options.avro_types):
        raise InvalidArgument("a table made with --raw has no columns for fields", hint="omit it")
    fields = _field_names(options)

    def schema_types() -> declared.Declared:
        if not options.avro_types:
            return {}
        if not options.schema_registry:
            raise InvalidArgument("--avro-types needs --schema-registry", hint="give its URL")
        return declared.avro_types(options.schema_registry, options.topic, fields)

    return exporter.Options(
        is_raw=options.raw,
        by_day=options.partition_by == "day",
        include_redriven=options.include_redriven,
        accepted=options.accept,
        group_prefix=options.group_prefix,
        column_types=declared.parse_types(options.column_type, fields),
        schema_types=schema_types,
    )


def _format_of(options: _Options) -> str:
    if options.form == "delta":
        return "delta"
    path = Path(options.place.lower())
    is_compressed = path.suffix in COMPRESSORS
    form = options.form or _SUFFIXES.get(Path(path.stem).suffix if is_compressed else path.suffix)
    if options.place == STANDARD_OUTPUT:
        return form or "jsonl"
    if form is None:
        raise InvalidArgument(
            f"cannot tell the format of {options.place}",
            hint=f"end its name in {', '.join(_SUFFIXES)}, or give --format",
        )
    if form == "parquet" and is_compressed:
        raise InvalidArgument("Parquet is already compressed", hint=f"leave out {path.suffix}")
    if "://" in options.place or Path(options.place).is_dir():
        raise InvalidArgument("a folder or a URL needs --format delta", hint="or name a local file")
    return form


def _check_options(options: _Options, form: str) -> None:
    for name in _FOR_FILES if form == "delta" else _FOR_DELTA:
        if getattr(options, name):
            where = "files" if form == "delta" else "--format delta"
            raise InvalidArgument(
                f"--{name.replace('_', '-')} applies only to {where}", hint="omit it"
            )
    if options.since is not None and options.until is not None and options.since > options.until:
        raise InvalidArgument("--since is later than --until", hint="swap the two times")
    if options.fields and (options.raw or options.schema):
        raise InvalidArgument("--fields cannot be combined with --raw or --schema", hint="omit one")
    if options.schema:
        is_csv = form == "csv" and ".csv" in options.schema.name.lower()
        if options.raw or not (is_csv or form == "parquet"):
            raise InvalidArgument(
                "--schema applies only to Parquet, or to CSV with a .csv file, and not with --raw",
                hint="omit it, or use --fields",
            )
    if form == "parquet":
        require_extra("Parquet", "arrow", "pyarrow")
    elif form == "delta":
        if options.place == STANDARD_OUTPUT:
            raise InvalidArgument("a Delta table is a folder", hint="name one, or an s3:// URL")
        require_extra("a Delta table", "delta", "pyarrow", "deltalake")


def _with_schemas(url: str) -> Callable[[bytes], object]:
    from ringlog.schemas import SchemaRegistry, wire

    reader = wire.Reader(SchemaRegistry(url))
    return lambda data: parse_json(data) if wire.schema_id(data) is None else reader.read(data)
