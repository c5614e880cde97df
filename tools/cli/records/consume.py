"""`ringlog consume`: write the records of a topic to standard output.

- `--format value` writes each value unchanged, followed by the delimiter. Control characters are
  escaped only if standard output is a terminal.
- `--until-end` stops when every partition reaches the end offset that it had at the start.
- If one partition fails, the others are read to their end before its error is raised.

Reading with `--group` is implemented in `consume_group`.
"""

import sys
from collections.abc import Callable

import click

from ringlog.client import Admin, Consumer, Record, TopicPartition
from ringlog.client.consumer.config import OffsetReset
from ringlog.client.errors import (
    BrokerError,
    CorruptRecord,
    InvalidArgument,
    OffsetOutOfRange,
    RinglogError,
    reworded,
)
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.json_records import json_record
from ringlog.tools.cli.options import BOOTSTRAP_TIMEOUT_MS, bootstrap_option, parse_separator
from ringlog.tools.cli.output import bar, check_stdout_reader, escape_bytes, json_line, say
from ringlog.tools.cli.records.consume_group import read_as_member
from ringlog.tools.cli.records.leaders import end_offset_error, topic_with_leaders
from ringlog.tools.cli.waiting import report_stalls

POLL_S = 0.5
POLL_RECORDS = 500

PARTITION_ERRORS = (BrokerError, CorruptRecord)
"""Errors that affect a single partition, so that the others can still be read."""

FormatRecord = Callable[[Record], bytes]


@click.command(name="consume")
@click.argument("topic")
@click.option("--group", "group_id", metavar="ID", help="Consume as a member of this group.")
@click.option(
    "--from-beginning", is_flag=True, help="Start at the earliest offset instead of the end."
)
@click.option("--partition", type=click.IntRange(min=0), help="Read only this partition.")
@click.option(
    "--offset", type=click.IntRange(min=0), help="Start at this offset. Requires --partition."
)
@click.option("--until-end", is_flag=True, help="Exit after the records that existed at the start.")
@click.option("--max-records", type=click.IntRange(min=1), help="Exit after this many records.")
@click.option("--print-key", is_flag=True, help="Print the key before each value.")
@click.option("--key-separator", default=":", show_default=True, help="Text between key and value.")
@click.option(
    "--delimiter", default="\\n", show_default=True, help="Text written after each record."
)
@click.option(
    "--format",
    "form",
    type=click.Choice(["value", "json"]),
    default="value",
    show_default=True,
    help="Print raw values, or one JSON object per line.",
)
@bootstrap_option
def command(  # noqa: PLR0913  one parameter per option
    topic: str,
    group_id: str | None,
    partition: int | None,
    offset: int | None,
    max_records: int | None,
    key_separator: str,
    delimiter: str,
    form: str,
    bootstrap_servers: str | None,
    *,
    from_beginning: bool,
    until_end: bool,
    print_key: bool,
) -> int:
    """Write the records of TOPIC to standard output.

    Bytes are written unchanged, except that control characters are escaped on a terminal. If
    reading stalls for three seconds, it prints the reason on standard error and keeps trying.

    With --group, it reads its assigned partitions from the group's committed offsets (a new group
    starts at the beginning) and acknowledges each record after writing it. A slow reader never
    causes a record to fail. Records written to a pipe are acknowledged even if they are never read,
    so use --max-records 3 instead of `| head -3`.

    With --group and --until-end, it keeps consuming until the whole group has processed the records
    that existed at the start. A new group on a dead-letter topic gets no dead-letter topic itself.

    Example: ringlog consume orders --from-beginning --until-end > orders.log
    """
    _check_option_conflicts(group_id, partition, offset, from_beginning=from_beginning)
    end = parse_separator(delimiter)
    separator = parse_separator(key_separator, "--key-separator") if print_key else None
    write = _json_writer() if form == "json" else _value_writer(end, separator)
    if group_id is not None:
        read_as_member(
            topic,
            group_id,
            bootstrap_servers,
            write,
            max_records=max_records,
            from_beginning=from_beginning,
            until_end=until_end,
        )
        return Exit.DONE
    with Consumer(
        bootstrap_servers=bootstrap_servers,
        client_id="ringlog-consume",
        auto_offset_reset=_offset_reset_policy(offset, from_beginning=from_beginning),
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
    ) as consumer:
        _assign_partitions(consumer, topic, partition, offset)
        formatter = _CountingFormatter(write)
        with report_stalls(
            lambda: _progress_token(consumer, formatter), lambda: _stall_reason(consumer)
        ):
            _copy(consumer, formatter.write, max_records, bootstrap_servers, until_end=until_end)
    if until_end and not (from_beginning or formatter.count) and offset is None:
        say("no records read: reading started at the end; use --from-beginning for older records")
    return Exit.DONE


def _assign_partitions(
    consumer: Consumer, topic: str, partition: int | None, offset: int | None
) -> None:
    if partition is None:
        consumer.subscribe(topic)
        return
    # Use `assign` instead of `subscribe`, so that damage in other partitions has no effect.
    consumer.assign([TopicPartition(topic, partition)])
    if offset is not None:
        consumer.seek(topic, partition, offset)


def _check_option_conflicts(
    group_id: str | None, partition: int | None, offset: int | None, *, from_beginning: bool
) -> None:
    if offset is not None and (partition is None or from_beginning):
        raise InvalidArgument(
            "--offset requires --partition and cannot be combined with --from-beginning",
            hint="for example --partition 0 --offset 100",
        )
    if group_id is not None and partition is not None:
        raise InvalidArgument(
            "--partition cannot be combined with --group, because the group assigns the partitions",
            hint="omit one of the two options",
        )


class _CountingFormatter:
    """Wraps a record formatter and counts the records that it formats."""

    def __init__(self, write: FormatRecord) -> None:
        self._write = write
        self.count = 0

    def write(self, record: Record) -> bytes:
        """Count the record and return its formatted bytes."""
        self.count += 1
        return self._write(record)


def _progress_token(consumer: Consumer, formatter: _CountingFormatter) -> int | None:
    """Return the progress token for `report_stalls`, or None if the consumer is healthy.

    A consumer that is idle at the end of the log is healthy, so that is not reported as a stall.
    """
    return None if consumer.health().state == "ok" else formatter.count


def _stall_reason(consumer: Consumer) -> str:
    health = consumer.health()
    return f"{health.why}; {health.hint}" if health.hint else health.why


def _offset_reset_policy(offset: int | None, *, from_beginning: bool) -> OffsetReset:
    if offset is not None:
        # An explicit offset that is out of range must fail instead of being reset.
        return "none"
    return "earliest" if from_beginning else "latest"


def _copy(
    consumer: Consumer,
    write: FormatRecord,
    max_records: int | None,
    bootstrap_servers: str | None,
    *,
    until_end: bool,
) -> None:
    errors: list[RinglogError] = []
    try:
        written = 0 if until_end else _follow(consumer, write, max_records, errors)
        if until_end or errors:
            most = None if max_records is None else max_records - written
            ends = _end_offsets(consumer, bootstrap_servers, errors)
            _read_to_end(consumer, write, most, ends, errors)
        if errors:
            raise errors[0]
    except OffsetOutOfRange as error:  # raised by either `poll` or `position`
        raise reworded(error, hint="give an --offset in that range, or --from-beginning") from None


def _read_to_end(
    consumer: Consumer,
    write: FormatRecord,
    max_records: int | None,
    ends: dict[TopicPartition, int],
    errors: list[RinglogError],
) -> None:
    left = sum(max(0, end - consumer.position(*one)) for one, end in ends.items())
    most = left if max_records is None else max_records
    # Show no progress bar when the records themselves go to the terminal.
    with bar("reading", None if sys.stdout.isatty() else min(left, most)) as advance:
        # Keep partitions whose position is past the end, so that `poll` raises the error.
        _drop_finished(consumer, ends, [one for one in ends if _is_within(consumer, one, ends)])
        while ends and (max_records is None or most > 0):
            written = 0
            poll_limit = POLL_RECORDS if max_records is None else min(POLL_RECORDS, most)
            records = _poll(consumer, poll_limit, errors)
            for record in records:
                limit = ends.get(TopicPartition(record.topic, record.partition))
                if limit is not None and record.offset < limit:
                    sys.stdout.buffer.write(write(record))
                    written += 1
            advance(written)
            most -= written
            read = {TopicPartition(record.topic, record.partition) for record in records}
            # After an empty poll, check all partitions: a log may have been truncated.
            _drop_finished(consumer, ends, list(read & ends.keys() if read else ends))
            for halted in consumer.health().halted if errors else ():
                ends.pop(halted, None)


def _follow(
    consumer: Consumer, write: FormatRecord, max_records: int | None, errors: list[RinglogError]
) -> int:
    """Write records until `max_records` is reached or a partition fails. Return the count."""
    written = 0
    while not errors and (max_records is None or written < max_records):
        left = POLL_RECORDS if max_records is None else min(POLL_RECORDS, max_records - written)
        for record in _poll(consumer, left, errors):
            sys.stdout.buffer.write(write(record))
            written += 1
    return written


def _poll(consumer: Consumer, most: int, errors: list[RinglogError]) -> list[Record]:
    sys.stdout.buffer.flush()  # show the records written so far before waiting for more
    check_stdout_reader()
    try:
        return consumer.poll(POLL_S, most)
    except PARTITION_ERRORS as error:
        errors.append(error)
    return []


def _end_offsets(
    consumer: Consumer, bootstrap_servers: str | None, errors: list[RinglogError]
) -> dict[TopicPartition, int]:
    """Return the end offset of each assigned partition, waiting briefly for leader elections.

    The errors of partitions whose end offset is unknown are appended to `errors`.
    """
    partitions = consumer.assignment
    ends: dict[TopicPartition, int] = {}
    with Admin(bootstrap_servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS) as admin:
        for topic in sorted({partition.topic for partition in partitions}):
            for row in topic_with_leaders(admin, topic).partitions:
                partition = TopicPartition(topic, row.partition)
                if partition not in partitions:
                    continue
                if (error := end_offset_error(topic, row)) is None:
                    ends[partition] = row.high_watermark
                else:
                    errors.append(error)
    return ends


def _is_within(
    consumer: Consumer, partition: TopicPartition, ends: dict[TopicPartition, int]
) -> bool:
    return consumer.position(*partition) <= ends[partition]


def _drop_finished(
    consumer: Consumer, ends: dict[TopicPartition, int], partitions: list[TopicPartition]
) -> None:
    """Pause the partitions that have reached their end offset and remove them from `ends`."""
    for partition in partitions:
        if consumer.position(*partition) >= ends[partition]:
            consumer.pause(partition)
            del ends[partition]


def _value_writer(end: bytes, separator: bytes | None) -> FormatRecord:
    shown: Callable[[bytes], bytes] = escape_bytes if sys.stdout.isatty() else bytes

    def write(record: Record) -> bytes:
        value = shown(record.value or b"")
        if separator is None:
            return value + end
        return shown(record.key or b"") + separator + value + end

    return write


def _json_writer() -> FormatRecord:
    def write(record: Record) -> bytes:
        row: dict[str, object] = {
            "topic": record.topic,
            "partition": record.partition,
            "offset": record.offset,
            **json_record(record.timestamp, record.key, record.value, record.headers),
        }
        return json_line(row).encode()

    return write
