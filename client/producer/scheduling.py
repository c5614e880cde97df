"""The steps of `schedule` and `cancel_scheduled` that the blocking and asyncio producers share."""

import secrets
from collections.abc import Callable
from datetime import datetime
from math import ceil
from typing import NamedTuple

from ringlog.client.errors import InvalidArgument, RecordTooLarge, RinglogError
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import Steps, send_request
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER
from ringlog.client.network.rights_hints import needing
from ringlog.client.producer.batching.accumulator import ANY_PARTITION, Record, Topic
from ringlog.client.producer.partitioners import NAMED_PARTITIONERS
from ringlog.client.producer.send_path import SendPath
from ringlog.client.producer.serializers import Headers, to_bytes
from ringlog.client.protocol import scheduled as s
from ringlog.client.runtime.arguments import existing_topic, is_too_early
from ringlog.client.runtime.config import as_int, check_number, check_text
from ringlog.storage.records.codec import record_size, record_size_bound
from ringlog.storage.types import NO_TIMESTAMP

_PARTITIONER_NAMES = {function: name.encode() for name, function in NAMED_PARTITIONERS.items()}


class Draft(NamedTuple):
    """A scheduled record whose partition has not been chosen yet."""

    id: str
    due_ms: int
    record: Record
    """As it will be delivered, without the broker's headers."""


class Scheduling:
    """Turns the arguments of one producer's calls into records for companion topics."""

    def __init__(self, send_path: SendPath, wall_ms: Callable[[], int]) -> None:
        self._send_path = send_path
        self._wall_ms = wall_ms
        self._known: dict[str, s.PrepareScheduleResponse] = {}

    def draft(
        self,
        record: Record,
        delay_ms: int | None,
        deliver_at: datetime | int | None,
        record_id: str | None,
    ) -> Draft:
        """Check the arguments of `schedule`."""
        if (delay_ms is None) == (deliver_at is None):
            raise InvalidArgument("give exactly one of delay_ms and deliver_at")
        if deliver_at is None:
            # The clock is rounded down, so add 1 ms to be never early.
            now_ms = self._wall_ms() + 1
            due_ms = now_ms + check_number(
                "delay_ms", as_int(delay_ms), 0, s.LATEST_DUE_MS - now_ms
            )
        else:
            due_ms = _time_ms(deliver_at)
        if record.value is None:
            raise InvalidArgument(
                "a tombstone cannot be scheduled", hint="to cancel a record, call cancel_scheduled"
            )
        headers = tuple(one for one in record.headers if one[0] not in s.OWN_HEADERS)
        name = secrets.token_hex(16) if record_id is None else record_id
        _id_bytes(name)
        return Draft(name, due_ms, _record(record.value, record.key, headers))

    def is_prepared(self, topic: str) -> bool:
        """Return False if `prepare` must run first."""
        return existing_topic(topic) in self._known and topic + s.SUFFIX in self._send_path.topics

    def prepare(self, topic: str, until_ms: float | None = None) -> Steps[None]:
        """Make sure that the topic's companion exists. Only its creation needs the controller."""
        timeout_ms = self._send_path.max_block_ms
        for route, create in ((ANY_BROKER, False), (AT_CONTROLLER, True)):
            if until_ms is not None:
                timeout_ms = max(1, ceil(until_ms - monotonic_ms()))
            request = s.PrepareScheduleRequest(topic, create, timeout_ms)
            response = yield from send_request(route, request, timeout_ms=timeout_ms)
            with needing(topic="write"):
                self._known[topic] = found = response.expect(s.PrepareScheduleResponse)
            if found.exists:
                return

    def forget_refusing_limits(self, topic: str, draft: Draft) -> None:
        """Have `prepare` run again if the known limits refuse a record, as they may be outdated."""
        if self._refusal(topic, draft) is not None:
            self._known.pop(topic, None)

    def record(self, topic: Topic, draft: Draft, partition: int | None) -> Record:
        """Return the companion's record. Raises if `topic` would refuse its delivery."""
        record = draft.record
        chosen = self._send_path.choose_partition(topic, record, partition)
        if (error := self._refusal(topic.name, draft)) is not None:
            raise error
        headers = [*record.headers, (s.DELIVER_AT, b"%d" % draft.due_ms), (s.KEY, record.key)]
        if chosen != ANY_PARTITION:
            partitioner = _PARTITIONER_NAMES.get(self._send_path.partitioner)
            if partition is None and partitioner:  # the topic may grow before the record is due
                headers.append((s.PARTITION, partitioner))
            headers.append((s.PARTITION, b"%d" % chosen))
        return _record(record.value, draft.id.encode(), tuple(headers))

    def _refusal(self, topic: str, draft: Draft) -> RinglogError | None:
        if (limits := self._known.get(topic)) is None:
            return None
        record = draft.record
        headers = (*record.headers, (s.DELIVER_AT, b"%d" % draft.due_ms), (s.ID, draft.id.encode()))
        size_bytes = record_size(record.value, record.key, headers)
        if size_bytes > limits.max_record_bytes:
            return RecordTooLarge(
                f"the record is {size_bytes} bytes, but at most {limits.max_record_bytes} can be "
                f"scheduled for topic {topic!r}",
                hint="raise its max.message.bytes, or store the value elsewhere",
            )
        if limits.needs_key and record.key is None:
            return InvalidArgument(f"topic {topic!r} is compacted, so a record needs a key")
        return None


def cancellation(record_id: str) -> Record:
    """Return the companion's record that cancels an id."""
    return _record(None, _id_bytes(record_id), ())


def _record(value: bytes | None, key: bytes | None, headers: Headers) -> Record:
    return Record(value, key, headers, NO_TIMESTAMP, record_size_bound(value, key, headers))


def _id_bytes(record_id: str) -> bytes:
    encoded = to_bytes("id", check_text("id", record_id), None) or b""
    if not 0 < len(encoded) <= s.MAX_ID_BYTES or encoded.startswith(s.RESERVED_PREFIX):
        raise InvalidArgument(f"an id has 1 to {s.MAX_ID_BYTES} bytes, and the first is not zero")
    return encoded


def _time_ms(deliver_at: datetime | int) -> int:
    if isinstance(deliver_at, datetime):
        if deliver_at.utcoffset() is None:
            raise InvalidArgument(
                "deliver_at has no time zone", hint="pass tzinfo=UTC, or call astimezone()"
            )
        return min(max(0, ceil(deliver_at.timestamp() * 1000)), s.LATEST_DUE_MS)
    time_ms = check_number("deliver_at", as_int(deliver_at), 0, s.LATEST_DUE_MS)
    if is_too_early(time_ms):
        raise InvalidArgument(
            f"deliver_at={time_ms} is a time before 1974", hint="give Unix time in milliseconds"
        )
    return time_ms
