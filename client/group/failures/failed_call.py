"""What the failure policy is told of a failure, and what it remembers of a failed record."""

import enum
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from ringlog.client.decisions import Uncommitted, Undecodable
from ringlog.client.group.failures.causes import NO_RESPONSE, Cause, HttpResponse
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record

GROUP_BACKOFF = -1
"""The delay that leaves the backoff to the coordinator."""
DEFAULT_BACKOFF_MS = 500
DEFAULT_BACKOFF_MAX_MS = 30_000

_KIND_NAMES = {
    Cause.OUTAGE: "outage",
    Cause.UNREACHABLE: "outage",
    Cause.BAD_DATA: "bad_data",
    Cause.INVALID_REQUEST: "invalid_request",
    Cause.POSTPONED: "retry_later",
    Cause.REJECTED: "rejected",
    Cause.UNKNOWN: "other",
}
ERROR_KINDS = sorted({"rate_limit", *_KIND_NAMES.values()})


class Source(enum.Enum):
    """What reported a failure."""

    NACK = enum.auto()
    HANDLER = enum.auto()
    SEND = enum.auto()
    """A send that failed after its handler had returned. Later calls may have ended already."""
    BATCH = enum.auto()
    BAD_RECORDS = enum.auto()
    DESERIALIZER = enum.auto()
    CONSUMER = enum.auto()
    """The consumer itself, for a record that the application has not answered."""


class FailedCall(NamedTuple):
    """One failure, with the records that it has left unanswered."""

    records: Sequence[Record]
    source: Source
    cause: Cause
    reason: str
    traceback: str = ""
    delay_ms: int = GROUP_BACKOFF
    """The delay that the application has asked for."""
    is_alone: bool = True
    """Whether the error is known to belong to the one record in `records`."""
    response: HttpResponse = NO_RESPONSE
    error: BaseException | None = None
    """The exception behind `reason`, for the log."""
    began_ms: int | None = None
    """When the handler was called. None if the application has its own loop."""
    key: bytes | None = None
    """The key whose later records must wait for the retry. Only with it are the next two set."""
    given_up: int = 0
    """How many records of the key in a row have used all their attempts, while this one waited."""
    age_ms: int = 0
    """For how long the consumer has known of the record's offset."""

    @property
    def error_kind(self) -> str:
        """The kind of its error, as metrics name it."""
        return "rate_limit" if self.response.is_rate_limit else _KIND_NAMES[self.cause]

    @property
    def is_rejection(self) -> bool:
        """Whether the application has decided on a dead letter, which no allowance limits."""
        is_own = isinstance(self.error, Uncommitted | Undecodable)
        is_own |= self.source in {Source.SEND, Source.DESERIALIZER}
        return self.cause is Cause.REJECTED and not is_own


class FailingRecord(msgspec.Struct):
    """A record that has failed, and is neither acked nor a dead letter."""

    first_ms: int
    streak: object
    """The latest streak of failures that has counted it."""
    has_seen_success: bool = False
    """Whether another call has succeeded between two of its failures."""
    last_ms: int = 0
    unanswered: tuple[int, int] | None = None
    """The attempt and generation of its latest delivery, if that failed for lack of an answer."""
    waits: int = 0
    """How often it has waited since it last used an attempt."""
    due_ms: int = 0
    """When its latest wait ends."""
    reason: str = ""
    waited_for: int | None = None
    """The signature of the latest error after which its backoff has held up its key."""


def is_last_attempt(record: Record, settings: GroupSettings) -> bool:
    """Return True if counting this attempt would dead-letter the record."""
    return settings.dead_letter_topic != "" and record.attempt >= (settings.max_attempts or 0)


def backoff_ms(attempt: int, settings: GroupSettings) -> int:
    """Return the group's backoff after an attempt, without the coordinator's jitter."""
    doubled_ms = (settings.retry_backoff_ms or 0) << min(attempt - 1, 40)
    return min(doubled_ms, settings.retry_backoff_max_ms or 0)
