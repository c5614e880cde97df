"""What the failure policy is told of a failure."""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from ringlog.client.decisions import Undecodable
from ringlog.client.group.failures.causes import NO_RESPONSE, Cause, HttpResponse
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.record import Record

GROUP_BACKOFF = -1
"""The delay that leaves the backoff to the coordinator."""


class Source(enum.Enum):
    """What reported a failure."""

    NACK = enum.auto()
    """The application itself, which expects the record to be answered when the call returns."""
    HANDLER = enum.auto()
    SEND = enum.auto()
    """A send that failed after its handler had returned. Later calls may have ended already."""
    BATCH = enum.auto()
    BAD_RECORDS = enum.auto()
    DESERIALIZER = enum.auto()

    @property
    def is_answered_at_once(self) -> bool:
        """Whether the coordinator must hear of the failure, before any other call."""
        return self in {Source.NACK, Source.SEND}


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
    is_evidence: bool = True
    """False if `BadRecords` has no complaint about an earlier record of the batch."""
    response: HttpResponse = NO_RESPONSE
    error: BaseException | None = None
    """The exception behind `reason`, for the log."""
    waiting: int = 0
    """How many other records the consumer has read and not tried. Set only where it matters."""
    holds_key: bool = False
    """Whether later records of the key must wait for the retry. Only then are the next two set."""
    given_up: int = 0
    """How many records of the key in a row have used all their attempts, while this one waited."""
    age_ms: int = 0
    """For how long the consumer has known of the record's offset."""

    @property
    def is_rejection(self) -> bool:
        """Whether the application has decided on a dead letter, which no ceiling limits."""
        is_own = isinstance(self.error, Undecodable) or self.source is Source.SEND
        return self.cause is Cause.REJECTED and not is_own


def is_last_attempt(record: Record, settings: GroupSettings) -> bool:
    """Return True if counting this attempt would dead-letter the record."""
    return settings.dead_letter_topic != "" and record.attempt >= (settings.max_attempts or 0)
