"""Download the records that the browser or a search has selected, on all of their pages.

The file is streamed, so its columns are those of `ringlog export --raw`. An error after the first
bytes breaks the connection, which makes the browser report a failed download and not a short file.
"""

import time
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import closing

from starlette.concurrency import run_in_threadpool
from starlette.responses import Response, StreamingResponse

from ringlog.client import ClientClosed, Consumer, InvalidArgument, Record
from ringlog.client.errors import LeaderNotAvailable
from ringlog.client.tables.text import RECORD_COLUMNS, CsvLines, record_row, to_json
from ringlog.client.topic_info import PartitionInfo, TopicInfo
from ringlog.services.console import browse
from ringlog.services.console.records import chosen_partitions, filter_of, first_offsets
from ringlog.services.console.topics import described
from ringlog.services.console.transactions import held_back_text
from ringlog.services.console.visit import Visit

MEDIA_TYPES = {"csv": "text/csv", "jsonl": "application/x-ndjson"}
CHUNK_BYTES = 256 << 10
CHUNK_S = 0.5
"""A chunk ends after this time even if it is empty, so that a cancelled download stops reading."""
TRANSACTION_WAIT_S = 3.0


def records(visit: Visit) -> Response:
    """Stream the selection as CSV or JSON Lines, partition by partition and oldest first."""
    topic = described(visit).info
    form = visit.text("format") or "jsonl"
    if form not in MEDIA_TYPES:
        raise InvalidArgument(f"unknown format {form!r}", hint="choose csv or jsonl")
    chunks = _chunks(visit, topic, is_csv=form == "csv")
    first = next(chunks)  # an error up to here still gets an error page

    async def body() -> AsyncIterator[bytes]:
        with closing(chunks):
            yield first
            while (chunk := await run_in_threadpool(next, chunks, None)) is not None:
                yield chunk

    headers = {"Content-Disposition": f'attachment; filename="{topic.name}.{form}"'}
    return StreamingResponse(body(), headers=headers, media_type=MEDIA_TYPES[form])


def _chunks(visit: Visit, topic: TopicInfo, *, is_csv: bool) -> Generator[bytes]:
    wanted = filter_of(visit)
    csv = CsvLines()
    chunk = bytearray(csv.line(RECORD_COLUMNS) if is_csv else b"")
    due_s = time.monotonic() + CHUNK_S
    with visit.clients.consumer(wait_ms=10, allow_gaps=False) as consumer:
        for stored in _read(visit, consumer, topic):
            record = visit.clients.readable(stored)
            if wanted.accepts(stored, record):
                row = record_row(record)
                chunk += csv.line(map(row.get, RECORD_COLUMNS)) if is_csv else to_json(row) + b"\n"
            if len(chunk) >= CHUNK_BYTES or time.monotonic() >= due_s:
                yield bytes(chunk)
                chunk.clear()
                due_s = time.monotonic() + CHUNK_S
                if visit.session.closed.is_set():
                    raise ClientClosed("the session ended during a download")
    yield bytes(chunk)


def _settled_partitions(visit: Visit, topic: TopicInfo) -> tuple[PartitionInfo, ...]:
    """Return the chosen partitions, once the records that they have now can all be read.

    A busy topic may always have an open transaction, so later ones do not count.
    """
    rows = chosen_partitions(visit.text("partitions"), topic)
    ends = {row.partition: row.high_watermark + row.held_back for row in rows}
    until_s = time.monotonic() + TRANSACTION_WAIT_S
    while held := [row for row in rows if 0 <= row.high_watermark < ends.get(row.partition, 0)]:
        if time.monotonic() > until_s:
            cause = f"the file would be incomplete: {held_back_text(visit, topic.name, held)}"
            raise InvalidArgument(cause, hint="try again then, or select other partitions")
        time.sleep(0.2)
        rows = chosen_partitions(visit.text("partitions"), visit.admin.describe_topic(topic.name))
    return rows


def _read(visit: Visit, consumer: Consumer, topic: TopicInfo) -> Iterator[Record]:
    rows = _settled_partitions(visit, topic)
    for row in rows:
        if row.high_watermark < 0:
            cause = f"partition {row.partition} is unavailable"
            raise row.error or LeaderNotAvailable(
                cause, hint="try again, or select other partitions"
            )
    # From the newest record, the pages lead back through all of them.
    is_whole = visit.text("start") in {"", "newest"}
    starts = {} if is_whole else first_offsets(visit, consumer, rows)
    if visit.error is not None:  # unlike a page, a file could not show that it is incomplete
        raise visit.error
    for row in rows:
        cursor = {row.partition: starts.get(row.partition, 0)}
        yield from browse.merged(
            consumer, topic.name, [row], cursor, is_search=True, backwards=False
        )
