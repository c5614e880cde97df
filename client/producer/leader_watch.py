"""Lanes whose leader is gone or silent: when they need not wait, and for whom no more.

Owns the judgement, from metadata and time alone. Must not know what is sent, or how a batch ends.

Invariants:
    LW1 A lane whose leader failed wants metadata until another one is known: a batch waits for
        the election, not for its own pause.
    LW2 A pause ends when a leader is known that is not the one that failed. Pauses begin anew
        under a newer epoch: what an older leader did does not count against it.
    LW3 An answer is no longer waited for when it is `PATIENCE_MS` late and the partition has a
        leader of a newer epoch: what the old one has not committed by now it never will, and the
        new one knows what it has.

Source: Raft section 8: a client that finds no leader tries others.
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
    """Whether the lane goes on at another leader at once, as broker `broker_id` says."""
    route = AtLeader(lane.topic, lane.partition)
    is_known = learn(metadata, route, error, refused_by=broker_id)
    return is_known and _hops(lane, batch, error)


def goes_on(lane: Lane, batch: Batch, error: RinglogError, metadata: MetadataCache) -> bool:
    """Whether the lane goes on at another leader at once, as is known already."""
    return lane.seeks_leader and has_moved(lane, metadata) and _hops(lane, batch, error)


def _hops(lane: Lane, batch: Batch, error: RinglogError) -> bool:
    if batch is lane.in_flight[0]:
        # One hop, whatever number of batches behind it was refused as well.
        lane.hops += 1
    lane.last_error = error
    return lane.hops <= MAX_HOPS


def has_moved(lane: Lane, metadata: MetadataCache) -> bool:
    """Whether another broker leads than the one that failed the lane's last attempt."""
    leader = metadata.leader(lane.topic, lane.partition)
    return lane.refused_by != NO_LEADER and leader not in {NO_LEADER, lane.refused_by}


def note_failure(lane: Lane, error: RinglogError, broker_id: int) -> None:
    """An attempt at broker `broker_id` failed with what passes."""
    lane.refused_by = broker_id
    lane.seeks_leader = not isinstance(error, BrokerError) or error.refresh_metadata
    if isinstance(error, StaleTopic):
        # A topic made anew knows nobody.
        lane.proven_ms = None


def note_epoch(lane: Lane, metadata: MetadataCache, acks: int) -> None:
    """See whether the leader is of a newer epoch than the lane knew (LW2), or the topic new."""
    view = metadata.topic(lane.topic)
    if view is not None and view.topic_uuid != lane.topic_uuid:
        if lane.topic_uuid:
            # A topic made anew knows nobody, and counts its epochs from the start.
            lane.proven_ms, lane.leader_epoch = None, NO_EPOCH
        if not lane.awaits_answer:
            # No sooner: what the old one acknowledges proves nothing either.
            lane.topic_uuid = view.topic_uuid
    epoch = metadata.leader_epoch(lane.topic, lane.partition)
    if epoch > lane.leader_epoch:
        lane.leader_epoch = epoch
        lane.failures = 0
        if acks != ACKS_ALL:
            # It may not have what the leader before it has acknowledged alone.
            lane.proven_ms = None


def late_topics(lanes: Iterable[Lane], now_ms: int) -> tuple[str, ...]:
    """Topics with a batch whose answer is late."""
    late = {lane.topic for lane in lanes if _oldest_ms(lane, now_ms) >= PATIENCE_MS}
    return tuple(sorted(late))


def given_up(lane: Lane, metadata: MetadataCache, now_ms: int) -> list[Request]:
    """The requests of the lane that are waited for no longer (LW3)."""
    leader = metadata.leader(lane.topic, lane.partition)
    epoch = metadata.leader_epoch(lane.topic, lane.partition)
    if leader == NO_LEADER or epoch <= lane.sent_epoch or leader == lane.sent_to:
        return []
    if _oldest_ms(lane, now_ms) < PATIENCE_MS:
        return []
    carriers = [batch.carrier for batch in lane.in_flight if batch.outstanding]
    return list({id(one): one for one in carriers if one is not None}.values())


def _oldest_ms(lane: Lane, now_ms: int) -> int:
    """Age of the oldest attempt that is not answered; -1: there is none."""
    sent = [batch.sent_ms for batch in lane.in_flight if batch.outstanding]
    return now_ms - min(sent) if sent else -1
