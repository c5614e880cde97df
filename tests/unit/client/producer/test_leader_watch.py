"""Lanes whose leader is gone or silent: judged from metadata and time."""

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
    """So many batches of one request are under way to a broker."""
    carrier = Request(
        ANY_BROKER, InitProducerIdRequest(), timeout_ms=1, on_done=lambda _a, _n: None
    )
    for _ in range(count):
        batch = Batch("t", 0, 4, 0)
        batch.outstanding, batch.carrier, batch.sent_ms = True, carrier, at_ms
        lane.in_flight.append(batch)
    lane.sent_to, lane.sent_epoch = to, epoch
    return carrier


def test_only_what_a_place_did_makes_a_lane_seek_another() -> None:
    lane = Lane("t", 0)
    for error, seeks in (
        (NoBrokerReachable("gone"), True),
        (NotLeader("ask another"), True),
        (Busy("full"), False),
    ):
        leader_watch.note_failure(lane, error, 1)
        assert (lane.seeks_leader, lane.refused_by) == (seeks, 1)


def test_a_topic_made_anew_knows_nobody() -> None:
    lane = Lane("t", 0)
    lane.proven_ms = 5
    leader_watch.note_failure(lane, StaleTopic("made again"), 1)
    assert lane.proven_ms is None


def test_a_newer_epoch_forgives_and_an_equal_or_older_one_does_not() -> None:
    lane = Lane("t", 0)
    for epoch, failures in ((2, 0), (2, 5), (1, 5), (3, 0)):
        lane.failures = 5
        leader_watch.note_epoch(lane, known(2, epoch=epoch), ACKS_ALL)
        assert lane.failures == failures


def test_only_a_leader_that_acknowledged_alone_leaves_the_next_one_in_doubt() -> None:
    for acks, proven in ((ACKS_ALL, 5), (1, None)):
        lane = Lane("t", 0)
        lane.proven_ms = 5
        leader_watch.note_epoch(lane, known(2, epoch=3), acks)
        assert lane.proven_ms == proven


def test_who_is_known_to_lead_elsewhere_ends_the_pause_at_most_so_often_in_a_row() -> None:
    lane, cache = Lane("t", 0), known(2, epoch=2)
    sent(lane, 2)
    first, second = lane.in_flight
    for _ in range(MAX_HOPS):
        leader_watch.note_failure(lane, NoBrokerReachable("gone"), 1)
        assert leader_watch.goes_on(lane, first, NoBrokerReachable("gone"), cache)
        assert leader_watch.goes_on(lane, second, NoBrokerReachable("gone"), cache), "one hop"
    assert not leader_watch.goes_on(lane, first, NoBrokerReachable("gone"), cache)


def test_the_same_leader_or_none_is_no_place_to_go() -> None:
    for leader in (1, -1):
        lane = Lane("t", 0)
        sent(lane, 1)
        leader_watch.note_failure(lane, NoBrokerReachable("gone"), 1)
        cache = known(leader, epoch=2)
        assert not leader_watch.goes_on(lane, lane.in_flight[0], NoBrokerReachable("gone"), cache)


def test_topics_of_late_answers_are_named_once_in_order() -> None:
    lanes = [Lane(topic, number) for topic in ("u", "t", "s") for number in (0, 1)]
    for lane in lanes[:4]:
        sent(lane, 1, at_ms=10)
    assert leader_watch.late_topics(lanes, 9 + PATIENCE_MS) == ()
    assert leader_watch.late_topics(lanes, 10 + PATIENCE_MS) == ("t", "u")


def test_a_late_request_is_given_up_once_a_newer_leader_is_known() -> None:
    lane = Lane("t", 0)
    carrier = sent(lane, 3)
    late_ms = PATIENCE_MS
    assert leader_watch.given_up(lane, known(2, epoch=2), late_ms - 1) == []
    assert leader_watch.given_up(lane, known(2, epoch=2), late_ms) == [carrier]
    assert leader_watch.given_up(lane, known(2, epoch=1), late_ms) == [], "an older word"
    assert leader_watch.given_up(lane, known(1, epoch=2), late_ms) == [], "led again by itself"
    assert leader_watch.given_up(lane, known(-1, epoch=2), late_ms) == [], "nobody leads yet"
    lane.in_flight[0].outstanding = False
    assert leader_watch.given_up(lane, known(2, epoch=2), late_ms) == [carrier]
