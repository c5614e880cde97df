"""Decide how a partition queue reacts when its leader fails, moves or stops responding.

- After a leader fails, the producer keeps refreshing metadata until it learns of another one. A
  batch therefore waits only for the election, not for its whole backoff.
- Backoff ends as soon as a different broker is known to lead. A newer leader epoch resets the
  backoff, since the failures belonged to the old leader.
- A request is abandoned when it is `LEADER_CHECK_MS` old and another broker leads in a newer epoch.
  The old leader cannot commit anything more, and the new one recognizes duplicates.

See section 8 of the Raft paper for how clients find the leader.
"""

from collections.abc import Iterable

from ringlog.client.errors import BrokerError, RinglogError, StaleTopic
from ringlog.client.network.requests import LEADER_CHECK_MS, AtLeader, Request
from ringlog.client.network.routing.metadata import NO_EPOCH, NO_LEADER, MetadataCache
from ringlog.client.network.routing.redirects import MAX_HOPS, apply_redirect
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending.partition_queue import PartitionQueue
from ringlog.client.protocol.messages import ACKS_ALL


def follow_redirect(
    queue: PartitionQueue,
    batch: Batch,
    error: RinglogError,
    broker_id: int,
    metadata: MetadataCache,
) -> bool:
    """Apply the leader hint in a broker's error. Return True to retry without backoff."""
    route = AtLeader(queue.topic, queue.partition)
    is_known = apply_redirect(metadata, route, error, refused_by=broker_id)
    return is_known and _count_redirect(queue, batch, error)


def follow_known_leader(
    queue: PartitionQueue, batch: Batch, error: RinglogError, metadata: MetadataCache
) -> bool:
    """Return True to retry without backoff because the metadata already names a new leader."""
    return (
        queue.needs_leader and has_moved(queue, metadata) and _count_redirect(queue, batch, error)
    )


def _count_redirect(queue: PartitionQueue, batch: Batch, error: RinglogError) -> bool:
    if batch is queue.in_flight[0]:
        # Count one redirect, however many later batches were rejected along with the first.
        queue.redirects += 1
    queue.last_error = error
    return queue.redirects <= MAX_HOPS


def has_moved(queue: PartitionQueue, metadata: MetadataCache) -> bool:
    """Return True if the leader is now a different broker from the one that last failed."""
    leader = metadata.leader(queue.topic, queue.partition)
    return queue.failed_broker != NO_LEADER and leader not in {NO_LEADER, queue.failed_broker}


def record_failure(queue: PartitionQueue, error: RinglogError, broker_id: int) -> None:
    """Record a retriable failure of a request to `broker_id`."""
    queue.failed_broker = broker_id
    queue.needs_leader = not isinstance(error, BrokerError) or error.refresh_metadata
    if isinstance(error, StaleTopic):
        # A recreated topic has no producer state.
        queue.last_ack_ms = None


def update_leader_epoch(queue: PartitionQueue, metadata: MetadataCache, acks: int) -> None:
    """Update the queue's state if the leader epoch has advanced or the topic was recreated."""
    view = metadata.topic(queue.topic)
    if view is not None and view.topic_uuid != queue.topic_uuid:
        if queue.topic_uuid:
            # A recreated topic has no producer state, and its leader epochs start again.
            queue.last_ack_ms, queue.leader_epoch = None, NO_EPOCH
        if not queue.awaits_response:
            # Not earlier: a late acknowledgement from the old topic must be discounted too.
            queue.topic_uuid = view.topic_uuid
    epoch = metadata.leader_epoch(queue.topic, queue.partition)
    if epoch > queue.leader_epoch:
        queue.leader_epoch = epoch
        queue.failures = 0
        if acks != ACKS_ALL:
            # The new leader may lack batches that the old one acknowledged before replicating.
            queue.last_ack_ms = None


def forget_old_site(queue: PartitionQueue, refused: Batch, metadata: MetadataCache) -> None:
    """Clear the doubt about in-flight batches if a promoted site finds a gap before the oldest.

    The missing batches were never mirrored, so neither were these, and the promoted site can never
    accept their sequence numbers. They can therefore be renumbered without creating duplicates.
    """
    if refused is queue.in_flight[0] and queue.site_moves != metadata.site_moves:
        for batch in queue.in_flight:
            batch.outcome_unknown = False


def overdue_topics(queues: Iterable[PartitionQueue], now_ms: int) -> tuple[str, ...]:
    """Return the topics that have a batch whose response is overdue."""
    late = {queue.topic for queue in queues if _oldest_ms(queue, now_ms) >= LEADER_CHECK_MS}
    return tuple(sorted(late))


def abandoned_requests(
    queue: PartitionQueue, metadata: MetadataCache, now_ms: int
) -> list[Request]:
    """Return the overdue requests that were sent to a leader that has since been replaced."""
    leader = metadata.leader(queue.topic, queue.partition)
    epoch = metadata.leader_epoch(queue.topic, queue.partition)
    if leader == NO_LEADER or epoch <= queue.sent_epoch or leader == queue.sent_to:
        return []
    if _oldest_ms(queue, now_ms) < LEADER_CHECK_MS:
        return []
    requests = [batch.request for batch in queue.in_flight if batch.outstanding]
    return list({id(one): one for one in requests if one is not None}.values())


def _oldest_ms(queue: PartitionQueue, now_ms: int) -> int:
    """Return the age of the oldest request that awaits a response, or -1 if there is none."""
    sent = [batch.sent_ms for batch in queue.in_flight if batch.outstanding]
    return now_ms - min(sent) if sent else -1
