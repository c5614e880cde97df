"""What is said of records that did not get through.

Owns the words, and which of several reasons is the one to name. Must not know when a batch ends.

Invariants:
    DE1 A partition that nobody leads is named with what a broker says of it: that tells more than
        the connection that failed.
"""

from ringlog.client.batch import Batch
from ringlog.client.errors import (
    ClientClosed,
    DeadlineExceeded,
    DeliveryExpired,
    DeliveryUnknown,
    OutOfOrderSequence,
    RinglogError,
)
from ringlog.client.lane import Lane
from ringlog.client.messages import ACKS_ALL
from ringlog.client.metadata import NO_LEADER, MetadataCache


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
