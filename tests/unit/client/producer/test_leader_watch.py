"""Tests for how a partition queue reacts to failed, moved and unresponsive leaders."""

from ringlog.client.errors import Busy, NoBrokerReachable, NotLeader, StaleTopic
from ringlog.client.network.metadata import MetadataCache
from ringlog.client.network.redirects import MAX_HOPS
from ringlog.client.network.requests import ANY_BROKER, PATIENCE_MS, Request
from ringlog.client.producer import leader_watch
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.partition_queue import Lane
from ringlog.client.protocol.messages import ACKS_ALL, InitProducerIdRequest
from tests.unit.client.producer_world import World


def known(*leaders: int, epoch: int) -> MetadataCache:
    world = World()
    world.lead(*leaders, epoch=epoch)
    return world.metadata


def sent(lane: Lane, count: int, *, to: int = 1, epoch: int = 1, at_ms: int = 0) -> Request:
    """Put batches in flight to a broker in a single request."""
    carrier = Request(
        ANY_BROKER, InitProducerIdRequest(), timeout_ms=1, on_done=lambda _a, _n: None
    )
    for _ in range(count):
        batch = Batch("t", 0, 4, 0)
        batch.outstanding, batch.carrier, batch.sent_ms = True, carrier, at_ms
        lane.in_flight.append(batch)
    lane.sent_to, lane.sent_epoch = to, epoch
    return carrier


def test_only_routing_errors_trigger_a_leader_lookup() -> None:
    lane = Lane("t", 0)
    for error, seeks in (
        (NoBrokerReachable("gone"), True),
        (NotLeader("ask another"), True),
        (Busy("full"), False),
    ):
        leader_watch.note_failure(lane, error, 1)
        assert (lane.seeks_leader, lane.refused_by) == (seeks, 1)


def test_recreated_topic_is_assumed_not_to_know_the_producer() -> None:
    lane = Lane("t", 0)
    lane.proven_ms = 5
    leader_watch.note_failure(lane, StaleTopic("made again"), 1)
    assert lane.proven_ms is None


def test_only_a_newer_leader_epoch_resets_the_backoff() -> None:
    lane = Lane("t", 0)
    for epoch, failures in ((2, 0), (2, 5), (1, 5), (3, 0)):
        lane.failures = 5
        leader_watch.note_epoch(lane, known(2, epoch=epoch), ACKS_ALL)
        assert lane.failures == failures


def test_new_leader_is_assumed_to_know_the_producer_only_with_acks_all() -> None:
    for acks, proven in ((ACKS_ALL, 5), (1, None)):
        lane = Lane("t", 0)
        lane.proven_ms = 5
        leader_watch.note_epoch(lane, known(2, epoch=3), acks)
        assert lane.proven_ms == proven


def test_known_new_leader_skips_backoff_up_to_max_hops() -> None:
    lane, cache = Lane("t", 0), known(2, epoch=2)
    sent(lane, 2)
    first, second = lane.in_flight
    for _ in range(MAX_HOPS):
        leader_watch.note_failure(lane, NoBrokerReachable("gone"), 1)
        assert leader_watch.goes_on(lane, first, NoBrokerReachable("gone"), cache)
        assert leader_watch.goes_on(lane, second, NoBrokerReachable("gone"), cache), "one hop"
    assert not leader_watch.goes_on(lane, first, NoBrokerReachable("gone"), cache)


def test_same_leader_or_no_leader_does_not_skip_backoff() -> None:
    for leader in (1, -1):
        lane = Lane("t", 0)
        sent(lane, 1)
        leader_watch.note_failure(lane, NoBrokerReachable("gone"), 1)
        cache = known(leader, epoch=2)
        assert not leader_watch.goes_on(lane, lane.in_flight[0], NoBrokerReachable("gone"), cache)


def test_topics_with_overdue_responses_are_sorted_and_unique() -> None:
    lanes = [Lane(topic, number) for topic in ("u", "t", "s") for number in (0, 1)]
    for lane in lanes[:4]:
        sent(lane, 1, at_ms=10)
    assert leader_watch.late_topics(lanes, 9 + PATIENCE_MS) == ()
    assert leader_watch.late_topics(lanes, 10 + PATIENCE_MS) == ("t", "u")


def test_overdue_request_is_abandoned_once_a_newer_leader_is_known() -> None:
    lane = Lane("t", 0)
    carrier = sent(lane, 3)
    late_ms = PATIENCE_MS
    assert leader_watch.given_up(lane, known(2, epoch=2), late_ms - 1) == []
    assert leader_watch.given_up(lane, known(2, epoch=2), late_ms) == [carrier]
    assert leader_watch.given_up(lane, known(2, epoch=1), late_ms) == [], "stale epoch"
    assert leader_watch.given_up(lane, known(1, epoch=2), late_ms) == [], "same broker re-elected"
    assert leader_watch.given_up(lane, known(-1, epoch=2), late_ms) == [], "no leader yet"
    lane.in_flight[0].outstanding = False
    assert leader_watch.given_up(lane, known(2, epoch=2), late_ms) == [carrier]
