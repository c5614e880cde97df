"""Derive a producer's health from its pending batches and its last failure.

- The state is `ok` only if no pending batch is known to have a problem.
- A failed delivery is reported until another one succeeds, because a producer that rarely sends
  usually has nothing pending. Errors caused by the record itself are not reported.
- A failure is forgotten after a minute. Otherwise an application that gets no traffic while it is
  unhealthy could never recover.
- A full disk is `stuck` even though the records are retried, because an operator has to act.
- `since_ms` is the start of the outage, not the time of the batch that is affected now.

These functions only read state, and may run while the I/O thread changes it.
"""

from collections.abc import Iterable, Mapping

from ringlog.client.errors import (
    BatchTooLarge,
    DeadlineExceeded,
    DiskFull,
    InvalidRecord,
    InvalidTimestamp,
    LeaderNotAvailable,
    RecordTooLarge,
    RinglogError,
)
from ringlog.client.health import Health
from ringlog.client.network.requests import LEADER_CHECK_MS
from ringlog.client.network.routing.metadata import NO_LEADER, MetadataCache
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.partition_queue import PartitionQueue

_NO_PRODUCER_ID_HINT = "no broker has assigned a producer id; check `ringlog cluster status`"

_RECORD_ERRORS = (BatchTooLarge, InvalidRecord, InvalidTimestamp, RecordTooLarge)


def producer_health(
    batches: Iterable[Batch],
    queues: Mapping[tuple[str, int], PartitionQueue],
    metadata: MetadataCache,
    now_ms: int,
    otherwise: Health,
) -> Health:
    """Return the most severe problem among the pending batches, the oldest in case of a tie.

    Args:
        batches: The pending batches.
        queues: The partition queues, by topic and partition.
        metadata: The cached partition leaders.
        now_ms: Monotonic time.
        otherwise: The result if no batch has a problem.
    """
    found: dict[PartitionQueue, Health] = {}
    for batch in batches:
        queue = queues.get((batch.topic, batch.partition))
        if queue is None or queue in found:
            continue
        if (problem := _problem(batch, queue, metadata, now_ms)) is not None:
            found[queue] = queue.outage.backdate(_health(state_of(problem), batch, problem))
    return min(
        found.values(), key=lambda one: (one.state != "stuck", one.since_ms), default=otherwise
    )


def state_of(problem: RinglogError) -> str:
    """Return the health state for an error that the producer is retrying."""
    return "stuck" if isinstance(problem, DiskFull) else "waiting"


def health_after_failure(
    batch: Batch, error: RinglogError, queue: PartitionQueue, metadata: MetadataCache, now_ms: int
) -> Health | None:
    """Return the health to report after a batch fails, or None if its records were the cause."""
    if isinstance(error, _RECORD_ERRORS):
        return None
    if isinstance(error, DeadlineExceeded):
        problem = _problem(batch, queue, metadata, now_ms) or error
        return _health(state_of(problem), batch, problem)
    return _health("waiting" if error.retriable else "stuck", batch, error)


def _health(state: str, batch: Batch, problem: RinglogError) -> Health:
    why = f"{batch.topic}-{batch.partition}: {problem.cause}"
    return Health(state, batch.opened_ms, why, problem.hint)


def _problem(
    batch: Batch, queue: PartitionQueue, metadata: MetadataCache, now_ms: int
) -> RinglogError | None:
    if metadata.leader(batch.topic, batch.partition) == NO_LEADER:
        known = metadata.partition_error(batch.topic, batch.partition) or queue.last_error
        return known or LeaderNotAvailable(
            "no leader is known", hint="the producer is refreshing its metadata"
        )
    if (error := queue.current_error(now_ms)) is not None:
        return error
    if batch.sent_ms < 0:  # not `send_index`, which the I/O thread sets slightly earlier
        waited_ms = now_ms - batch.opened_ms
        if queue.in_flight or waited_ms < LEADER_CHECK_MS:
            return None
        if (broker_id := queue.blocked_on) != NO_LEADER:
            return DeadlineExceeded(
                f"queued for {waited_ms} ms behind earlier requests to broker {broker_id}",
                hint="the network is slow, or the broker is not responding",
            )
        return DeadlineExceeded(
            f"nothing could be sent for {waited_ms} ms", hint=_NO_PRODUCER_ID_HINT
        )
    waited_ms = now_ms - batch.sent_ms
    if waited_ms < LEADER_CHECK_MS:
        return None
    if queue.awaits_connection:
        return DeadlineExceeded(
            f"no connection to broker {queue.sent_to} for {waited_ms} ms",
            hint="the cause will be reported when the connection attempt ends, within "
            "connect_timeout_ms",
        )
    return DeadlineExceeded(
        f"no response from broker {queue.sent_to} for {waited_ms} ms",
        hint="the batch will be retried when the connection closes or the leader changes",
    )
