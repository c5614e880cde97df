"""A bounded search for text in a topic's keys and values, which streams its progress."""

import time
from collections.abc import AsyncIterator, Generator
from contextlib import closing

from starlette.concurrency import run_in_threadpool
from starlette.responses import Response

from ringlog.client import Consumer, RinglogError
from ringlog.services.console import browse
from ringlog.services.console.records import chosen_partitions, event_stream, filter_of
from ringlog.services.console.topics import described
from ringlog.services.console.transactions import held_back_text
from ringlog.services.console.visit import TEMPLATES, Visit, offsets_text, parse_offsets

MAX_MATCHES = 100
MAX_S = 60.0
"""A search stops after this time, and can be continued from its cursor."""
REPORT_S = 0.25


def form(visit: Visit) -> Response:
    """Show the form, and once it has a text, the list that receives `events`."""
    return visit.render("topic_search", topic=described(visit))


def events(visit: Visit) -> Response:
    """Stream the matches, newest first. The search ends when the browser disconnects."""

    async def steps() -> AsyncIterator[dict[str, object]]:
        with (
            visit.clients.consumer(wait_ms=10) as consumer,
            closing(_search(visit, consumer)) as search,
        ):
            try:
                while step := await run_in_threadpool(next, search, None):
                    yield step
            except RinglogError as error:
                yield {"end": str(error)}

    return event_stream(steps())


def _search(visit: Visit, consumer: Consumer) -> Generator[dict[str, object]]:
    topic = described(visit).info
    wanted = filter_of(visit)
    chosen = chosen_partitions(visit.text("partitions"), topic)
    rows = [row for row in chosen if row.high_watermark >= 0]
    positions = {row.partition: row.high_watermark for row in rows}
    positions |= parse_offsets(visit.text("cursor"))
    total = sum(row.records_before(row.high_watermark) for row in rows)
    found: list[browse.Preview] = []
    # A search that paused in a hidden tab continues with its counts.
    examined = visit.number("examined") or 0
    matches = visit.number("matches") or 0

    def report(end: str = "") -> dict[str, object]:
        left = sum(row.records_before(positions[row.partition]) for row in rows)
        html = TEMPLATES.get_template("tail_rows.html").render(records=found)
        found.clear()
        counts = f"{matches:,} found among {examined:,} searched"
        done, cursor = 1 - left / max(1, total), offsets_text(positions)
        return {
            "html": html,
            "counts": counts,
            "done": done,
            "cursor": cursor,
            "end": end,
            "examined": examined,
            "matches": matches,
        }

    began_s = reported_s = time.monotonic()
    for stored in browse.merged(consumer, topic.name, rows, positions, is_search=True):
        record = visit.clients.readable(stored)
        examined, positions[record.partition] = examined + 1, record.offset
        if wanted.accepts(stored, record):
            matches += 1
            found.append(browse.preview(record))
        now_s = time.monotonic()
        if matches >= MAX_MATCHES or now_s > began_s + MAX_S or visit.session.closed.is_set():
            yield report(f"A search stops after {MAX_MATCHES} matches or {MAX_S:g} s.")
            return
        if now_s > reported_s + REPORT_S:
            yield report()
            reported_s = now_s
    skipped = len(chosen) - len(rows)
    end = f"Done, but {skipped} partitions were not searched." if skipped else "Done."
    if held_back := held_back_text(visit, topic.name, rows):
        end += f" Not searched: {held_back}."
    yield report(f"{end} {visit.schema_problem}") | {"done": 1, "cursor": ""}
