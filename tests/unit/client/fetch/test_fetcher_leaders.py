"""Tests for `LeaderTracker`. `test_fetcher_redirects.py` tests it as part of a fetcher."""

from ringlog.client.errors import Busy, NoBrokerReachable, NotLeader
from ringlog.client.fetch.fetcher import LeaderTracker, backoff_over
from ringlog.client.fetch.partition_state import FetchState
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.network.routing.redirects import MAX_HOPS
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import metadata_of

MOVED = NotLeader("not the leader", broker_id=2, endpoint="broker2:1", leader_epoch=2)


def asked_of(broker_id: int) -> FetchState:
    """Return a partition whose last request went to a broker.

    According to `metadata_of`, its leader is broker 0 in epoch 1.
    """
    state = FetchState(TopicPartition("t", 0))
    state.start_at(0)
    state.fetching, state.request_broker, state.request_epoch = True, broker_id, 1
    return state


def test_redirects_and_invalidations_are_applied_by_update_metadata() -> None:
    leaders, state, metadata = LeaderTracker(), asked_of(0), metadata_of(1)
    leaders.on_error(state, MOVED)
    assert leaders.find(state, metadata) == 0
    leaders.update_metadata(metadata)
    assert (leaders.find(state, metadata), leaders.stale_topics) == (2, set())
    leaders.invalidate("t")
    leaders.update_metadata(metadata)
    assert isinstance(leaders.find(state, metadata), NotLeader)


def test_only_routing_errors_refresh_the_metadata() -> None:
    leaders = LeaderTracker()
    leaders.on_error(asked_of(0), Busy("full"))
    assert leaders.stale_topics == set()
    leaders.on_error(asked_of(0), NoBrokerReachable("cut"))
    assert leaders.stale_topics == {"t"}


def test_a_topic_is_looked_up_again_until_a_leader_is_found() -> None:
    leaders, state = LeaderTracker(), asked_of(0)
    for metadata, stale in [(MetadataCache(), {"t"}), (metadata_of(1), set())]:
        leaders.find(state, metadata)
        assert leaders.stale_topics == stale
        leaders.stale_topics.clear()
        leaders.refresh_leaderless([state])
        assert leaders.stale_topics == stale
        leaders.stale_topics.clear()


def test_overdue_request_is_abandoned_only_for_a_newer_leader_on_another_broker() -> None:
    leaders, metadata = LeaderTracker(), metadata_of(1)
    assert not leaders.abandon_if_moved(asked_of(1), metadata), "no newer leader"
    metadata.redirect("t", 0, 2, "broker2:1", 2, refused_by=0)
    assert not leaders.abandon_if_moved(asked_of(2), metadata), "the same broker"
    state = asked_of(0)
    assert leaders.abandon_if_moved(state, metadata)
    assert not state.fetching


def test_only_a_new_leader_cuts_backoff_short_up_to_max_hops() -> None:
    same, other, metadata = asked_of(0), asked_of(1), metadata_of(1)
    same.not_before_ms = other.not_before_ms = 100
    assert not backoff_over(same, 99, metadata)
    assert sum(backoff_over(other, 99, metadata) for _ in range(MAX_HOPS + 2)) == MAX_HOPS
    assert backoff_over(other, 100, metadata)
    assert backoff_over(other, 99, metadata), "a full backoff resets the redirect count"
