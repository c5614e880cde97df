"""Tests for the routing of fetches when leaders move or fail."""

import random

from ringlog.client.errors import LeaderNotAvailable, NoBrokerReachable
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.requests import LeaderRequest
from ringlog.client.network.routing.redirects import MAX_HOPS
from ringlog.client.protocol.messages import (
    BrokerEndpoint,
    FetchRequest,
    ListOffsetsRequest,
    MetadataResponse,
    PartitionMetadata,
    TopicMetadata,
)
from tests.unit.client.fetch_world import UUID, FetchWorld

BROKERS = [BrokerEndpoint(number, f"broker{number}:1") for number in range(3)]


def fetching(*numbers: int) -> FetchWorld:
    """Set up t-0 on broker 0 and t-1 on broker 1, each with a position and unread batches."""
    world = FetchWorld(2)
    for number in numbers:
        world.leader.append(number, 4)
    learn(world)
    world.assign(*numbers)
    world.exchange(1)
    return world


def learn(world: FetchWorld, error: LeaderNotAvailable | None = None) -> None:
    """Update the metadata with the actual leaders. With `error`, t-0 has no leader."""
    rows = [
        PartitionMetadata(number, *led[-1], [0, 1])
        for number, led in enumerate(world.leader.leader_history)
    ]
    if error is not None:
        rows[0].leader, rows[0].error = -1, error.info()
    world.metadata.apply(MetadataResponse("c", 0, BROKERS, [TopicMetadata("t", UUID, rows)]))


def now(world: FetchWorld) -> list[LeaderRequest]:
    """Return the requests that are due without advancing the clock."""
    return world.fetcher.build_requests(world.now_ms, world.metadata)


def test_moved_partition_is_fetched_from_the_new_leader_immediately() -> None:
    world = fetching(0)
    world.leader.move(0, 2)
    world.reply(world.only_request())
    (request,) = now(world)
    assert (request.broker_id, request.states) == (2, [world.partition_state()])
    assert world.fetcher.stale_topics == set()
    world.reply(request)
    assert world.offsets() == [0, 1, 2, 3]
    assert world.partition_state().current_error is None


def test_offset_lookup_follows_a_redirect() -> None:
    world = FetchWorld(1)
    world.leader.append(0, 4)
    learn(world)
    world.leader.move(0, 2)
    world.assign(0)
    world.reply(world.only_request())
    (look,) = now(world)
    assert look.broker_id == 2
    assert isinstance(look.body, ListOffsetsRequest)
    world.reply(look)
    (fetch,) = now(world)
    assert isinstance(fetch.body, FetchRequest)
    world.reply(fetch)
    assert world.offsets() == [0, 1, 2, 3]


def test_redirect_affects_only_the_moved_partition() -> None:
    world = fetching(0, 1)
    world.leader.move(1, 0)
    learn(world)
    world.leader.move(0, 2)
    (both,) = world.due_requests()
    assert both.broker_id == 0
    world.reply(both)
    (moved,) = [one for one in now(world) if world.partition_state(0) in one.states]
    assert (moved.broker_id, moved.states) == (2, [world.partition_state(0)])
    assert world.partition_state(1).chunks, "the other partition keeps its data"


def test_redirect_loop_backs_off_after_max_hops() -> None:
    world = fetching(0)
    for _ in range(3):
        asked_at_once = 0
        due = world.due_requests()
        while due:
            asked_at_once += 1
            world.leader.leader_history[0] = [(1 - due[0].broker_id, 1)]
            world.reply(due[0])
            due = now(world)
        assert asked_at_once == 1 + MAX_HOPS
    assert world.fetcher.next_deadline_ms(world.now_ms) is not None
    (again,) = world.due_requests()
    world.leader.leader_history[0] = [(again.broker_id, 1)]
    world.reply(again)
    assert world.offsets() == [0, 1, 2, 3]


def test_stale_redirect_is_ignored_and_refreshes_metadata() -> None:
    world = fetching(0)
    world.leader.leader_history[0] += [(0, 2), (0, 3)]
    learn(world)
    request = world.only_request()
    world.leader.leader_history[0] = [(1, 2)]
    world.reply(request)
    assert now(world) == []
    assert world.fetcher.stale_topics == {"t"}
    assert world.only_request().broker_id == 0


def test_not_leader_without_a_hint_refreshes_metadata() -> None:
    world = fetching(0)
    request = world.only_request()
    world.leader.leader_history[0] = [(-1, 1)]
    world.reply(request)
    assert now(world) == []
    assert world.fetcher.stale_topics == {"t"}


def test_new_leader_in_the_metadata_ends_the_backoff() -> None:
    world = fetching(0)
    world.refuse(world.only_request(), NoBrokerReachable("broker0:1: connection refused"))
    assert now(world) == []
    world.leader.move(0, 1)
    learn(world)
    (request,) = now(world)
    assert request.broker_id == 1


def test_dead_or_hung_leader_does_not_block_other_partitions() -> None:
    world = fetching(0, 1)
    silent, living = world.due_requests()
    assert (silent.broker_id, living.broker_id) == (0, 1)
    world.reply(living)
    for _ in range(10):
        world.leader.append(1, 3)
        for request in now(world):
            assert request.states == [world.partition_state(1)]
            world.reply(request)
        assert {record.partition for record in world.take()} == {1}
    world.refuse(silent, NoBrokerReachable("broker0:1: connection refused"))
    for _ in range(10):
        world.leader.append(1, 3)
        for request in now(world):
            assert request.states == [world.partition_state(1)]
            world.reply(request)
        assert len(world.take()) >= 3


def test_offline_leader_appears_in_health_and_reading_resumes_on_its_return() -> None:
    world = fetching(0)
    world.refuse(world.only_request(), NoBrokerReachable("broker0:1: connection refused"))
    away = LeaderNotAvailable("broker 0 holds t-0 and is unreachable", hint="start broker 0")
    learn(world, away)
    world.now_ms += 2_000
    assert now(world) == []
    health = health_of(world.fetcher.states.values(), None, 0)
    assert (health.state, health.hint) == ("waiting", "start broker 0")
    assert "broker 0 holds t-0 and is unreachable" in health.why
    assert world.fetcher.stale_topics == {"t"}
    learn(world)
    (request,) = now(world)
    world.reply(request)
    assert world.offsets() == [0, 1, 2, 3]
    assert health_of(world.fetcher.states.values(), None, 0).state == "ok"


def test_fetcher_reaches_the_leader_despite_arbitrary_redirects() -> None:
    for seed in range(50):
        draw = random.Random(seed)
        world = fetching(0)
        for broker_id in (1, 2, 1):
            world.leader.move(0, broker_id)
        for _ in range(10):
            for request in world.due_requests():
                world.reply(request, world.leader.answer(request, draw))
            if world.fetcher.stale_topics:
                learn(world)
                world.fetcher.stale_topics.clear()
        assert world.offsets() == [0, 1, 2, 3]
