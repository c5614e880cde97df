"""The pages that browse, tail and send records."""

from collections.abc import AsyncIterator, Sequence

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.responses import RedirectResponse, Response, StreamingResponse

from ringlog.client import Consumer, InvalidArgument, RinglogError, TopicPartition
from ringlog.client.consumer.replays.complete_ranges import RangeCheck
from ringlog.client.errors import OffsetOutOfRange, UnknownPartition, some_of
from ringlog.client.group_info import DeadLetter
from ringlog.client.protocol.offset_gaps import count_records
from ringlog.client.runtime.units import unambiguous_time
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.services.console import browse
from ringlog.services.console.payloads import payload
from ringlog.services.console.topics import described
from ringlog.services.console.transactions import held_back_text
from ringlog.services.console.visit import (
    TEMPLATES,
    Outcome,
    Visit,
    offsets_text,
    parse_offsets,
    url,
    whole_number,
)

MAX_PARTITIONS = 1_000
"""The number of partitions that are browsed together. A key, a time or a search covers all."""
_READ_WAIT_MS = 10
_TAIL_WAIT_S = 0.5


def listing(visit: Visit) -> Response:
    """Show a page of records, from the newest, the oldest, an offset or a time."""
    topic = described(visit)
    page, chosen = browse.RecordPage([], 0, None), topic.info.partitions[:0]
    try:
        wanted = filter_of(visit)
        chosen = chosen_partitions(visit.text("partitions"), topic.info)
        if wanted == browse.Filter():
            chosen = chosen[:MAX_PARTITIONS]
        readable = [row for row in chosen if row.high_watermark >= 0]
        with visit.clients.consumer(wait_ms=_READ_WAIT_MS) as consumer:
            page = browse.read_page(
                consumer,
                topic.info.name,
                readable,
                first_offsets(visit, consumer, readable) | parse_offsets(visit.text("cursor")),
                wanted=wanted,
                backwards=visit.text("start") in {"", "newest"},
                readable=visit.clients.readable,
            )
    except RinglogError as error:
        visit.error = error
    cursor = page.cursor and offsets_text(page.cursor)
    return visit.render(
        "topic_records",
        topic=topic,
        page=page,
        cursor=cursor,
        chosen=chosen,
        step=MAX_PARTITIONS,
        held_back=held_back_text(visit, topic.info.name, chosen),
    )


def filter_of(visit: Visit) -> browse.Filter:
    """Return the filter that the request's fields describe."""
    return browse.Filter(
        key=visit.fields.get("key", ""),
        text=visit.fields.get("text", "").casefold(),
        since_ms=visit.time_ms("time") if visit.text("start") == "time" else None,
    )


def chosen_partitions(text: str, topic: TopicInfo) -> tuple[PartitionInfo, ...]:
    """Return the partitions in a list of numbers and ranges, such as `0-9, 12`, or else all."""
    chosen = set[int]()
    for part in text.replace(",", " ").replace(" - ", "-").split():
        first, _, last = part.partition("-")
        start, end = (whole_number(one, "partition") for one in (first, last or first))
        if not (numbers := range(len(topic.partitions))[start : end + 1]):
            raise UnknownPartition(
                f"topic {topic.name} has no partition {part}",
                hint=f"its partitions are 0-{len(topic.partitions) - 1}",
            )
        chosen.update(numbers)
    return tuple(topic.partitions[number] for number in sorted(chosen)) or topic.partitions


def first_offsets(
    visit: Visit, consumer: Consumer, rows: Sequence[PartitionInfo]
) -> dict[int, int]:
    """Return the offset of each partition at which the first page starts."""
    ends = {row.partition: row.high_watermark for row in rows}
    match visit.text("start"):
        case "" | "newest":
            return ends
        case "oldest":
            return dict.fromkeys(ends, 0)
        case "offset":
            offset = visit.required_number("offset")
            _note_deleted_offsets(visit, rows, offset)
            return dict.fromkeys(ends, offset)
        case "time":
            partitions = [TopicPartition(visit.text("topic"), number) for number in ends]
            since = unambiguous_time(visit.time_ms("time"))
            found = consumer.offsets_for_times(dict.fromkeys(partitions, since))
            _note_deleted(visit, consumer, partitions)
            return ends | {one.partition: at for one, at in found.items() if at is not None}
        case other:
            raise InvalidArgument(f"cannot start at {other!r}", hint="choose a start in the form")


def _note_deleted_offsets(visit: Visit, rows: Sequence[PartitionInfo], offset: int) -> None:
    """Show an error above the records if some from the chosen offset on have been deleted."""
    starts = [
        f"{visit.text('topic')}-{row.partition} before offset {row.log_start}"
        for row in rows
        if count_records(row.gaps, offset, row.log_start)
    ]
    if starts:
        visit.error = visit.error or OffsetOutOfRange(
            "the range is incomplete: retention or delete_records has deleted the records of "
            + some_of(starts),
            hint="start later, or take what is left: start at the oldest record",
        )


def _note_deleted(visit: Visit, consumer: Consumer, partitions: list[TopicPartition]) -> None:
    """Show an error above the records if some from the chosen time on are missing."""
    check = RangeCheck(consumer, visit.time_ms("time"), None)
    try:
        consumer._run(check.run(partitions, "start at the oldest record"))  # noqa: SLF001 as in `replay`
    except OffsetOutOfRange as error:
        visit.error = visit.error or error


def detail(visit: Visit) -> Response:
    """Show one record, or download its value. With `or_next`, skip offsets without a record."""
    topic, offset = described(visit), visit.required_number("offset")
    (row,) = chosen_partitions(str(visit.required_number("partition")), topic.info)
    if row.error is not None:
        raise row.error
    if visit.text("or_next"):
        return RedirectResponse(_next_record(visit, topic.info.name, row, offset), 303)
    where, found = TopicPartition(topic.info.name, row.partition), []
    if 0 <= offset - row.high_watermark < row.held_back:
        raise InvalidArgument(held_back_text(visit, topic.info.name, [row]), hint="try again then")
    if row.log_start <= offset < row.high_watermark:
        with visit.clients.consumer(wait_ms=_READ_WAIT_MS) as consumer:
            found = browse.read_range(consumer, where, offset, offset + 1)
    if not found:
        raise OffsetOutOfRange(
            f"{where} has no record at offset {offset}",
            hint=f"the partition starts at offset {row.log_start} and ends before "
            f"{row.high_watermark}; compaction, a repair or a transaction may have left gaps",
        )
    record = found[0]
    if visit.text("download"):
        headers = {"Content-Disposition": f'attachment; filename="{where}-{offset}.bin"'}
        return Response(record.value, headers=headers, media_type="application/octet-stream")
    shown = visit.clients.readable(record)
    return visit.render(
        "topic_record",
        topic=topic,
        record=record,
        key=payload(shown.key, visit.number("key_part") or 1),
        value=payload(shown.value, visit.number("part") or 1),
        headers=visit.page(record.headers),
        header_text=lambda data: payload(data, length=browse.PREVIEW_LENGTH),
        letter=DeadLetter.of(record) if topic.is_dead_letter_topic else None,
    )


def _next_record(visit: Visit, topic: str, row: PartitionInfo, offset: int) -> str:
    """Return the address of the first record from `offset` on, or else of the empty list."""
    where = TopicPartition(topic, row.partition)
    with visit.clients.consumer(wait_ms=_READ_WAIT_MS) as consumer:
        found = browse.read_range(consumer, where, max(offset, row.log_start), row.high_watermark)
    if not found:
        return url("topics", topic, partitions=row.partition, start="offset", offset=offset)
    return url("topics", topic, "records", row.partition, found[0].offset)


def tail(visit: Visit) -> Response:
    """Show the page that receives `tail_events`."""
    return visit.render("topic_tail", topic=described(visit))


def tail_events(visit: Visit) -> Response:
    """Stream new records as server-sent events. A busy topic is sampled rather than queued."""
    template = TEMPLATES.get_template("tail_rows.html")

    def start(consumer: Consumer) -> dict[str, object]:
        consumer.subscribe(visit.text("topic"))
        return {}

    def poll(consumer: Consumer) -> dict[str, object]:
        records = consumer.poll(_TAIL_WAIT_S, browse.PAGE_RECORDS)
        while records and len(records) < browse.PAGE_RECORDS:
            if not (more := consumer.poll(0, browse.PAGE_RECORDS - len(records))):
                break
            records += more
        if skipped := len(records) == browse.PAGE_RECORDS:
            consumer.seek_to_end()
        shown = map(visit.clients.readable, reversed(records))
        html = template.render(records=[browse.preview(one) for one in shown])
        if records:
            visit.session.closed.wait(_TAIL_WAIT_S)
        return {"html": html, "skipped": skipped, "problem": consumer.health().why}

    async def events() -> AsyncIterator[dict[str, object]]:
        with visit.clients.consumer(wait_ms=500) as consumer:
            step = start
            try:
                while not visit.session.closed.is_set():
                    yield await run_in_threadpool(step, consumer)
                    step = poll
            except RinglogError as error:
                yield {"problem" if error.retriable else "end": str(error)}

    return event_stream(events())


def event_stream(events: AsyncIterator[dict[str, object]]) -> Response:
    """Send each object as a server-sent event."""
    lines = (b"data: " + msgspec.json.encode(one) + b"\n\n" async for one in events)
    return StreamingResponse(lines, media_type="text/event-stream")


def send_form(visit: Visit) -> Response:
    """Show the form for a test record."""
    return visit.render("topic_send", topic=described(visit))


def send(visit: Visit) -> Outcome:
    """Send one record and wait until it is stored."""
    headers = []
    for line in filter(str.strip, visit.text("headers").splitlines()):
        name, equals, value = line.partition("=")
        if not (equals and name.strip()):
            raise InvalidArgument(f"{line!r} is not a header", hint="write NAME=VALUE on each line")
        headers.append((name.strip(), value))
    with visit.clients.producer() as producer:
        stored = producer.send(
            visit.text("topic"),
            visit.fields.get("value", "").replace("\r\n", "\n"),  # browsers send CRLF for newlines
            visit.fields.get("key") or None,
            headers,
            visit.number("partition"),
        ).result()
    return Outcome(
        f"Sent a record to {stored.topic}-{stored.partition} at offset {stored.offset}.",
        url("topics", stored.topic, "records", stored.partition, stored.offset),
    )
