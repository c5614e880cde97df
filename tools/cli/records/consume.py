"""`ringlog consume`: write the records of topics to standard output.

- `--format value` writes each value unchanged, followed by the delimiter. Control characters are
  escaped only if standard output is a terminal.
- `--until-end` stops when every partition reaches the end offset that it had at the start, or the
  offset that compaction has reached since, so that no key is missed.
- `--since` and `--until` select each record by its time, as in `Consumer.replay`.
- `--key` reads every partition, because a key's partition depends on the producer, and on the
  number of partitions at the time.
- If one partition fails, the others are read to their end before its error is raised.

Reading with `--group` is implemented in `consume_group`.
"""

import dataclasses
import heapq
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import Any

import click

from ringlog.client import Admin, Consumer, Record, TopicPartition
from ringlog.client.consumer.config import OffsetReset
from ringlog.client.consumer.replays.complete_ranges import RangeCheck
from ringlog.client.consumer.replays.time_range import RecordFilter
from ringlog.client.errors import (
    BrokerError,
    CorruptRecord,
    InvalidArgument,
    OffsetOutOfRange,
    RinglogError,
    reworded,
)
from ringlog.client.fetch.gaps import Lost, accept_gaps, lost_text
from ringlog.client.protocol.offset_gaps import count_records
from ringlog.client.runtime.units import unambiguous_time
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    bootstrap_option,
    parse_separator,
    range_end,
    range_start,
    schema_registry_option,
)
from ringlog.tools.cli.output import bar, check_stdout_reader, say
from ringlog.tools.cli.records.consume_group import check_output, committed_offsets, read_as_member
from ringlog.tools.cli.records.leaders import end_offset_error, topic_with_leaders
from ringlog.tools.cli.records.output_formats import (
    FormatRecord,
    template_writer,
    value_writer,
    with_null_marker,
    with_schemas,
    write_json,
)
from ringlog.tools.cli.waiting import report_stalls

POLL_S = 0.5
POLL_RECORDS = 500
SEARCH_TIMEOUT_MS = 30_000

PARTITION_ERRORS = (BrokerError, CorruptRecord)
"""Errors that affect a single partition, so that the others can still be read."""

_LOST_HINT = "to read past such gaps, add --allow-incomplete"
_EARLIEST = -1
_LATEST = 2**63 - 1
"""`--since earliest` and `--until latest`, which `_Range.check` compares like times."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Range:
    """The options that say where reading starts and ends, and which records are written."""

    keys: tuple[bytes, ...]
    partition: tuple[int, ...]
    from_beginning: bool
    offset: int | None
    since: int | None
    last: int | None
    until: int | None
    until_end: bool
    exact: bool
    include_redriven: bool
    require_complete: bool | None

    def check(self, topics: Sequence[str], group_id: str | None, *, peek: bool) -> None:
        """Raise InvalidArgument if the options contradict each other."""
        if self.offset is not None and not self.partition:
            raise InvalidArgument(
                "--offset requires --partition", hint="for example --partition 0 --offset 100"
            )
        _reject_together(
            offset=self.offset, since=self.since, last=self.last, from_beginning=self.from_beginning
        )
        if self.partition and len(topics) > 1:
            raise InvalidArgument("--partition requires a single topic", hint="name only one topic")
        for name in ("partition", "since", "last", "until"):
            if group_id is not None and getattr(self, name) not in {None, ()}:
                raise InvalidArgument(
                    f"--{name} cannot be combined with --group, because the group assigns the "
                    "partitions and keeps their offsets",
                    hint="omit one of the two options; `ringlog group reset` moves a group",
                )
        if self.keys and group_id is not None and not peek:
            raise InvalidArgument(
                "with --key, the group would acknowledge the other records without printing them",
                hint="add --peek, or omit --group",
            )
        if self.require_complete and self.since is None:
            raise InvalidArgument("--require-complete needs --since", hint="add that option")
        _reject_together(include_redriven=self.include_redriven, group=group_id)
        if self.since is not None and self.until is not None and self.since > self.until:
            raise InvalidArgument("--since is later than --until", hint="swap the two times")

    def without_names(self) -> _Range:
        """Replace `--since earliest` and `--until latest` by the options that do the same."""
        span = self
        if span.since == _EARLIEST and span.require_complete:
            span = dataclasses.replace(span, since=0)
        elif span.since == _EARLIEST:
            span = dataclasses.replace(span, since=None, from_beginning=True)
        if span.until == _LATEST:
            span = dataclasses.replace(span, until=None, until_end=True)
        return span

    def with_keys(self, records: list[Record]) -> list[Record]:
        """Return the records that `--key` selects."""
        return [one for one in records if one.key in self.keys] if self.keys else records

    @property
    def offset_reset(self) -> OffsetReset:
        """The consumer's `auto_offset_reset`, which is also the start if no option sets one."""
        if self.offset is not None:
            return "none"  # an explicit offset that is out of range must fail instead
        is_plain = (self.since, self.last, self.until) == (None, None, None)
        return "latest" if is_plain and not (self.from_beginning or self.until_end) else "earliest"

    @property
    def waits_for_new_records(self) -> bool:
        """True if no option sets a start or an end, so that existing records are not shown."""
        return self.offset_reset == "latest"

    @cached_property
    def filter(self) -> RecordFilter:
        """The selection of records, which is that of a replay."""
        return RecordFilter(
            self.since,
            self.until,
            exact=self.exact,
            include_redriven=self.include_redriven,
        )

    @property
    def on_lost(self) -> Callable[[Lost], None]:
        """What happens at records that were deleted or lost before they were read."""
        return accept_gaps if self.require_complete is False else _raise_lost

    @property
    def is_past(self) -> bool:
        """True if no records are to be awaited, because of `--until-end` or a past `--until`."""
        return self.until_end or (self.until is not None and time.time() * 1000 >= self.until)


def _start(text: str) -> int:
    return _EARLIEST if (time_ms := range_start(text)) is None else time_ms


def _end(text: str) -> int:
    return _LATEST if (time_ms := range_end(text)) is None else time_ms


@click.command(name="consume")
@click.argument("topic")
@click.argument("more_topics", nargs=-1)
@click.option("--group", "group_id", metavar="ID", help="Consume as a member of this group.")
@click.option(
    "--ack",
    is_flag=True,
    help="With --group: acknowledge what is written to a pipe, even if its reader never reads it.",
)
@click.option(
    "--peek",
    is_flag=True,
    help="With --group: read from its committed offsets, without joining it or acknowledging.",
)
@click.option(
    "--from-beginning", is_flag=True, help="Start at the earliest offset instead of the end."
)
@click.option(
    "--partition",
    type=click.IntRange(min=0),
    multiple=True,
    help="Read only this partition. Repeatable.",
)
@click.option(
    "--key",
    "keys",
    type=os.fsencode,
    metavar="TEXT",
    multiple=True,
    help="Print only records with exactly this key. --last and --max-records count only these "
    "records. Repeatable.",
)
@click.option(
    "--offset", type=click.IntRange(min=0), help="Start at this offset. Requires --partition."
)
@click.option(
    "--since",
    type=_start,
    metavar="TIME",
    help="Start at this time, such as earliest, -1h or 2026-01-31T08:00 (local without a zone).",
)
@click.option(
    "--until",
    type=_end,
    metavar="TIME",
    help="Exit at this time; latest means --until-end. Starts at the beginning unless another "
    "option sets the start.",
)
@click.option(
    "--exact/--no-exact",
    default=True,
    help="Select each record by its time, which is the default, or take --since and --until as "
    "positions in the log.",
)
@click.option(
    "--require-complete/--allow-incomplete",
    default=None,
    help="Whether to fail if records that were asked for have been deleted. Default: fail.",
)
@click.option(
    "--include-redriven", is_flag=True, help="Keep copies that were redriven for one group."
)
@click.option(
    "--last",
    type=click.IntRange(1, sys.maxsize),
    metavar="N",
    help="Start with the N newest records of all partitions together.",
)
@click.option(
    "--until-end",
    is_flag=True,
    help="Exit after the records that existed at the start. Starts at the beginning unless another "
    "option sets the start.",
)
@click.option("--max-records", type=click.IntRange(min=1), help="Exit after this many records.")
@click.option("--print-key", is_flag=True, help="Print the key before each value.")
@click.option("--key-separator", default=":", show_default=True, help="Text between key and value.")
@click.option(
    "--null-marker",
    metavar="TEXT",
    help="Print this text for a null value, such as a tombstone. Default: nothing, as for an "
    "empty value.",
)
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
@click.option(
    "--template",
    help="Print this text for each record, filling in {topic}, {partition}, {offset}, {time}, "
    "{timestamp}, {key}, {value}, {headers} and {header.NAME}.",
)
@schema_registry_option
@bootstrap_option
def command(  # noqa: PLR0913  one parameter per option
    *,
    topic: str,
    more_topics: tuple[str, ...],
    group_id: str | None,
    ack: bool,
    peek: bool,
    max_records: int | None,
    key_separator: str,
    delimiter: str,
    form: str,
    template: str | None,
    print_key: bool,
    null_marker: str | None,
    schema_registry: str | None,
    bootstrap_servers: str | None,
    **bounds: Any,  # noqa: ANN401  the fields of `_Range`
) -> int:
    """Write the records of one or more topics to standard output.

    Bytes are written unchanged, except that control characters are escaped on a terminal. If
    reading stalls for three seconds, it prints the reason on standard error and keeps trying.

    With --group, it reads its assigned partitions from the group's committed offsets (a new group
    starts at the beginning) and acknowledges each record after writing it. A slow reader never
    causes a record to fail. Nothing shows what the reader of a pipe has processed, so a pipe needs
    --ack or --peek.

    With --group and --until-end, it keeps consuming until the whole group has processed the records
    that existed at the start. A new group on a dead-letter topic gets no dead-letter topic itself.

    Example: ringlog consume orders --until-end > orders.log
    """
    topics, span = list(dict.fromkeys([topic, *more_topics])), _Range(**bounds)
    span.check(topics, group_id, peek=peek)
    span = span.without_names()
    _reject_together(peek=peek, from_beginning=span.from_beginning)
    check_output(group_id, ack=ack, peek=peek)
    write = _writer(form, template, delimiter, key_separator if print_key else None)
    write = _extended(write, form, null_marker, schema_registry)
    if group_id is None:
        _read_without_group(topics, span, write, max_records, bootstrap_servers, {})
    elif peek:
        starts = committed_offsets(topics, group_id, bootstrap_servers)
        span = dataclasses.replace(span, from_beginning=True)
        _read_without_group(topics, span, write, max_records, bootstrap_servers, starts, group_id)
    else:
        read_as_member(
            topics,
            group_id,
            bootstrap_servers,
            write,
            max_records=max_records,
            from_beginning=span.from_beginning,
            until_end=span.until_end,
            on_lost=span.on_lost,
        )
    return Exit.DONE


def _extended(
    write: Callable[[Record], bytes], form: str, null_marker: str | None, registry: str | None
) -> Callable[[Record], bytes]:
    """Make a writer mark null values and decode Avro, if the options ask for that."""
    if null_marker is not None:
        _reject_together(null_marker=null_marker, format=form == "json")
        write = with_null_marker(write, null_marker)
    return write if registry is None else with_schemas(write, registry)


def _reject_together(**options: object) -> None:
    """Raise InvalidArgument if more than one of these options was given."""
    given = [
        f"--{name.replace('_', '-')}"
        for name, value in options.items()
        if value is not None and value is not False
    ]
    if len(given) > 1:
        raise InvalidArgument(
            f"{given[0]} cannot be combined with {given[1]}", hint="omit one of the two options"
        )


def _writer(
    form: str, template: str | None, delimiter: str, key_separator: str | None
) -> FormatRecord:
    end = parse_separator(delimiter)
    separator = None if key_separator is None else parse_separator(key_separator, "--key-separator")
    if template is not None:
        _reject_together(template=template, format=form == "json", print_key=separator)
        return template_writer(template, end)
    return write_json if form == "json" else value_writer(end, separator)


def _read_without_group(
    topics: Sequence[str],
    span: _Range,
    write: FormatRecord,
    max_records: int | None,
    bootstrap_servers: str | None,
    starts: dict[TopicPartition, int],
    peeked_group: str = "",
) -> None:
    with Consumer(
        bootstrap_servers=bootstrap_servers,
        client_id="ringlog-consume",
        auto_offset_reset=span.offset_reset,
        on_lost=span.on_lost,
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
    ) as consumer:
        consumer._poller.deserializing.passes_chunked = True  # noqa: SLF001 it shows what is stored
        _assign_partitions(consumer, topics, span)
        consumer._poller.peek_for(peeked_group)  # noqa: SLF001 no program needs this
        for partition, offset in starts.items():
            consumer.seek(*partition, offset)
        if span.since is not None:
            must_be_whole = span.require_complete is not False
            _seek_to_time(consumer, span.since, span.until, must_be_whole=must_be_whole)
        if span.waits_for_new_records and sys.stdout.isatty() and sys.stderr.isatty():
            say("waiting for new records; use --from-beginning for older records")
        formatter = _CountingFormatter(write)
        with report_stalls(
            lambda: _progress_token(consumer, formatter), lambda: _stall_reason(consumer)
        ):
            _copy(consumer, formatter.write, max_records, bootstrap_servers, span)


def _assign_partitions(consumer: Consumer, topics: Sequence[str], span: _Range) -> None:
    consumer._poller.filter_by(span.filter)  # noqa: SLF001 as in `replay`
    if not span.partition:
        consumer.subscribe(topics)
    else:
        # Use `assign` instead of `subscribe`, so that damage in other partitions has no effect.
        consumer.assign({TopicPartition(topics[0], number) for number in span.partition})
        if span.offset is not None:
            for number in span.partition:
                consumer.seek(topics[0], number, span.offset)


def _raise_lost(lost: Lost) -> None:
    raise OffsetOutOfRange(lost_text(lost), hint=_LOST_HINT)


def _seek_to_time(
    consumer: Consumer, since_ms: int, until_ms: int | None, *, must_be_whole: bool
) -> None:
    since = unambiguous_time(since_ms)
    if not must_be_whole:
        consumer.seek_to_timestamp(since)
        return
    # `seek_to_timestamp` would look an offset up again if it is deleted before the first fetch.
    partitions = sorted(consumer.assignment)
    ends = consumer.end_offsets(partitions, past_transactions=True)
    for partition, offset in consumer.offsets_for_times(dict.fromkeys(ends, since)).items():
        consumer.seek(*partition, ends[partition] if offset is None else offset)
    check = RangeCheck(consumer, since_ms, until_ms).run(partitions, "--allow-incomplete")
    consumer._run(check)  # noqa: SLF001 as in `replay`


def _seek_to_last(
    consumer: Consumer,
    count: int,
    select: Callable[[list[Record]], list[Record]],
    ends: dict[TopicPartition, int],
    errors: list[RinglogError],
) -> None:
    """Seek so that `count` selected records remain before `ends`, preferring the newest."""
    firsts, span, starts = consumer.beginning_offsets(ends), count, dict(ends)
    tails: dict[TopicPartition, deque[tuple[int, int, TopicPartition]]] = {}
    # Not every offset has a record, so look further back until there are enough.
    while short := [
        one for one in ends if firsts[one] < starts[one] and len(tails.get(one, ())) < count
    ]:
        for one in short:
            starts[one], tails[one] = max(firsts[one], ends[one] - span), deque(maxlen=count)
            consumer.seek(*one, starts[one])
            consumer.resume(one)
        for records in _polls_to_end(consumer, {one: ends[one] for one in short}, None, errors):
            for record in select(records):
                one = TopicPartition(record.topic, record.partition)
                tails[one].append((record.timestamp, record.offset, one))
        if errors:
            break
        span *= 4
    newest = islice(heapq.merge(*map(reversed, tails.values()), reverse=True), count)
    for one, offset in (ends | {one: offset for _, offset, one in newest}).items():
        consumer.seek(*one, offset)
        consumer.resume(one)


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


def _copy(
    consumer: Consumer,
    write: FormatRecord,
    max_records: int | None,
    bootstrap_servers: str | None,
    span: _Range,
) -> None:
    errors: list[RinglogError] = []
    ends = None
    try:
        if span.last is not None:
            ends = _end_offsets(consumer, bootstrap_servers, span, errors)
            _seek_to_last(consumer, span.last, span.with_keys, ends, errors)
        written = 0
        while not (errors or span.is_past or written == max_records):
            ends = None
            left = POLL_RECORDS if max_records is None else min(POLL_RECORDS, max_records - written)
            polled = _poll(consumer, POLL_RECORDS if span.keys else left, errors)
            for record in span.with_keys(polled)[:left]:
                if span.until is None or record.timestamp < span.until:
                    sys.stdout.buffer.write(write(record))
                    written += 1
        if errors or span.is_past:
            if ends is None:
                ends = _end_offsets(consumer, bootstrap_servers, span, errors)
            most = None if max_records is None else max_records - written
            _write_to_end(consumer, write, most, ends, errors, span)
        if errors:
            raise errors[0]
    except OffsetOutOfRange as error:  # raised by either `poll` or `position`
        if error.hint == _LOST_HINT:
            raise
        raise reworded(error, hint="give an --offset in that range, or --from-beginning") from None


def _write_to_end(
    consumer: Consumer,
    write: FormatRecord,
    max_records: int | None,
    ends: dict[TopicPartition, int],
    errors: list[RinglogError],
    span: _Range,
) -> None:
    gaps = consumer._client.network.metadata.gaps  # noqa: SLF001 only for the progress bar
    left = sum(count_records(gaps(*one), consumer.position(*one), end) for one, end in ends.items())
    most_read = None if span.keys else max_records
    total = left if most_read is None else min(left, most_read)
    polls = _polls_to_end(consumer, ends, most_read, errors, may_extend=span.until is None)
    # Show no progress bar when the records themselves go to the terminal.
    with bar("reading", None if sys.stdout.isatty() else total) as advance:
        for records in polls:
            selected = span.with_keys(records)[:max_records]
            for record in selected:
                sys.stdout.buffer.write(write(record))
            advance(len(records))
            if max_records is not None:
                max_records -= len(selected)
                if max_records == 0:
                    break


def _polls_to_end(
    consumer: Consumer,
    ends: dict[TopicPartition, int],
    most: int | None,
    errors: list[RinglogError],
    *,
    may_extend: bool = False,
) -> Iterator[list[Record]]:
    """Yield up to `most` records before `ends`. Finished partitions are removed from `ends`."""
    # Keep partitions whose position is past the end, so that `poll` raises the error.
    _drop_finished(consumer, ends, [one for one in ends if _is_within(consumer, one, ends)])
    while ends and (most is None or most > 0):
        polled = _poll(consumer, POLL_RECORDS if most is None else min(POLL_RECORDS, most), errors)
        read = {TopicPartition(record.topic, record.partition) for record in polled}
        # After an empty poll, check all partitions: a log may have been truncated.
        checked = list(read & ends.keys() if read else ends)
        reached = {one: ends[one] for one in checked if consumer.position(*one) >= ends[one]}
        if may_extend and reached:
            ends |= consumer._run(consumer._lookups.extend_ends(reached))  # noqa: SLF001 as in `replay`
        records = [
            record
            for record in polled
            if record.offset < ends.get(TopicPartition(record.topic, record.partition), 0)
        ]
        yield records
        most = None if most is None else most - len(records)
        _drop_finished(consumer, ends, list(reached))
        for halted in consumer.health().halted if errors else ():
            ends.pop(halted, None)


def _poll(consumer: Consumer, most: int, errors: list[RinglogError]) -> list[Record]:
    sys.stdout.buffer.flush()  # show the records written so far before waiting for more
    check_stdout_reader()
    try:
        return consumer.poll(POLL_S, most)
    except PARTITION_ERRORS as error:
        errors.append(error)
    return []


def _end_offsets(
    consumer: Consumer, bootstrap_servers: str | None, span: _Range, errors: list[RinglogError]
) -> dict[TopicPartition, int]:
    """Return the end offset of each assigned partition, waiting briefly for leader elections.

    With `--until`, a partition ends where a replay to that time would.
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
                    if row.held_back:
                        ends |= consumer.end_offsets([partition], past_transactions=True)
                else:
                    errors.append(error)
    if span.until is not None and ends:
        found = consumer.offsets_for_times(dict.fromkeys(ends, unambiguous_time(span.until)))
        positions = ends | {one: offset for one, offset in found.items() if offset is not None}
        return consumer._run(span.filter.find_ends(positions, ends, SEARCH_TIMEOUT_MS))  # noqa: SLF001 as in `replay`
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
