"""`ringlog produce`: send files or standard input to a topic, one record per line or row.

- The exit code is 0 only if every record was acknowledged (with `--acks 0`: accepted), or set
  aside by `--bad-rows`.
- If the command ends early, it reports the first record that is not known to be stored, whether
  that record may have been stored, and how many later records were. It does so even if a second
  signal interrupts the wait for in-flight records.
- A failed delivery is noticed when the next record is sent, not only at the end of the input.
"""

import dataclasses
import inspect
import os
import sys
import time
from collections.abc import Callable, Generator
from contextlib import closing, nullcontext, suppress
from functools import cache, partial
from itertools import starmap
from pathlib import Path
from typing import Any, Literal

import click

from ringlog import __version__
from ringlog.client import BatchProducer
from ringlog.client.errors import (
    DeadlineExceeded,
    InvalidArgument,
    InvalidRecord,
    RecordTooLarge,
    RinglogError,
    reworded,
)
from ringlog.client.network import operations
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.producer.config import Acks
from ringlog.client.producer.partitioners import PartitionerName
from ringlog.client.protocol.messages import VersionsRequest, VersionsResponse
from ringlog.tools.cli.exits import Exit, exit_of, one_line
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    bootstrap_option,
    parse_separator,
    parse_settings,
)
from ringlog.tools.cli.output import counted, say, without_warnings
from ringlog.tools.cli.records.bad_rows import BadRows, InputRow
from ringlog.tools.cli.records.deliveries import ROW_ERRORS, DeliveryTracker, Refused
from ringlog.tools.cli.records.input_files import InputFiles
from ringlog.tools.cli.records.input_formats import InputFormat, Rows
from ringlog.tools.cli.records.tombstones import warn_about_tombstones
from ringlog.tools.cli.waiting import report_stalls
from ringlog.tools.launch.signals import on_forced_exit

INTERRUPTED_TIMEOUT_S = 5.0
"""Seconds to wait for in-flight records after Ctrl-C."""

_BAD_ROWS_HINT = "--bad-rows FILE sets bad rows aside and continues"

ACKS: dict[str, Acks] = {"all": "all", "1": 1, "0": 0}


@click.command(name="produce")
@click.argument("topic")
@click.argument("files", nargs=-1, type=click.Path(allow_dash=True))
@click.option(
    "--file",
    "paths",
    multiple=True,
    type=click.Path(allow_dash=True),
    help="File to read before FILES, or - for standard input. Repeatable.",
)
@click.option(
    "--raw", is_flag=True, help="Split the input as it is, even if it is compressed or binary."
)
@click.option(
    "--format",
    "form",
    type=click.Choice(["value", "json", "csv"]),
    default="value",
    show_default=True,
    help="Each line is a value, a whole record as `consume --format json` prints it, or a CSV row "
    "below a header row.",
)
@click.option(
    "--text",
    is_flag=True,
    help="Remove a BOM, convert UTF-16 to UTF-8, strip CR from line ends and skip blank lines. "
    "Implied by --encoding, --key-field, --timestamp-field, and --format json or csv.",
)
@click.option("--encoding", metavar="NAME", help="Convert from this encoding, such as cp1252.")
@click.option("--key", help="Key for all records.")
@click.option(
    "--key-field",
    metavar="NAME",
    help="Take the key from this field of each JSON line (a.b for a nested field), or from this "
    "column of CSV or Parquet. The whole row is the value.",
)
@click.option(
    "--allow-null-keys",
    is_flag=True,
    help="Send a row without a key if its --key-field is null, blank or missing.",
)
@click.option(
    "--timestamp-field",
    metavar="NAME",
    help="Take the timestamp from this field or column: ISO 8601, or Unix milliseconds.",
)
@click.option(
    "--timestamp-format",
    metavar="FORMAT",
    help="Unit of a Unix time (s, ms, us or ns), or a strptime pattern such as '%d.%m.%Y %H:%M'.",
)
@click.option(
    "--timestamp-zone",
    metavar="NAME",
    help="Time zone for times without one, such as Europe/Berlin. Default: UTC, with a warning.",
)
@click.option(
    "--bad-rows",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Append rows that are invalid or too large to this file, with the reason, and continue.",
)
@click.option(
    "--csv-as-json",
    is_flag=True,
    help="Send each CSV row as a JSON object, with the column names as fields and the cells as "
    "strings.",
)
@click.option(
    "--csv-separator",
    metavar="CHAR",
    help="Character between CSV columns. Default: detected from the header row.",
)
@click.option("--csv-no-quotes", is_flag=True, help="Treat quotes in CSV as ordinary characters.")
@click.option(
    "--csv-short-rows", is_flag=True, help="Accept CSV rows with fewer columns than the header row."
)
@click.option(
    "--null-marker",
    metavar="TEXT",
    help="Send a value that equals this text as null. In a compacted topic, that is a tombstone, "
    "which deletes the key.",
)
@click.option(
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    help="Header to add to all records. Repeatable.",
)
@click.option(
    "--skip",
    type=click.IntRange(0, sys.maxsize),
    default=0,
    metavar="N",
    help="Skip the first N records of all inputs together, to resume after a failure.",
)
@click.option("--delimiter", default="\\n", show_default=True, help="Text that separates records.")
@click.option(
    "--key-separator",
    help="Split each line into key and value at the first occurrence of this text.",
)
@click.option(
    "--compression",
    type=click.Choice(["none", "gzip", "snappy", "lz4", "zstd"]),
    default="none",
    show_default=True,
    help="Compression codec for batches.",
)
@click.option(
    "--partitioner",
    type=click.Choice(["crc32", "murmur2", "md5"]),
    default="crc32",
    show_default=True,
    help="Key hash. crc32 matches librdkafka, and murmur2 the Java client.",
)
@click.option(
    "--partition",
    type=click.IntRange(min=0),
    help="Partition to write to. Default: chosen by key, or per batch without one.",
)
@click.option(
    "--acks",
    type=click.Choice(list(ACKS)),
    default="all",
    show_default=True,
    help="Wait for a flush on a majority (all), a flush on the leader (1), or receipt by "
    "the leader (0).",
)
@click.option("--quiet", is_flag=True, help="Print only errors.")
@bootstrap_option
def command(  # noqa: PLR0913  one for each option
    *,
    topic: str,
    files: tuple[str, ...],
    paths: tuple[str, ...],
    bad_rows: Path | None,
    headers: tuple[str, ...],
    compression: Literal["none", "gzip", "snappy", "lz4", "zstd"],
    partitioner: PartitionerName,
    partition: int | None,
    acks: str,
    bootstrap_servers: str | None,
    quiet: bool,
    **reading: Any,  # noqa: ANN401  the fields of `InputFormat`
) -> int:
    """Send each line or row of FILES, or of standard input, to TOPIC.

    gzip, bzip2, xz, zstd and Parquet are recognized by their content. A Parquet row is sent as a
    JSON object, and a line unchanged unless --text is given or implied. If nothing is acknowledged
    for three seconds, the command prints the reason on standard error and keeps trying.

    Example: ringlog produce orders --file orders.log --key-separator :
    """
    source = _input_format(quiet=quiet, **reading)
    added = tuple(map(_header, headers))
    inputs = InputFiles(paths + files, source)
    advice = inputs.resume_advice()
    start = time.monotonic()
    problem: RinglogError | OSError | KeyboardInterrupt | None = None
    with (
        without_warnings(),
        closing(BadRows(bad_rows, inputs.paths)) if bad_rows else nullcontext() as aside,
        BatchProducer(
            bootstrap_servers,
            client_id="ringlog-produce",
            acks=ACKS[acks],
            compression=None if compression == "none" else compression,
            partitioner=partitioner,
            bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        ) as producer,
    ):
        source.size_limit = cache(partial(_size_limit, producer))
        tracker = DeliveryTracker(is_confirmed=ACKS[acks] != 0, skipped=source.skip, bad_rows=aside)
        try:
            problem = _Sender(producer, tracker, topic, added, partition).run(inputs, quiet=quiet)
        except KeyboardInterrupt as error:
            problem = error
            _drain_after_interrupt(producer, tracker, advice, quiet=quiet)
    if problem is None and tracker.failed is None:
        return _report_end(tracker, time.monotonic() - start, topic, quiet=quiet)
    return _report_failure(tracker, problem, advice)


@dataclasses.dataclass(slots=True)
class _Sender:
    """Sends the rows of all inputs, until one fails."""

    producer: BatchProducer
    tracker: DeliveryTracker
    topic: str
    headers: tuple[tuple[str, bytes], ...]
    partition: int | None
    has_sent_tombstone: bool = False

    def run(self, inputs: InputFiles, *, quiet: bool) -> RinglogError | OSError | None:
        """Return the error that ended the reading, if any, once all deliveries have ended."""
        tracker = self.tracker
        problem: RinglogError | OSError | None = None
        stall_reports = report_stalls(tracker.oldest_pending, partial(_stall_reason, self.producer))
        with (
            nullcontext() if quiet else stall_reports,
            inputs.progress(lambda: tracker.sent, quiet=quiet) as advance,
        ):
            try:
                for path, rows in inputs.read(advance):
                    self._send_rows(path, rows)
                    if tracker.failed is not None:
                        break
            except (InvalidArgument, RecordTooLarge) as error:
                problem = inputs.located(error)
            except (RinglogError, OSError) as error:
                problem = error
            tracker.finish()
        return problem

    def _send_rows(self, path: str, rows: Rows) -> None:
        arguments = self._arguments(path, rows)
        while self.tracker.failed is None:
            try:
                self.tracker.add_all(starmap(self.producer.send, arguments))
            except RecordTooLarge as error:
                if inspect.getgeneratorstate(arguments) == inspect.GEN_CLOSED:
                    raise  # it came from reading, which cannot continue, and not from `send`
                self._refuse(error)
            else:
                return

    def _arguments(self, path: str, rows: Rows) -> Generator[tuple[Any, ...], None, None]:
        """Yield the arguments of `send` for each valid row."""
        tracker = self.tracker
        parse = rows.parse
        for entry in rows.entries:
            if tracker.bad_rows is not None:
                tracker.keep(InputRow(path, entry[0], entry[1]))
            try:
                key, value, own, time_ms = parse(entry)
            except (InvalidArgument, RecordTooLarge) as error:
                self._refuse(error)
                if tracker.failed is not None:
                    return
                continue
            yield self.topic, value, key, own + self.headers or None, self.partition, time_ms
            if value is None and not self.has_sent_tombstone:
                self.has_sent_tombstone = True
                warn_about_tombstones()

    def _refuse(self, error: RinglogError) -> None:
        if self.tracker.bad_rows is None:
            raise reworded(error, hint=f"{error.hint}; {_BAD_ROWS_HINT}") from None
        # A new error, since the traceback of this one holds the parsed row.
        self.tracker.add(Refused(InvalidArgument(error.cause, hint=error.hint)))


def _input_format(
    *,
    delimiter: str,
    key: str | None,
    key_separator: str | None,
    null_marker: str | None,
    csv_separator: str | None,
    quiet: bool,
    **others: Any,  # noqa: ANN401  options that need no conversion
) -> InputFormat:
    separator = None if key_separator is None else parse_separator(key_separator, "--key-separator")
    if csv_separator is not None:
        csv_separator = os.fsdecode(parse_separator(csv_separator, "--csv-separator"))
    return InputFormat(
        csv_separator=csv_separator,
        delimiter=parse_separator(delimiter),
        key=None if key is None else os.fsencode(key),
        key_separator=separator,
        null_marker=None if null_marker is None else os.fsencode(null_marker),
        warn=lambda text: None if quiet else say(f"warning: {text}"),
        **others,
    )


def _size_limit(producer: BatchProducer) -> int:
    """Ask a broker for its `max_message_bytes`."""
    request = VersionsRequest("ringlog-produce", __version__)
    steps = operations.send_request(ANY_BROKER, request, timeout_ms=BOOTSTRAP_TIMEOUT_MS)
    response = operations.run(producer._client, None, steps)  # noqa: SLF001 to use its connection
    return response.expect(VersionsResponse).max_message_bytes


def _header(pair: str) -> tuple[str, bytes]:
    ((name, value),) = parse_settings([pair], "--header", example="source=import").items()
    return name, os.fsencode(value)


def _drain_after_interrupt(
    producer: BatchProducer, tracker: DeliveryTracker, advice: Callable[[int], str], *, quiet: bool
) -> None:
    """Wait briefly for in-flight records after an interrupt. A second signal exits at once."""

    def break_off() -> None:
        tracker.abandon()
        _report_early_end("interrupted", tracker, advice)

    if not quiet and tracker.oldest_pending() is not None:
        why = producer.health().why
        held_up = f" ({why})" if why else ""
        say(
            f"interrupted: waiting for in-flight records{held_up}; interrupt again to exit "
            "immediately"
        )
    # `close` fails any record not sent by the deadline, so `finish` below cannot block.
    with on_forced_exit(break_off), suppress(DeadlineExceeded):
        producer.close(INTERRUPTED_TIMEOUT_S)
    tracker.finish()


def _stall_reason(producer: BatchProducer) -> str:
    health = producer.health()
    why = health.why or "no acknowledgement for several seconds"
    return f"{why}; {health.hint}" if health.hint else why


def _report_end(tracker: DeliveryTracker, seconds: float, topic: str, *, quiet: bool) -> int:
    stored = tracker.stored - tracker.set_aside
    if not quiet:
        rate = stored / seconds if seconds else 0.0
        say(f"sent {counted(stored, 'record')} to {topic} in {seconds:.2f} s ({rate:,.0f}/s)")
    if tracker.bad_rows and tracker.set_aside:
        say(f"set {counted(tracker.set_aside, 'bad row')} aside in {tracker.bad_rows.path}")
        if not stored and not tracker.skipped:
            raise InvalidArgument("no row could be sent", hint="see the reasons in that file")
    return Exit.DONE


def _report_failure(
    tracker: DeliveryTracker, problem: BaseException | None, advice: Callable[[int], str]
) -> int:
    if isinstance(problem, KeyboardInterrupt):
        _report_early_end("interrupted", tracker, advice)
        return Exit.INTERRUPTED
    error = tracker.failed or problem
    assert error is not None
    if not tracker.sent:
        raise error
    hint = f"; {_BAD_ROWS_HINT}" if isinstance(tracker.failed, ROW_ERRORS) else ""
    _report_early_end(one_line(error) + hint, tracker, advice)
    return Exit.UNKNOWN if tracker.unknown else exit_of(error)


def _report_early_end(why: str, tracker: DeliveryTracker, resume: Callable[[int], str]) -> None:
    """Report why the command ended early, where to resume and what would be duplicated."""
    are = "are stored" if tracker.is_confirmed else "were accepted by a broker"
    done = tracker.skipped + tracker.stored
    were = f"were skipped or {are}" if tracker.skipped else are
    if tracker.set_aside:
        were += f", except {tracker.set_aside} set aside"
    text = f"the first {done} records {were}; resume at record {done + 1}"
    if tracker.unknown:
        text += "; that record and later ones may already be stored"
    if tracker.stored_after_failure:
        text += (
            f"; {tracker.stored_after_failure} of the later records {are} too "
            "and would be duplicated"
        )
    advice = resume(done)
    if isinstance(tracker.failed, InvalidRecord):  # the same input would be refused again
        advice = "set keys with --key, --key-separator or --key-field, or with `key` in JSON input"
        advice += f", and resume with --skip {done}" if done else ""
    say(f"ringlog produce: {why}; {text}; {advice}")
