"""`ringlog consume --group`: write records to standard output as a member of a consumer group.

- A record is acknowledged only after it has been written. With `--ack`, that includes a pipe's
  buffer. If the reader exits early, the unwritten records are redelivered to the group later.
- `--until-end` runs until the whole group has processed every record that existed at the start,
  including records that are waiting for a retry.
- Slow, blocked or failed output never counts as a failed attempt of a record.
"""

import os
import stat
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter

from ringlog.client import Admin, Consumer, Record
from ringlog.client.consumer.config import GROUP_DEFAULT
from ringlog.client.decisions import MAX_DELAY_MS
from ringlog.client.errors import InvalidArgument, InvalidGroup, UnknownGroup
from ringlog.client.fetch.gaps import Lost
from ringlog.client.group_info import GroupProgress
from ringlog.client.protocol.owned_topics import DEAD_LETTER_SUFFIX, DEAD_LETTERS, owner_of
from ringlog.client.topic_info import TopicInfo
from ringlog.storage.shell import shell_command
from ringlog.storage.types import TopicPartition
from ringlog.tools.cli.options import BOOTSTRAP_TIMEOUT_MS
from ringlog.tools.cli.output import check_stdout_reader
from ringlog.tools.cli.records.leaders import end_offset_error, topic_with_leaders
from ringlog.tools.cli.waiting import report_stalls

POLL_S = 0.25
POLL_RECORDS = 500
CHUNK_BYTES = 4_096
"""Largest write that is atomic on a pipe, so a written record's ack never waits for later ones."""


def check_output(group_id: str | None, *, ack: bool, peek: bool) -> None:
    """Raise InvalidArgument if records could be acknowledged that nobody has read."""
    if group_id is None and (ack or peek):
        raise InvalidArgument("--ack and --peek need --group", hint="add that option")
    if ack and peek:
        raise InvalidArgument("--ack cannot be combined with --peek", hint="omit one of the two")
    if group_id is not None and not (ack or peek) and _writes_to_pipe():
        raise InvalidArgument(
            "with --group, records written to a pipe would be acknowledged even if its reader, "
            "such as head, never processes them",
            hint="add --peek to look without acknowledging, or --ack if the reader takes them all",
        )


def _writes_to_pipe() -> bool:
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except OSError, ValueError:  # a program has replaced it with an object of its own
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def committed_offsets(
    topics: Sequence[str], group_id: str, bootstrap_servers: str | None
) -> dict[TopicPartition, int]:
    """Return where a group would go on. It has no entry for a partition that it has not begun."""
    with Admin(bootstrap_servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS) as admin:
        return {
            TopicPartition(topic, row.partition): row.committed
            for topic in topics
            for row in _progress(admin, group_id, topic)
            if row.committed >= 0
        }


def read_as_member(
    topics: Sequence[str],
    group_id: str,
    bootstrap_servers: str | None,
    write: Callable[[Record], bytes],
    *,
    max_records: int | None,
    from_beginning: bool,
    until_end: bool,
    on_lost: Callable[[Lost], None],
) -> None:
    """Join the group, then write and acknowledge records until `max_records` or the end."""
    _create_dead_letter_topics(topics, bootstrap_servers)
    with Admin(bootstrap_servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS) as admin:
        check = partial(_checked_topic, from_beginning=from_beginning, until_end=until_end)
        found = [check(admin, group_id, topic) for topic in topics]
        reads_dead_letters = any(owner_of(topic).kind is DEAD_LETTERS for topic in found)
        ends = {topic.name: _end_offsets(topic, bootstrap_servers) for topic in found if until_end}

        def why_not() -> str:
            reasons = (_describe_uncommitted(admin, group_id, *each) for each in ends.items())
            return next(filter(None, reasons), "") if until_end else "waiting for new records"

        write_error: OSError | None = None
        with Consumer(
            topics,
            group_id=group_id,
            bootstrap_servers=bootstrap_servers,
            client_id="ringlog-consume",
            bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
            on_lost=on_lost,
            dead_letter_topic=None if reads_dead_letters else GROUP_DEFAULT,
        ) as consumer:
            written, next_check_s = 0, time.monotonic() + POLL_S

            def waits_at() -> int | None:
                is_waiting = until_end or consumer.health().state != "ok"
                return written if is_waiting else None

            def why() -> str:
                health = consumer.health()
                return "; ".join(filter(None, (health.why, health.hint))) or why_not()

            with report_stalls(waits_at, why):
                while write_error is None and (max_records is None or written < max_records):
                    check_stdout_reader()
                    most = POLL_RECORDS if max_records is None else max_records - written
                    records = consumer.poll(POLL_S, min(most, POLL_RECORDS))
                    try:
                        written += _write(consumer, records, write)
                    except OSError as error:
                        write_error = error  # raising inside `with Consumer` would count an attempt
                    is_due = time.monotonic() >= next_check_s  # polls may never be empty
                    if (is_due or not records) and not why_not():
                        break
                    next_check_s = time.monotonic() + POLL_S if is_due else next_check_s
        if write_error is not None:
            raise write_error


def _create_dead_letter_topics(topics: Sequence[str], servers: str | None) -> None:
    """Subscribe briefly to dead-letter topics, which creates those that have no records yet."""
    if names := [name for name in topics if name.endswith(DEAD_LETTER_SUFFIX)]:
        Consumer(
            names, bootstrap_servers=servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS
        ).close()


def _checked_topic(
    admin: Admin, group_id: str, topic: str, *, from_beginning: bool, until_end: bool
) -> TopicInfo:
    """Describe a topic. Raise if the group cannot read it as the options ask."""
    if from_beginning:
        _reject_group_with_offsets(admin, group_id, topic)
    found = topic_with_leaders(admin, topic) if until_end else admin.describe_topic(topic)
    if owner_of(found).kind is DEAD_LETTERS:
        _reject_dead_lettering_group(admin, group_id, topic)
    return found


def _reject_dead_lettering_group(admin: Admin, group_id: str, topic: str) -> None:
    """Reject a group that has its own dead-letter topic, since it may not read dead letters.

    The broker rejects such a group too, but its hint is written for the Python API.
    """
    with suppress(UnknownGroup):
        if admin.describe_group(group_id).settings["dead_letter_topic"]:
            raise InvalidGroup(
                f"group {group_id!r} cannot read the dead-letter topic {topic!r}, "
                "because it has dead-lettering enabled",
                hint="use a new group, or run: "
                + shell_command("ringlog group alter", group_id, config="dead_letter_topic=off"),
            )


def _write(consumer: Consumer, records: list[Record], write: Callable[[Record], bytes]) -> int:
    """Write and acknowledge the records, and return how many were written.

    Records that were reassigned to another member while a write blocked are skipped.
    """
    # If the first write fails, advice about `ack` would only mislead.
    consumer._in_flight.timeouts.is_applications = False  # noqa: SLF001 not for applications
    chunks = []
    # The processing deadline runs only for the first unacknowledged record of a poll. That is
    # always the first record of a chunk, because each chunk is acked in reverse order. Extend all
    # of these deadlines up front, since a partition may be revoked while a write blocks.
    for chunk, data in _chunks(records, write):
        consumer.extend(chunk[0], MAX_DELAY_MS)
        chunks.append((chunk, data))
    out, count, all_owned = sys.stdout.buffer, 0, True
    for chunk, data in chunks:
        owned = chunk if all_owned else [r for r in chunk if consumer.extend(r, MAX_DELAY_MS)]
        out.write(data if all_owned else b"".join(map(write, owned)))
        out.flush()
        all_owned &= sum(map(consumer.ack, reversed(owned))) == len(owned)
        count += len(owned)
    return count


def _chunks(
    records: list[Record], write: Callable[[Record], bytes]
) -> Iterator[tuple[list[Record], bytearray]]:
    """Yield chunks of records from one partition, each with the bytes to write for it."""
    for _, run in groupby(records, attrgetter("topic", "partition")):
        chunk: list[Record] = []
        data = bytearray()
        for record in run:
            line = write(record)
            if len(data) + len(line) > CHUNK_BYTES and chunk:
                yield chunk, data
                chunk, data = [], bytearray()
            chunk.append(record)
            data += line
        yield chunk, data


def _end_offsets(topic: TopicInfo, servers: str | None) -> dict[int, int]:
    """Return the end offset of each non-empty partition. Raise the error of any that has none."""
    rows = topic.partitions
    for row in rows:
        if (error := end_offset_error(topic.name, row)) is not None:
            raise error
    ends = {row.partition: row.high_watermark for row in rows}
    if held := [TopicPartition(topic.name, row.partition) for row in rows if row.held_back]:
        with Consumer(
            bootstrap_servers=servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS
        ) as asker:
            found = asker.end_offsets(held, past_transactions=True)
        ends |= {one.partition: end for one, end in found.items()}
    return {number: end for number, end in ends.items() if end > rows[number].log_start}


def _describe_uncommitted(admin: Admin, group_id: str, topic: str, ends: Mapping[int, int]) -> str:
    """Describe the first partition that the group has not committed up to `ends`, or return ""."""
    rows = {row.partition: row for row in _progress(admin, group_id, topic)}
    for number, end in sorted(ends.items()):
        row = rows.get(number)
        if row is None or row.committed < end:
            at = (
                "nothing committed"
                if row is None or row.committed < 0
                else f"committed offset {row.committed}"
            )
            owner = f", owned by member {row.owner}" if row is not None and row.owner else ""
            retries = f"; pending retries: {row.retrying}" if row and row.retrying else ""
            return f"{topic}-{number}: {at}, end offset {end}{owner}{retries}"
    return ""


def _reject_group_with_offsets(admin: Admin, group_id: str, topic: str) -> None:
    if any(row.committed >= 0 for row in _progress(admin, group_id, topic)):
        raise InvalidArgument(
            f"--from-beginning has no effect: group {group_id!r} already has offsets for {topic!r}",
            hint="to start over, run: "
            + shell_command("ringlog group reset", group_id, topic, to="earliest"),
        )


def _progress(admin: Admin, group_id: str, topic: str) -> list[GroupProgress]:
    try:
        found = admin.describe_group(group_id).partitions
    except UnknownGroup:
        return []
    return [row for row in found if row.topic == topic]
