"""Keep the shape of a job's values from one run to the next.

A job stores its format with each position. Later runs take what their command omits from there, and
refuse a command that contradicts it.

Releases before 0.12.0 stored only a checksum of their options, and 0.6.0 not even that. Their
format is the one that gives this checksum. If none does, the command must state it.
"""

import dataclasses
import zlib
from collections.abc import Mapping
from itertools import product

from ringlog.client.errors import InvalidArgument
from ringlog.client.jobs.positions import JobFormat, Position, file_state
from ringlog.services.files.formats.input_formats import InputFormat
from ringlog.services.files.input_files import InputFiles
from ringlog.tools.cli.records.input_options import check_options
from ringlog.tools.cli.records.progress import command_with_format

_EARLIER_FORMS = ("value", "bytes", "csv", "csv-text", "json-array", "json", "export", "kcat")


def apply_job_format(
    name: str, positions: Mapping[str, Position], inputs: InputFiles
) -> tuple[JobFormat, int]:
    """Give the inputs the job's format. Return it, and the checksum of the resulting options.

    Raises:
        InvalidArgument: The command would change the shape of the job's values.
    """
    source = inputs.options
    states = [file_state(part, one) for part, one in positions.items() if one.records]
    states.sort(key=lambda one: one.modified_ns, reverse=True)
    stored = next((one.format for one in states if one.format), None)
    checksum = next((one.options for one in states if one.options is not None), None)
    if stored is None and states:
        stored = _earlier_format(name, checksum, inputs)
    if stored is None:
        form = source.form or next(iter(inputs.kinds()), source.unnamed_form)
        stored = JobFormat(form=form, is_by_name=source.form is None)
    is_by_name = stored.is_by_name and source.form is None
    wanted = source.form or ("value" if is_by_name and source.splits_lines else stored.form)
    if wanted != stored.form:
        raise _other_format(name, stored, inputs)
    names_branches = source.avro_union_names
    has_fields = source.folder_fields
    source = dataclasses.replace(
        source,
        form=None if is_by_name else stored.form,
        unnamed_form=stored.form,
        avro_union_names=stored.avro_union_names if names_branches is None else names_branches,
        folder_fields=stored.folder_fields if has_fields is None else has_fields,
        is_earlier_job=stored.is_earlier,
    )
    try:
        check_options(source)
    except InvalidArgument as error:
        problem = f"job {name!r} has the format {stored.form}, and {error.cause}"
        raise InvalidArgument(problem, hint="omit that option, or start another job") from None
    inputs.options = source
    current = JobFormat(
        form=stored.form,
        is_by_name=stored.is_by_name,
        avro_union_names=bool(source.avro_union_names),
        folder_fields=source.folder_fields,
        is_earlier=stored.is_earlier,
    )
    same = _checksums(source)
    return current, checksum if checksum in same else same[0]


def _other_format(name: str, stored: JobFormat, inputs: InputFiles) -> InvalidArgument:
    command = command_with_format(inputs, None if stored.is_by_name else stored.form)
    go_on = f"to go on as before, run: {command}"
    if inputs.options.form is None:
        go_on = "omit --key-separator, --delimiter and --null-marker"
    return InvalidArgument(
        f"job {name!r} has stored its rows in the format {stored.form}, which cannot change",
        hint=f"another format needs another job and only new files; {go_on}",
    )


def _earlier_format(name: str, checksum: int | None, inputs: InputFiles) -> JobFormat:
    source = inputs.options
    for form, names_branches in product(_EARLIER_FORMS, (False, True)):
        candidate = dataclasses.replace(source, form=form, avro_union_names=names_branches)
        if checksum in _checksums(candidate):
            return JobFormat(form=form, avro_union_names=names_branches, is_earlier=True)
    # This is how those releases read the command.
    form = source.form or source.unnamed_form
    if form in {"value", "jsonl", "document"}:
        form = "value" if source.text or source.encoding or source.reads_fields else "bytes"
    elif form == "csv" and not (source.csv_as_json or source.column_types):
        form = "csv-text"
    if form != source.form:
        raise InvalidArgument(
            f"an earlier release began job {name!r}, and has not stored its format",
            hint="give --format once; if the job has always had this command, run: "
            + command_with_format(inputs, form),
        )
    return JobFormat(form=form, avro_union_names=False, is_earlier=True)


def _checksums(source: InputFormat) -> list[int]:
    """Return each checksum that stands for these options, the usual one first."""
    zones = [source.timestamp_zone]
    if source.timestamp_zone == "UTC":  # that was the default
        zones.append(None)
    return [_checksum(source, zone) for zone in zones]


def _checksum(source: InputFormat, zone: str | None) -> int:
    """Cover the options that decide what a row is, and whether it is valid. It is stored."""
    form = source.form or source.unnamed_form
    options = [
        {"bytes": "value", "csv-text": "csv"}.get(form, form),
        source.delimiter,
        form != "bytes" or source.reads_fields,
        source.encoding,
        source.key_separator,
        source.key_field,
        source.null_marker,
        source.csv_separator,
        source.csv_no_quotes,
        source.csv_short_rows,
        form == "csv",
        source.raw,
        source.allow_null_keys,
        source.timestamp_field,
        source.timestamp_format,
        zone,
    ]
    if source.avro_union_names:
        options.append("avro_union_names")
    options.append(sorted(source.column_types.items()))
    # These are newer than the others, so they count only if they are given.
    options += filter(None, [source.columns, source.csv_keep_totals, source.clock_change])
    return zlib.crc32(repr(options).encode())
