"""What is said of records that did not get through.

Owns the words, and which of several reasons is the one to name. Must not know when a batch ends.

Invariants:
    DE1 A partition that nobody leads is named with what a broker says of it: that tells more than
        the connection that failed.

What the log hears of deliveries that failed.

Owns the counts, and when they are told. Must not know batches, or the clock.

Invariants:
    FLG1 However many fail, the log hears of each topic and kind of error once a minute.
    FLG2 The numbers add up: each record is in one line, within a minute or when its producer ends.
         For a program that looks at no delivery these lines are all there is.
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
    """The deadline of a batch has passed."""
    waited_ms = now_ms - batch.opened_ms
    return DeadlineExceeded(
        f"{batch.topic}-{batch.partition}: not delivered within {waited_ms} ms"
        f"{_reason(lane, batch, metadata, now_ms)}",
        hint="the records are definitely not stored",
    )


def lost_its_place(lane: Lane, acks: int) -> OutOfOrderSequence:
    """A batch was refused, and one behind it is stored."""
    remedy = "" if acks == ACKS_ALL else "; acks='all' loses nothing"
    return OutOfOrderSequence(
        f"{lane.topic}-{lane.partition}: the records were refused while later ones were stored, by "
        "a leader that had lost what came before; they are definitely not stored",
        hint=f"send them again if their order does not matter{remedy}",
    )


def cut_short() -> ClientClosed:
    """A batch was on its way when a round was cut short, and cannot be sent again."""
    return ClientClosed("the connection was closed: a signal handler raised amid the client's work")


def expired(error: DeadlineExceeded) -> DeliveryExpired:
    """A batch ends for lack of time, and no attempt can have stored it."""
    return DeliveryExpired(error.cause, hint=error.hint)


def outcome_unknown(error: RinglogError) -> DeliveryUnknown:
    """A batch ends with `error`, and nobody has said what became of an attempt."""
    return DeliveryUnknown(
        f"{error.cause}; what became of an attempt is not known",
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
        return f": no answer from broker {lane.sent_to}"
    if lane.waits_for != NO_LEADER:
        return f": they stood behind what was on its way to broker {lane.waits_for}"
    return ""


log = logging.getLogger("ringlog.client")


@dataclass(slots=True)
class _Untold:
    due_ms: int
    records: int = 0
    last: str = ""
    """Not the error itself: once it is raised it holds frames, and with them the producer."""


class FailureLog:
    """One per producer, on its IO thread. Times are of the monotonic clock."""

    def __init__(self) -> None:
        self._untold: dict[tuple[str, type[RinglogError]], _Untold] = {}
        """In the order in which they are due."""

    def note(
        self, topic: str, partition: int, records: int, error: RinglogError, now_ms: int
    ) -> None:
        """So many have failed."""
        untold = self._untold.get((topic, type(error)))
        if untold is None:
            self._untold[topic, type(error)] = _Untold(now_ms + EVERY_MS)
            text = "%d record(s) to %s-%d (any more are summed up within a minute): %s"
            log.warning(text, records, topic, partition, error)
        else:
            untold.records += records
            untold.last = str(error)

    def tell_due(self, now_ms: int) -> int | None:
        """Tell what has waited its minute; returns when to call again, None: after a `note`."""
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
        """The producer ends."""
        left, self._untold = self._untold, {}
        for (topic, _), untold in left.items():
            if untold.records:
                _tell(topic, untold)


def _tell(topic: str, untold: _Untold) -> None:
    log.warning("%d more record(s) to %s, the last of them: %s", untold.records, topic, untold.last)
