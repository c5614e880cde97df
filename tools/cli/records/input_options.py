"""Check the options of `ringlog produce` that say how to read its input."""

import os
import re
from typing import Any

from ringlog.client.errors import InvalidArgument
from ringlog.client.tables.cell_types import parse_column_types
from ringlog.services.files.formats.input_formats import CSV_FORMS, RECORD_FORMS, InputFormat
from ringlog.services.files.formats.lines import listed
from ringlog.services.files.formats.timestamps import UNITS_MS
from ringlog.services.files.input_files import InputFiles
from ringlog.tools.cli.options import parse_separator
from ringlog.tools.cli.output import say

FORMS = (*CSV_FORMS, "jsonl", "document", "json-array", "value", "bytes", *RECORD_FORMS)
_CSV_OPTIONS = ("csv_separator", "csv_no_quotes", "csv_short_rows", "csv_keep_totals", "columns")


def input_format(
    *,
    form: str | None,
    delimiter: str,
    key: str | None,
    key_separator: str | None,
    null_marker: str | None,
    csv_separator: str | None,
    columns: tuple[str, ...],
    column_types: tuple[str, ...],
    quiet: bool,
    **others: Any,  # noqa: ANN401  options that need no conversion
) -> InputFormat:
    """Convert the options. Raises InvalidArgument if they contradict each other."""
    separator = None if key_separator is None else parse_separator(key_separator, "--key-separator")
    if csv_separator is not None:
        csv_separator = os.fsdecode(parse_separator(csv_separator, "--csv-separator"))
    source = InputFormat(
        form="bytes" if others["raw"] and form in {None, "value"} else form,
        csv_separator=csv_separator,
        columns=",".join(columns) if columns else None,
        column_types=parse_column_types(column_types),
        delimiter=parse_separator(delimiter),
        key=None if key is None else os.fsencode(key),
        key_separator=separator,
        null_marker=None if null_marker is None else os.fsencode(null_marker),
        warn=lambda text: None if quiet else say(f"warning: {text}"),
        **others,
    )
    if _csv_option(source):
        source.unnamed_form = "csv"
    check_options(source)
    return source


def check_options(source: InputFormat) -> None:
    """Raise InvalidArgument for options that contradict each other."""
    _check_format(source)
    _check_keys(source)
    _check_times(source)
    if source.csv_separator and not re.fullmatch(r'[^"\r\n\0]', source.csv_separator):
        raise InvalidArgument(
            "--csv-separator must be one character, and not a quote or a line ending",
            hint=r"for example ';' or '\t'",
        )
    if source.columns is not None and not all(map(str.strip, source.columns.split(","))):
        raise InvalidArgument("--columns has an empty name", hint="for example --columns id,total")
    try:
        "".encode(source.encoding or "utf-8")
    except LookupError, UnicodeError:
        raise InvalidArgument(
            f"unknown encoding {source.encoding!r}", hint="for example cp1252, latin-1 or utf-16"
        ) from None


def _csv_option(source: InputFormat) -> str | None:
    names = [name for name in (*_CSV_OPTIONS, "csv_as_json") if getattr(source, name)]
    return f"--{names[0].replace('_', '-')}" if names else None


def _check_format(source: InputFormat) -> None:
    form = source.form
    if source.raw and (form != "bytes" or source.reads_fields):
        raise InvalidArgument(
            "--raw cannot be combined with an option that reads the input as text",
            hint="omit one of the two options",
        )
    if form == "bytes" and (source.text or source.encoding):
        raise InvalidArgument(
            "--raw and --format bytes cannot be combined with --text or --encoding",
            hint="omit one of the two options",
        )
    if form == "csv-text" and source.csv_as_json:
        raise InvalidArgument(
            "--format csv-text cannot be combined with --csv-as-json", hint="omit one of the two"
        )
    is_csv = form in CSV_FORMS or (form is None and not source.splits_lines)
    if (option := _csv_option(source)) and not is_csv:
        raise InvalidArgument(
            f"{option} applies only to CSV",
            hint="use --format csv, without --key-separator, --delimiter or --null-marker",
        )
    has_own_rows = form in {*CSV_FORMS, "json-array", "document", "export"}
    if (has_own_rows and source.splits_lines) or (form == "jsonl" and source.key_separator):
        raise InvalidArgument(
            f"--format {form} cannot be combined with --key-separator, --delimiter or "
            "--null-marker",
            hint="name the key with --key-field, and the separator of CSV with --csv-separator",
        )


def _check_keys(source: InputFormat) -> None:
    sources = {
        "--key": source.key,
        "--key-separator": source.key_separator,
        "--key-field": source.key_field,
        f"--format {source.form}": source.form in RECORD_FORMS or None,
    }
    if len(given := [name for name, value in sources.items() if value is not None]) > 1:
        raise InvalidArgument(
            f"{given[0]} and {given[1]} both set the key", hint="omit one of the two options"
        )
    if source.allow_null_keys and source.key_field is None:
        raise InvalidArgument("--allow-null-keys needs --key-field", hint="add that option")
    has_lines = source.form in {None, "value", "bytes"} and source.key_field is None
    if source.null_marker is not None and not has_lines:
        raise InvalidArgument(
            "--null-marker cannot be combined with --key-field, or with any --format but value "
            "and bytes",
            hint='use --key or --key-separator, or write "value": null with --format json',
        )


def _check_times(source: InputFormat) -> None:
    if source.timestamp_field is None:
        # A whole record has a timestamp of its own, which can have a unit.
        is_unit = source.form in {"json", "kcat"} and source.timestamp_format in UNITS_MS
        has_format = source.timestamp_format is not None and not is_unit
        if has_format or source.timestamp_zone is not None or source.clock_change:
            raise InvalidArgument(
                "--timestamp-format, --timestamp-zone and --clock-change need --timestamp-field",
                hint="add that option",
            )
    elif source.form in RECORD_FORMS or source.key_separator or source.null_marker is not None:
        raise InvalidArgument(
            "--timestamp-field cannot be combined with --format json, export or kcat, "
            "--key-separator or --null-marker",
            hint="use it for JSON, CSV, Parquet or Avro, with --key-field for the key",
        )


def check_against_files(inputs: InputFiles) -> None:
    """Raise InvalidArgument for an option that applies to none of the inputs."""
    source = inputs.options
    kinds = set(inputs.kinds())
    fields = {name for file in inputs.files for name in file.fields}
    unused = sorted(source.column_types.keys() - fields)
    if kinds and unused and "csv" not in kinds:
        raise InvalidArgument(
            f"--column-type names {listed(unused)}, but applies only to CSV and to folders such "
            "as year=2024",
            hint="use --format csv, or correct the name",
        )
    if kinds and (option := _csv_option(source)) and kinds.isdisjoint(CSV_FORMS):
        raise InvalidArgument(f"{option} applies only to CSV", hint="add --format csv")
    if source.skip == 1 and (kind := inputs.csv_kind()):
        raise InvalidArgument(
            "--skip 1 would leave out the first row below the header row, which is never sent",
            hint=f"omit it; to skip that row too, add --format {kind}",
        )
