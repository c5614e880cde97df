"""Build the errors for failed deliveries and log them at a limited rate.

`FailureLog` writes at most one line per minute for each topic and error type. Every failed record
is counted in exactly one line, within a minute or when the producer closes. For an application that
ignores its deliveries, these lines are the only sign of lost records.
"""

import logging
from dataclasses import dataclass

from ringlog.client.errors import (
    ClientClosed,
    DeadlineExceeded,
    DeliveryExpired,
    DeliveryUnknown,
    OutOfOrderSequence,
    RinglogError,
)
from ringlog.client.network.metadata import NO_LEADER, MetadataCache
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.partition_queue import Lane
from ringlog.client.protocol.messages import ACKS_ALL
from ringlog.client.runtime.log_throttle import EVERY_MS


def too_late(lane: Lane, batch: Batch, metadata: MetadataCache, now_ms: int) -> DeadlineExceeded:
    """Build the error for a batch whose delivery timeout has expired.

    A broker's explanation of a missing leader is preferred to a connection error, because it is
    more informative.
    """
    waited_ms = now_ms - batch.opened_ms
    return DeadlineExceeded(
        f"{batch.topic}-{batch.partition}: not delivered within {waited_ms} ms"
        f"{_reason(lane, batch, metadata, now_ms)}",
        hint="the records are definitely not stored",
    )


def lost_its_place(lane: Lane, acks: int) -> OutOfOrderSequence:
    """Build the error for a rejected batch that cannot be retried because a later one is stored."""
    remedy = "" if acks == ACKS_ALL else "; use acks='all' to prevent this"
    return OutOfOrderSequence(
        f"{lane.topic}-{lane.partition}: a leader that had lost earlier records "
        "rejected this batch but stored later ones; the records are definitely not "
        "stored",
        hint=f"send them again if their order does not matter{remedy}",
    )


def cut_short() -> ClientClosed:
    """Build the error for a batch that cannot be resent after a signal handler raised."""
    return ClientClosed(
        "the connection was closed because a signal handler raised an exception inside the client"
    )


def expired(error: DeadlineExceeded) -> DeliveryExpired:
    """Convert a timeout to `DeliveryExpired`, for a batch that is definitely not stored."""
    return DeliveryExpired(error.cause, hint=error.hint)


def outcome_unknown(error: RinglogError) -> DeliveryUnknown:
    """Convert an error to `DeliveryUnknown`, for a batch that may be stored."""
    return DeliveryUnknown(
        f"{error.cause}; the outcome of a send attempt is unknown",
        hint="the records may be stored: read the topic before sending them again",
    )


def _reason(lane: Lane, batch: Batch, metadata: MetadataCache, now_ms: int) -> str:
    trouble = metadata.trouble(lane.topic, lane.partition) or lane.trouble(now_ms)
    if trouble is not None:
        return f": {trouble}"
    if metadata.leader(lane.topic, lane.partition) == NO_LEADER:
        return ": the partition has no leader"
    if lane.awaits_connection:
        return f": no connection to broker {lane.sent_to}"
    if batch.outstanding or (lane.awaits_answer and lane.waits_for == NO_LEADER):
        return f": no response from broker {lane.sent_to}"
    if lane.waits_for != NO_LEADER:
        return f": queued behind earlier requests to broker {lane.waits_for}"
    return ""


log = logging.getLogger("ringlog.client")


@dataclass(slots=True)
class _Untold:
    due_ms: int
    records: int = 0
    last: str = ""
    """Text of the latest error. The error itself would keep the producer alive via its traceback.
    """


class FailureLog:
    """Rate-limited log of failed deliveries. Runs on the I/O thread and uses monotonic time."""

    def __init__(self) -> None:
        self._untold: dict[tuple[str, type[RinglogError]], _Untold] = {}
        """Failures not logged yet, by topic and error type, in order of due time."""

    def note(
        self, topic: str, partition: int, records: int, error: RinglogError, now_ms: int
    ) -> None:
        """Log failed records now, or add them to the next summary for this topic and error type."""
        untold = self._untold.get((topic, type(error)))
        if untold is None:
            self._untold[topic, type(error)] = _Untold(now_ms + EVERY_MS)
            text = (
                "failed to deliver %d record(s) to %s-%d (further failures are summarized "
                "each minute): %s"
            )
            log.warning(text, records, topic, partition, error)
        else:
            untold.records += records
            untold.last = str(error)

    def tell_due(self, now_ms: int) -> int | None:
        """Log the summaries that are due. Return when the next one is due, or None."""
        while self._untold:
            key, untold = next(iter(self._untold.items()))
            if untold.due_ms > now_ms:
                return untold.due_ms
            del self._untold[key]
            if untold.records:
                self._untold[key] = _Untold(now_ms + EVERY_MS)
                _tell(key[0], untold)
        return None

    def tell_all(self) -> None:
        """Log all remaining summaries when the producer closes."""
        left, self._untold = self._untold, {}
        for (topic, _), untold in left.items():
            if untold.records:
                _tell(topic, untold)


def _tell(topic: str, untold: _Untold) -> None:
    log.warning(
        "failed to deliver %d more record(s) to %s; last error: %s",
        untold.records,
        topic,
        untold.last,
    )
