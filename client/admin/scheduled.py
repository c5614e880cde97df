"""Lists the records that wait in a companion topic."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from ringlog.client.admin.dead_letter_topic import (
    PlainTopic,
    fetch_records,
    list_offset_bounds,
)
from ringlog.client.network.operations import Steps, send_request
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.network.rights_hints import needing
from ringlog.client.protocol import scheduled as s
from ringlog.client.runtime.config import check_callback_result

PAGE_BYTES = 32 << 20


class ScheduledRecord(msgspec.Struct, frozen=True):
    """A record that has been scheduled, and is neither delivered nor cancelled."""

    id: str
    """The id with which it can be replaced or cancelled."""
    deliver_at_ms: int
    """When it is due, as Unix time in milliseconds."""
    key: bytes | None
    """The key with which it will be delivered."""
    value: bytes
    """Its value."""


class _Place(NamedTuple):
    """Where a pending record is in the log. These sort by due time."""

    due_ms: int
    offset: int
    size_bytes: int


def scan_scheduled(
    topic: str,
    visit: Callable[[ScheduledRecord], object],
    max_records: int | None,
    timeout_ms: int,
) -> Steps[None]:
    """Pass the pending records to `visit` by due time, until it returns False."""
    request = s.PrepareScheduleRequest(topic, create=False, timeout_ms=timeout_ms)
    response = yield from send_request(ANY_BROKER, request, timeout_ms=timeout_ms)
    with needing(topic="read"):
        if not response.expect(s.PrepareScheduleResponse).exists:
            return
    log = PlainTopic(topic + s.SUFFIX, topic_uuid=b"", partitions=1)
    places = yield from _find_pending(log, timeout_ms)
    for page in _pages(places[:max_records]):
        for record in (yield from _read(log, page, timeout_ms)):
            result = visit(record)
            check_callback_result("visit", result)
            if result is False:
                return


def _find_pending(log: PlainTopic, timeout_ms: int) -> Steps[list[_Place]]:
    """Read the whole log, and keep only the id and the place of each pending record."""
    ((offset, end),) = yield from list_offset_bounds(log, timeout_ms)
    pending: dict[bytes, _Place] = {}
    while offset < end:
        records, offset, _ = (yield from fetch_records(log, {0: offset}, timeout_ms))[0]
        for one in records:
            pending.pop(one.key, None)
            if one.value is not None and not one.key.startswith(s.RESERVED_PREFIX):
                due_ms, _, key, _ = s.pending_of(one.key, one.headers)
                pending[one.key] = _Place(due_ms, one.offset, len(one.value) + len(key or b""))
    return sorted(pending.values())


def _pages(places: list[_Place]) -> Iterator[set[int]]:
    """Yield the offsets in order of due time, in parts of about `PAGE_BYTES`."""
    page: set[int] = set()
    size_bytes = 0
    for place in places:
        page.add(place.offset)
        size_bytes += place.size_bytes
        if size_bytes >= PAGE_BYTES:
            yield page
            page = set()
            size_bytes = 0
    yield page


def _read(log: PlainTopic, wanted: set[int], timeout_ms: int) -> Steps[list[ScheduledRecord]]:
    found = []
    reached = 0
    for offset in sorted(wanted):
        if offset < reached:
            continue
        records, reached, _ = (yield from fetch_records(log, {0: offset}, timeout_ms))[0]
        for one in (one for one in records if one.offset in wanted):
            due_ms, _, key, _ = s.pending_of(one.key, one.headers)
            found.append(ScheduledRecord(one.key.decode(errors="replace"), due_ms, key, one.value))
    return sorted(found, key=lambda one: one.deliver_at_ms)
