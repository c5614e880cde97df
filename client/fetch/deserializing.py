"""The deserializer that is at work, for other threads to see.

Owns which call that is, and what a consumer says of one that takes long. Must not know groups, or
how records are handed out.

Invariants:
    DZ1 A call is told in one step, so that it is written and read without a lock.
"""

from collections.abc import Callable
from typing import NamedTuple

from ringlog.client.health import Health
from ringlog.client.network.requests import PATIENCE_MS
from ringlog.client.record import Record

TAKE_MS = 250
"""So long deserializers go on before what they have made is handed out: meanwhile nobody settles,
and an event loop stands still."""

HINT = "see what it waits for, and start that process again; do what may take long in the handler"

HandUpTo = Callable[[Record], list[Record]]
"""Has a group hold a record and those before it, which nobody gets; see `HandOut`."""


class Call(NamedTuple):
    """A deserializer at work."""

    name: str
    """Of its setting."""
    record: Record
    since_ms: int
    hand_up_to: HandUpTo

    def why(self, time_ms: int) -> str:
        """What is said of it after so much time."""
        record = self.record
        return (
            f"{self.name} has been busy for more than {time_ms} ms with "
            f"{record.topic}-{record.partition} at offset {record.offset}"
        )


class Deserializing:
    """See the module. One per consumer."""

    def __init__(self) -> None:
        self.passed_over = 0
        """Records that a deserializer raised for and that nobody got, ever."""
        self.now: tuple[str, Record, int, HandUpTo] | None = None
        """The fields of a `Call`: this is written for each record, and a tuple costs least."""

    @property
    def call(self) -> Call | None:
        """None: no deserializer is at work."""
        now = self.now
        return None if now is None else Call(*now)

    def judge(self, others: Health, now_ms: int, late_ms: int) -> Health:
        """The worse of `others` and this; a call that takes `late_ms` hangs."""
        call = self.call
        if call is not None and now_ms - call.since_ms >= late_ms:
            return Health("stuck", call.since_ms, call.why(late_ms), HINT, others.halted)
        if call is not None and now_ms - call.since_ms >= PATIENCE_MS and others.state == "ok":
            hint = "nothing else is handed out until it returns"
            return Health("waiting", call.since_ms, call.why(PATIENCE_MS), hint)
        return others
