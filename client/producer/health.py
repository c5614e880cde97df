"""What a producer says of itself.

Owns the judgement over batches that have not ended, and over the last one that ended badly. Must
not know threads or requests: it only reads, and may be asked while others write.

Invariants:
    PH1 `ok` is said only when every batch gets on as far as is known.
    PH2 What a batch ended badly for is said until another one gets through: who sends seldom has
        none under way when asked. Not so where the records were at fault: others may get through.
    PH3 After a minute without another failure that is no news any more: where traffic is kept away
        by it, nothing could get through and end it.
    PH4 A full disk is `stuck`, though records are sent again: somebody has to make room. It is said
        before whatever only waits.
    PH5 Trouble dates from the beginning of its outage, not from the batch that has it now.
"""

from collections.abc import Iterable, Mapping

from ringlog.client.errors import (
    BatchTooLarge,
    DeadlineExceeded,
    DiskFull,
    InvalidTimestamp,
    LeaderNotAvailable,
    RecordTooLarge,
    RinglogError,
)
from ringlog.client.health import Health
from ringlog.client.network.metadata import NO_LEADER, MetadataCache
from ringlog.client.network.requests import PATIENCE_MS
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.partition_queue import Lane

_NOBODY = "no broker gives a producer id: look at `ringlog cluster status`"

_OF_THE_RECORDS = (BatchTooLarge, InvalidTimestamp, RecordTooLarge)


def producer_health(
    batches: Iterable[Batch],
    lanes: Mapping[tuple[str, int], Lane],
    metadata: MetadataCache,
    now_ms: int,
    otherwise: Health,
) -> Health:
    """Judge what is under way: the worst, then the oldest. Times are of the monotonic clock.

    Args:
        batches: those that have not ended.
        lanes: their partitions.
        metadata: who leads them.
        now_ms: the time.
        otherwise: what is said when all of them get on.
    """
    found: dict[Lane, Health] = {}
    for batch in batches:
        lane = lanes.get((batch.topic, batch.partition))
        if lane is None or lane in found:
            continue
        if (trouble := _trouble(batch, lane, metadata, now_ms)) is not None:
            found[lane] = lane.outage.dated(_health(state_of(trouble), batch, trouble))
    return min(
        found.values(), key=lambda one: (one.state != "stuck", one.since_ms), default=otherwise
    )


def state_of(trouble: RinglogError) -> str:
    """What it means that records are held up by something that is tried again (PH4)."""
    return "stuck" if isinstance(trouble, DiskFull) else "waiting"


def health_after(
    batch: Batch, error: RinglogError, lane: Lane, metadata: MetadataCache, now_ms: int
) -> Health | None:
    """What the bad end of a batch says of those to come (PH2); None: nothing."""
    if isinstance(error, _OF_THE_RECORDS):
        return None
    if isinstance(error, DeadlineExceeded):
        trouble = _trouble(batch, lane, metadata, now_ms) or error
        return _health(state_of(trouble), batch, trouble)
    return _health("waiting" if error.retriable else "stuck", batch, error)


def _health(state: str, batch: Batch, trouble: RinglogError) -> Health:
    why = f"{batch.topic}-{batch.partition}: {trouble.cause}"
    return Health(state, batch.opened_ms, why, trouble.hint)


def _trouble(batch: Batch, lane: Lane, metadata: MetadataCache, now_ms: int) -> RinglogError | None:
    if metadata.leader(batch.topic, batch.partition) == NO_LEADER:
        known = metadata.trouble(batch.topic, batch.partition) or lane.last_error
        return known or LeaderNotAvailable("no leader is known", hint="it is looked up again")
    if (error := lane.trouble(now_ms)) is not None:
        return error
    if batch.sent_ms < 0:  # `place` comes a moment before it, and another thread may ask then
        waited_ms = now_ms - batch.opened_ms
        if lane.in_flight or waited_ms < PATIENCE_MS:
            return None
        if (broker_id := lane.waits_for) != NO_LEADER:
            return DeadlineExceeded(
                f"for {waited_ms} ms behind what is on its way to broker {broker_id}",
                hint="the link to it is slow, or that broker hangs",
            )
        return DeadlineExceeded(f"nothing could be sent for {waited_ms} ms", hint=_NOBODY)
    waited_ms = now_ms - batch.sent_ms
    if waited_ms < PATIENCE_MS:
        return None
    if lane.awaits_connection:
        return DeadlineExceeded(
            f"no connection to broker {lane.sent_to} for {waited_ms} ms",
            hint="the reason is known when this attempt ends, within connect_timeout_ms",
        )
    return DeadlineExceeded(
        f"no answer from broker {lane.sent_to} for {waited_ms} ms",
        hint="it is sent again once the connection ends, or another broker leads",
    )
