"""Track the running deserializer call, so that other threads can detect a slow or hung one.

The call is published with a single assignment, so reading and writing it needs no lock.
"""

from collections.abc import Callable
from typing import NamedTuple

from ringlog.client.health import Health
from ringlog.client.network.requests import PATIENCE_MS
from ringlog.client.record import Record

TAKE_MS = 250
"""Maximum time spent deserializing before the finished records are delivered.

No records are acknowledged during that time, and an asyncio event loop is blocked.
"""

HINT = (
    "find out what the deserializer is waiting for and restart the process; move slow work "
    "to the handler"
)

HandUpTo = Callable[[Record], list[Record]]
"""Marks the records up to a given one as in flight, without passing them to the application."""


class Call(NamedTuple):
    """A deserializer call in progress."""

    name: str
    """The name of the setting: "key_deserializer" or "value_deserializer"."""
    record: Record
    since_ms: int
    hand_up_to: HandUpTo

    def why(self, time_ms: int) -> str:
        """Describe this call as having run for longer than `time_ms`."""
        record = self.record
        return (
            f"{self.name} has been running for more than {time_ms} ms on "
            f"{record.topic}-{record.partition} at offset {record.offset}"
        )


class Deserializing:
    """The deserializer activity of one consumer."""

    def __init__(self) -> None:
        self.passed_over = 0
        """Total number of records that were not delivered because a deserializer raised."""
        self.now: tuple[str, Record, int, HandUpTo] | None = None
        """The running call's fields. A plain tuple is cheapest to create for every record."""

    @property
    def call(self) -> Call | None:
        """The running deserializer call, or None."""
        now = self.now
        return None if now is None else Call(*now)

    def judge(self, others: Health, now_ms: int, late_ms: int) -> Health:
        """Return the worse of `others` and the deserializer's health.

        A call that has run for `late_ms` is reported as stuck.
        """
        call = self.call
        if call is not None and now_ms - call.since_ms >= late_ms:
            return Health("stuck", call.since_ms, call.why(late_ms), HINT, others.halted)
        if call is not None and now_ms - call.since_ms >= PATIENCE_MS and others.state == "ok":
            hint = "no other records are delivered until the deserializer returns"
            return Health("waiting", call.since_ms, call.why(PATIENCE_MS), hint)
        return others
