"""Decide how a partition queue reacts when its leader fails, moves or stops responding.

- After a leader fails, the producer keeps refreshing metadata until it learns of another one. A
  batch therefore waits only for the election, not for its whole backoff.
- Backoff ends as soon as a different broker is known to lead. A newer leader epoch resets the
  backoff, since the failures belonged to the old leader.
- A request is abandoned when it is `PATIENCE_MS` old and another broker leads in a newer epoch. The
  old leader cannot commit anything more, and the new one recognizes duplicates.

See section 8 of the Raft paper for how clients find the leader.
"""

from collections.abc import Iterable

from ringlog.client.errors import BrokerError, RinglogError, StaleTopic
from ringlog.client.network.metadata import NO_EPOCH, NO_LEADER, MetadataCache
from ringlog.client.network.redirects import MAX_HOPS, learn
from ringlog.client.network.requests import PATIENCE_MS, AtLeader, Request
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.partition_queue import Lane
from ringlog.client.protocol.messages import ACKS_ALL


def follows(
    lane: Lane, batch: Batch, error: RinglogError, broker_id: int, metadata: MetadataCache
) -> bool:
    """Apply the leader hint in a broker's error. Return True to retry without backoff."""
    route = AtLeader(lane.topic, lane.partition)
    is_known = learn(metadata, route, error, refused_by=broker_id)
    return is_known and _hops(lane, batch, error)


def goes_on(lane: Lane, batch: Batch, error: RinglogError, metadata: MetadataCache) -> bool:
    """Return True to retry without backoff because the metadata already names a new leader."""
    return lane.seeks_leader and has_moved(lane, metadata) and _hops(lane, batch, error)


def _hops(lane: Lane, batch: Batch, error: RinglogError) -> bool:
    if batch is lane.in_flight[0]:
        # Count one redirect, however many later batches were rejected along with the first.
        lane.hops += 1
    lane.last_error = error
    return lane.hops <= MAX_HOPS


def has_moved(lane: Lane, metadata: MetadataCache) -> bool:
    """Return True if the leader is now a different broker from the one that last failed."""
    leader = metadata.leader(lane.topic, lane.partition)
    return lane.refused_by != NO_LEADER and leader not in {NO_LEADER, lane.refused_by}


def note_failure(lane: Lane, error: RinglogError, broker_id: int) -> None:
    """Record a retriable failure of a request to `broker_id`."""
    lane.refused_by = broker_id
    lane.seeks_leader = not isinstance(error, BrokerError) or error.refresh_metadata
    if isinstance(error, StaleTopic):
        # A recreated topic has no producer state.
        lane.proven_ms = None


def note_epoch(lane: Lane, metadata: MetadataCache, acks: int) -> None:
    """Update the queue's state if the leader epoch has advanced or the topic was recreated."""
    view = metadata.topic(lane.topic)
    if view is not None and view.topic_uuid != lane.topic_uuid:
        if lane.topic_uuid:
            # A recreated topic has no producer state, and its leader epochs start again.
            lane.proven_ms, lane.leader_epoch = None, NO_EPOCH
        if not lane.awaits_answer:
            # Not earlier: a late acknowledgement from the old topic must be discounted too.
            lane.topic_uuid = view.topic_uuid
    epoch = metadata.leader_epoch(lane.topic, lane.partition)
    if epoch > lane.leader_epoch:
        lane.leader_epoch = epoch
        lane.failures = 0
        if acks != ACKS_ALL:
            # The new leader may lack batches that the old one acknowledged before replicating.
            lane.proven_ms = None


def late_topics(lanes: Iterable[Lane], now_ms: int) -> tuple[str, ...]:
    """Return the topics that have a batch whose response is overdue."""
    late = {lane.topic for lane in lanes if _oldest_ms(lane, now_ms) >= PATIENCE_MS}
    return tuple(sorted(late))


def given_up(lane: Lane, metadata: MetadataCache, now_ms: int) -> list[Request]:
    """Return the overdue requests that were sent to a leader that has since been replaced."""
    leader = metadata.leader(lane.topic, lane.partition)
    epoch = metadata.leader_epoch(lane.topic, lane.partition)
    if leader == NO_LEADER or epoch <= lane.sent_epoch or leader == lane.sent_to:
        return []
    if _oldest_ms(lane, now_ms) < PATIENCE_MS:
        return []
    carriers = [batch.carrier for batch in lane.in_flight if batch.outstanding]
    return list({id(one): one for one in carriers if one is not None}.values())


def _oldest_ms(lane: Lane, now_ms: int) -> int:
    """Return the age of the oldest request that awaits a response, or -1 if there is none."""
    sent = [batch.sent_ms for batch in lane.in_flight if batch.outstanding]
    return now_ms - min(sent) if sent else -1
