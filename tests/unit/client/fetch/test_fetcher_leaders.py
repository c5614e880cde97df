"""Tests for `LeaderTracker`. `test_fetcher_redirects.py` tests it as part of a fetcher."""

from ringlog.client.errors import Busy, NoBrokerReachable, NotLeader
from ringlog.client.fetch.fetcher import Leaders, ends_pause
from ringlog.client.fetch.partition_state import Slot
from ringlog.client.network.metadata import MetadataCache
from ringlog.client.network.redirects import MAX_HOPS
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import metadata_of

MOVED = NotLeader("ask another", broker_id=2, endpoint="broker2:1", leader_epoch=2)


def asked_of(broker_id: int) -> Slot:
    """Return a partition whose last request went to a broker.

    According to `metadata_of`, its leader is broker 0 in epoch 1.
    """
    slot = Slot(TopicPartition("t", 0))
    slot.start_at(0)
    slot.fetching, slot.asked_of, slot.asked_epoch = True, broker_id, 1
    return slot


def test_redirects_and_invalidations_are_applied_by_update_metadata() -> None:
    leaders, slot, metadata = Leaders(), asked_of(0), metadata_of(1)
    leaders.on_error(slot, MOVED)
    assert leaders.find(slot, metadata) == 0
    leaders.correct(metadata)
    assert (leaders.find(slot, metadata), leaders.stale_topics) == (2, set())
    leaders.doubt("t")
    leaders.correct(metadata)
    assert isinstance(leaders.find(slot, metadata), NotLeader)


def test_only_routing_errors_refresh_the_metadata() -> None:
    leaders = Leaders()
    leaders.on_error(asked_of(0), Busy("full"))
    assert leaders.stale_topics == set()
    leaders.on_error(asked_of(0), NoBrokerReachable("cut"))
    assert leaders.stale_topics == {"t"}


def test_a_topic_is_looked_up_again_until_a_leader_is_found() -> None:
    leaders, slot = Leaders(), asked_of(0)
    for metadata, stale in [(MetadataCache(), {"t"}), (metadata_of(1), set())]:
        leaders.find(slot, metadata)
        assert leaders.stale_topics == stale
        leaders.stale_topics.clear()
        leaders.ask_again([slot])
        assert leaders.stale_topics == stale
        leaders.stale_topics.clear()


def test_overdue_request_is_abandoned_only_for_a_newer_leader_on_another_broker() -> None:
    leaders, metadata = Leaders(), metadata_of(1)
    assert not leaders.gives_up(asked_of(1), metadata), "no newer leader"
    metadata.redirect("t", 0, 2, "broker2:1", 2, refused_by=0)
    assert not leaders.gives_up(asked_of(2), metadata), "the same broker"
    slot = asked_of(0)
    assert leaders.gives_up(slot, metadata)
    assert not slot.fetching


def test_only_a_new_leader_cuts_backoff_short_up_to_max_hops() -> None:
    same, other, metadata = asked_of(0), asked_of(1), metadata_of(1)
    same.not_before_ms = other.not_before_ms = 100
    assert not ends_pause(same, 99, metadata)
    assert sum(ends_pause(other, 99, metadata) for _ in range(MAX_HOPS + 2)) == MAX_HOPS
    assert ends_pause(other, 100, metadata)
    assert ends_pause(other, 99, metadata), "a full backoff resets the redirect count"
