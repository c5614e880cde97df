"""The built-in deserializer, and tracking of the running call to detect a slow or hung one.

The call is published with a single assignment, so reading and writing it needs no lock.
"""

import json
from collections.abc import Callable
from typing import Literal, NamedTuple

from ringlog.client.health import Health
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.record import Record

DESERIALIZE_SLICE_MS = 250
"""Maximum time spent deserializing before the finished records are delivered.

No records are acknowledged during that time, and an asyncio event loop is blocked.
"""

HINT = (
    "find out what the deserializer is waiting for and restart the process; move slow work "
    "to the handler"
)

MarkInFlight = Callable[[Record], list[Record]]
"""Marks the records up to a given one as in flight, without passing them to the application."""


DeserializeFunction = Callable[[bytes | None], object]
Deserializer = DeserializeFunction | Literal["json"]


def from_json(data: bytes | None) -> object:
    """The "json" deserializer. A tombstone or a missing key stays None."""
    return None if data is None else json.loads(data)


class DeserializerCall(NamedTuple):
    """A deserializer call in progress."""

    name: str
    """The name of the setting: "key_deserializer" or "value_deserializer"."""
    record: Record
    since_ms: int
    mark_in_flight: MarkInFlight

    def describe(self, time_ms: int) -> str:
        """Describe this call as having run for longer than `time_ms`."""
        record = self.record
        return (
            f"{self.name} has been running for more than {time_ms} ms on "
            f"{record.topic}-{record.partition} at offset {record.offset}"
        )


class DeserializerMonitor:
    """The deserializer activity of one consumer."""

    def __init__(self) -> None:
        self.skipped = 0
        """Counts the gaps passed, and the records not delivered because a deserializer raised."""
        self.current: tuple[str, Record, int, MarkInFlight] | None = None
        """The running call's fields. A plain tuple is cheapest to create for every record."""

    @property
    def call(self) -> DeserializerCall | None:
        """The running deserializer call, or None."""
        now = self.current
        return None if now is None else DeserializerCall(*now)

    def health(self, others: Health, now_ms: int, late_ms: int) -> Health:
        """Return the worse of `others` and the deserializer's health.

        A call that has run for `late_ms` is reported as stuck.
        """
        call = self.call
        if call is not None and now_ms - call.since_ms >= late_ms:
            return Health("stuck", call.since_ms, call.describe(late_ms), HINT, others.halted)
        if call is not None and now_ms - call.since_ms >= LEADER_CHECK_MS and others.state == "ok":
            hint = "no other records are delivered until the deserializer returns"
            return Health("waiting", call.since_ms, call.describe(LEADER_CHECK_MS), hint)
        return others
