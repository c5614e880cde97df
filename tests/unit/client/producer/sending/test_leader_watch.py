"""Tests for how a partition queue reacts to failed, moved and unresponsive leaders."""

from ringlog.client.errors import Busy, NoBrokerReachable, NotLeader, StaleTopic
from ringlog.client.network.requests import ANY_BROKER, LEADER_CHECK_MS, Request
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.network.routing.redirects import MAX_HOPS
from ringlog.client.producer.batching.batch import Batch
from ringlog.client.producer.sending import leader_watch
from ringlog.client.producer.sending.partition_queue import PartitionQueue
from ringlog.client.protocol.messages import ACKS_ALL, InitProducerIdRequest
from tests.unit.client.producer_world import World


def known(*leaders: int, epoch: int) -> MetadataCache:
    world = World()
    world.lead(*leaders, epoch=epoch)
    return world.metadata


def sent(
    queue: PartitionQueue, count: int, *, to: int = 1, epoch: int = 1, at_ms: int = 0
) -> Request:
    """Put batches in flight to a broker in a single request."""
    request = Request(
        ANY_BROKER, InitProducerIdRequest(), timeout_ms=1, on_done=lambda _a, _n: None
    )
    for _ in range(count):
        batch = Batch("t", 0, 4, 0)
        batch.outstanding, batch.request, batch.sent_ms = True, request, at_ms
        queue.in_flight.append(batch)
    queue.sent_to, queue.sent_epoch = to, epoch
    return request


def test_only_routing_errors_trigger_a_leader_lookup() -> None:
    queue = PartitionQueue("t", 0)
    for error, seeks in (
        (NoBrokerReachable("gone"), True),
        (NotLeader("not the leader"), True),
        (Busy("full"), False),
    ):
        leader_watch.record_failure(queue, error, 1)
        assert (queue.needs_leader, queue.failed_broker) == (seeks, 1)


def test_recreated_topic_is_assumed_not_to_know_the_producer() -> None:
    queue = PartitionQueue("t", 0)
    queue.last_ack_ms = 5
    leader_watch.record_failure(queue, StaleTopic("topic recreated"), 1)
    assert queue.last_ack_ms is None


def test_only_a_newer_leader_epoch_resets_the_backoff() -> None:
    queue = PartitionQueue("t", 0)
    for epoch, failures in ((2, 0), (2, 5), (1, 5), (3, 0)):
        queue.failures = 5
        leader_watch.update_leader_epoch(queue, known(2, epoch=epoch), ACKS_ALL)
        assert queue.failures == failures


def test_new_leader_is_assumed_to_know_the_producer_only_with_acks_all() -> None:
    for acks, proven in ((ACKS_ALL, 5), (1, None)):
        queue = PartitionQueue("t", 0)
        queue.last_ack_ms = 5
        leader_watch.update_leader_epoch(queue, known(2, epoch=3), acks)
        assert queue.last_ack_ms == proven


def test_known_new_leader_skips_backoff_up_to_max_hops() -> None:
    queue, cache = PartitionQueue("t", 0), known(2, epoch=2)
    sent(queue, 2)
    first, second = queue.in_flight
    for _ in range(MAX_HOPS):
        leader_watch.record_failure(queue, NoBrokerReachable("gone"), 1)
        assert leader_watch.follow_known_leader(queue, first, NoBrokerReachable("gone"), cache)
        assert leader_watch.follow_known_leader(queue, second, NoBrokerReachable("gone"), cache), (
            "one hop"
        )
    assert not leader_watch.follow_known_leader(queue, first, NoBrokerReachable("gone"), cache)


def test_same_leader_or_no_leader_does_not_skip_backoff() -> None:
    for leader in (1, -1):
        queue = PartitionQueue("t", 0)
        sent(queue, 1)
        leader_watch.record_failure(queue, NoBrokerReachable("gone"), 1)
        cache = known(leader, epoch=2)
        assert not leader_watch.follow_known_leader(
            queue, queue.in_flight[0], NoBrokerReachable("gone"), cache
        )


def test_topics_with_overdue_responses_are_sorted_and_unique() -> None:
    queues = [PartitionQueue(topic, number) for topic in ("u", "t", "s") for number in (0, 1)]
    for queue in queues[:4]:
        sent(queue, 1, at_ms=10)
    assert leader_watch.overdue_topics(queues, 9 + LEADER_CHECK_MS) == ()
    assert leader_watch.overdue_topics(queues, 10 + LEADER_CHECK_MS) == ("t", "u")


def test_overdue_request_is_abandoned_once_a_newer_leader_is_known() -> None:
    queue = PartitionQueue("t", 0)
    request = sent(queue, 3)
    late_ms = LEADER_CHECK_MS
    assert leader_watch.abandoned_requests(queue, known(2, epoch=2), late_ms - 1) == []
    assert leader_watch.abandoned_requests(queue, known(2, epoch=2), late_ms) == [request]
    assert leader_watch.abandoned_requests(queue, known(2, epoch=1), late_ms) == [], "stale epoch"
    assert leader_watch.abandoned_requests(queue, known(1, epoch=2), late_ms) == [], (
        "same broker re-elected"
    )
    assert leader_watch.abandoned_requests(queue, known(-1, epoch=2), late_ms) == [], (
        "no leader yet"
    )
    queue.in_flight[0].outstanding = False
    assert leader_watch.abandoned_requests(queue, known(2, epoch=2), late_ms) == [request]
