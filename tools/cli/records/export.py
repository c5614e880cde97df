"""`ringlog export`: write an exact replay of a topic to a Parquet, CSV or JSON Lines file."""

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import click

from ringlog.client import Consumer
from ringlog.client.consumer.replay import Replay
from ringlog.client.errors import ClientError, InvalidArgument, RinglogError
from ringlog.client.fetch.fetcher import Lost
from ringlog.client.tables.rows import RowParser, parse_json
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    bootstrap_option,
    default_schema_registry_option,
    require_extra,
    time_ms,
)
from ringlog.tools.cli.output import say
from ringlog.tools.cli.records.export_formats import WRITERS, Export, Layout

BUFFER_BYTES = 16 << 20
TIMEOUT_MS = 30_000
BAD_VALUE_HINT = (
    "nothing was written; use --skip-bad to leave such records out, --schema-registry for Avro, "
    "or --raw for values that are not JSON"
)


@click.command(name="export")
@click.argument("topic")
@click.argument("file", type=click.Path(dir_okay=False, readable=False, path_type=Path))
@click.option(
    "--since",
    type=time_ms,
    metavar="TIME",
    help="Only records from this time on, such as -1h or 2026-01-31T08:00 (local without a zone).",
)
@click.option("--until", type=time_ms, metavar="TIME", help="Only records before this time.")
@click.option(
    "--metadata", is_flag=True, help="Add _partition, _offset, _timestamp, _key and _headers."
)
@click.option("--raw", is_flag=True, help="Write the metadata and each value as it is, unparsed.")
@click.option(
    "--schema",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="For Parquet: write only the columns of this Parquet file, with their types.",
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
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@default_schema_registry_option
@bootstrap_option
def command(
    *,
    topic: str,
    file: Path,
    since: int | None,
    until: int | None,
    skip_bad: bool,
    include_redriven: bool,
    overwrite: bool,
    schema_registry: str | None,
    bootstrap_servers: str | None,
    **options: Any,  # noqa: ANN401  the fields of `Layout`
) -> int:
    """Write the records of TOPIC to a .parquet, .csv or .jsonl FILE.

    Each field of the JSON or Avro values becomes a column. A time range is exact, however the
    records' times are ordered. The file appears only when it is complete. Parquet needs the extra
    `arrow`.

    Example: ringlog export orders orders.csv --since 2026-01-01 --until 2026-02-01
    """
    layout = Layout(**options)
    _check_format(file, layout)
    if since is not None and until is not None and since > until:
        raise InvalidArgument("--since is later than --until", hint="swap the two times")
    replay = Replay(
        topic, since, until, timeout_ms=TIMEOUT_MS, exact=True, include_redriven=include_redriven
    )
    deserializer = _with_schemas(schema_registry) if schema_registry and not layout.raw else None
    parser = RowParser(deserializer, skips=skip_bad, hint=BAD_VALUE_HINT)
    lost: set[Lost] = set()
    with (
        _complete_file(file, overwrite=overwrite) as out,
        Consumer(
            bootstrap_servers=bootstrap_servers,
            client_id="ringlog-export",
            bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
            buffer_memory=BUFFER_BYTES,
            on_lost=lost.add,
        ) as consumer,
    ):
        count = WRITERS[file.suffix.lower()](Export(consumer, replay, parser, layout), out)
    for partition, start, end in sorted(lost):
        say(f"warning: {partition}: offsets {start} to {end} (exclusive) were lost to damage")
    skipped = f", and skipped {parser.skipped:,} that cannot be parsed" if parser.skipped else ""
    say(f"exported {count:,} record{'' if count == 1 else 's'} to {file}{skipped}")
    return Exit.DAMAGED if lost else Exit.DONE


def _check_format(file: Path, layout: Layout) -> None:
    suffix = file.suffix.lower()
    if suffix not in WRITERS:
        raise InvalidArgument(
            f"cannot tell the format of {file}", hint=f"end its name in {', '.join(WRITERS)}"
        )
    if layout.schema and (layout.raw or suffix != ".parquet"):
        raise InvalidArgument("--schema applies only to Parquet without --raw", hint="omit it")
    if suffix == ".parquet":
        require_extra("Parquet", "arrow", "pyarrow")


def _with_schemas(url: str) -> Callable[[bytes], object]:
    from ringlog.schemas import SchemaRegistry, wire

    reader = wire.Reader(SchemaRegistry(url))
    return lambda data: parse_json(data) if wire.schema_id(data) is None else reader.read(data)


@contextmanager
def _complete_file(path: Path, *, overwrite: bool) -> Iterator[BinaryIO]:
    """Yield a hidden file that becomes `path` if the block succeeds, and is deleted otherwise."""
    exists = RinglogError(f"{path} exists", hint="choose another name, or add --overwrite")
    if os.path.lexists(path) and not overwrite:
        raise exists
    if path.exists() and not path.is_file():
        raise InvalidArgument(f"{path} is not a regular file", hint="choose another name")
    target = path.resolve()
    partial = target.with_name(f".ringlog-export-{secrets.token_hex(4)}.partial")
    try:
        with partial.open("xb") as out:
            if target.exists():
                partial.chmod(target.stat().st_mode & 0o777)  # a private file stays private
            yield out
            out.flush()
            os.fsync(out.fileno())
        if overwrite:
            partial.replace(target)
        elif not _add_name(partial, target):
            raise exists
    except OSError as error:
        if isinstance(error, RinglogError):
            raise
        raise ClientError(
            f"cannot write {path}: {error.strerror or error}",
            hint="check that its folder exists, is writable and has space",
        ) from error
    finally:
        with suppress(OSError):
            partial.unlink()
    with suppress(OSError):  # not every system can open or flush a folder
        folder = os.open(target.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def _add_name(partial: Path, target: Path) -> bool:
    """Publish the file, unless another program has taken its name during the export."""
    try:
        target.hardlink_to(partial)
    except OSError:
        if os.path.lexists(target):
            return False
        partial.rename(target)  # the file system has no hard links
    return True
