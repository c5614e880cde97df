"""Lists the records that wait in a companion topic."""

import heapq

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


def list_scheduled(topic: str, max_records: int, timeout_ms: int) -> Steps[list[ScheduledRecord]]:
    """Implement `Admin.list_scheduled`. Only ids and offsets are kept while the log is read."""
    request = s.PrepareScheduleRequest(topic, create=False, timeout_ms=timeout_ms)
    response = yield from send_request(ANY_BROKER, request, timeout_ms=timeout_ms)
    with needing(topic="read"):
        if not response.expect(s.PrepareScheduleResponse).exists:
            return []
    log = PlainTopic(topic + s.SUFFIX, topic_uuid=b"", partitions=1)
    ((offset, end),) = yield from list_offset_bounds(log, timeout_ms)
    pending: dict[bytes, tuple[int, int]] = {}
    while offset < end:
        records, offset, _ = (yield from fetch_records(log, {0: offset}, timeout_ms))[0]
        for one in records:
            pending.pop(one.key, None)
            if one.value is not None and not one.key.startswith(s.RESERVED_PREFIX):
                pending[one.key] = s.pending_of(one.key, one.headers).due_ms, one.offset
    wanted, found = {at for _, at in heapq.nsmallest(max_records, pending.values())}, []
    while wanted:
        records, offset, _ = (yield from fetch_records(log, {0: min(wanted)}, timeout_ms))[0]
        for one in (one for one in records if one.offset in wanted):
            due_ms, _, key, _ = s.pending_of(one.key, one.headers)
            found.append(ScheduledRecord(one.key.decode(errors="replace"), due_ms, key, one.value))
        wanted = {at for at in wanted if at >= offset}
    return sorted(found, key=lambda one: one.deliver_at_ms)
