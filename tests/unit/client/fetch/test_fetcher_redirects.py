"""Leaders that move or die: whom the fetcher asks next, when, and what does not wait for them."""

import random

from ringlog.client.errors import LeaderNotAvailable, NoBrokerReachable
from ringlog.client.fetch.health import health_of
from ringlog.client.fetch.requests import Outgoing
from ringlog.client.network.redirects import MAX_HOPS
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
    """Positions are found; broker 0 leads t-0, broker 1 leads t-1; batches wait in both."""
    world = FetchWorld(2)
    for number in numbers:
        world.leader.append(number, 4)
    learn(world)
    world.assign(*numbers)
    world.go_on(1)
    return world


def learn(world: FetchWorld, error: LeaderNotAvailable | None = None) -> None:
    """Metadata says the truth; with `error` that nobody leads t-0."""
    rows = [
        PartitionMetadata(number, *led[-1], [0, 1]) for number, led in enumerate(world.leader.led)
    ]
    if error is not None:
        rows[0].leader, rows[0].error = -1, error.info()
    world.metadata.apply(MetadataResponse("c", 0, BROKERS, [TopicMetadata("t", UUID, rows)]))


def now(world: FetchWorld) -> list[Outgoing]:
    """What is due without any time passing."""
    return world.fetcher.turn(world.now_ms, world.metadata)


def test_a_partition_that_moved_is_asked_for_at_the_new_leader_at_once() -> None:
    world = fetching(0)
    world.leader.move(0, 2)
    world.reply(world.one())
    (request,) = now(world)
    assert (request.broker_id, request.slots) == (2, [world.slot()])
    assert world.fetcher.stale_topics == set()
    world.reply(request)
    assert world.offsets() == [0, 1, 2, 3]
    assert world.slot().trouble is None


def test_a_look_follows_as_well() -> None:
    world = FetchWorld(1)
    world.leader.append(0, 4)
    learn(world)
    world.leader.move(0, 2)
    world.assign(0)
    world.reply(world.one())
    (look,) = now(world)
    assert look.broker_id == 2
    assert isinstance(look.body, ListOffsetsRequest)
    world.reply(look)
    (fetch,) = now(world)
    assert isinstance(fetch.body, FetchRequest)
    world.reply(fetch)
    assert world.offsets() == [0, 1, 2, 3]


def test_only_the_partition_that_moved_goes_elsewhere() -> None:
    world = fetching(0, 1)
    world.leader.move(1, 0)
    learn(world)
    world.leader.move(0, 2)
    (both,) = world.ask()
    assert both.broker_id == 0
    world.reply(both)
    (moved,) = [one for one in now(world) if world.slot(0) in one.slots]
    assert (moved.broker_id, moved.slots) == (2, [world.slot(0)])
    assert world.slot(1).chunks, "what came of the other one is kept"


def test_brokers_that_point_at_each_other_are_asked_in_bounded_turns() -> None:
    world = fetching(0)
    for _ in range(3):
        asked_at_once = 0
        due = world.ask()
        while due:
            asked_at_once += 1
            world.leader.led[0] = [(1 - due[0].broker_id, 1)]
            world.reply(due[0])
            due = now(world)
        assert asked_at_once == 1 + MAX_HOPS
    assert world.fetcher.next_deadline_ms(world.now_ms) is not None
    (again,) = world.ask()
    world.leader.led[0] = [(again.broker_id, 1)]
    world.reply(again)
    assert world.offsets() == [0, 1, 2, 3]


def test_an_older_redirect_is_not_followed_but_looked_into() -> None:
    world = fetching(0)
    world.leader.led[0] += [(0, 2), (0, 3)]
    learn(world)
    request = world.one()
    world.leader.led[0] = [(1, 2)]
    world.reply(request)
    assert now(world) == []
    assert world.fetcher.stale_topics == {"t"}
    assert world.one().broker_id == 0


def test_a_broker_that_does_not_know_who_leads_makes_the_topic_be_looked_up() -> None:
    world = fetching(0)
    request = world.one()
    world.leader.led[0] = [(-1, 1)]
    world.reply(request)
    assert now(world) == []
    assert world.fetcher.stale_topics == {"t"}


def test_metadata_that_names_another_leader_ends_the_pause() -> None:
    world = fetching(0)
    world.refuse(world.one(), NoBrokerReachable("broker0:1: connection refused"))
    assert now(world) == []
    world.leader.move(0, 1)
    learn(world)
    (request,) = now(world)
    assert request.broker_id == 1


def test_a_silent_or_dead_leader_holds_up_no_other_partition() -> None:
    world = fetching(0, 1)
    silent, living = world.ask()
    assert (silent.broker_id, living.broker_id) == (0, 1)
    world.reply(living)
    for _ in range(10):
        world.leader.append(1, 3)
        for request in now(world):
            assert request.slots == [world.slot(1)]
            world.reply(request)
        assert {record.partition for record in world.take()} == {1}
    world.refuse(silent, NoBrokerReachable("broker0:1: connection refused"))
    for _ in range(10):
        world.leader.append(1, 3)
        for request in now(world):
            assert request.slots == [world.slot(1)]
            world.reply(request)
        assert len(world.take()) >= 3


def test_a_leader_that_is_away_is_named_by_health_and_read_on_when_it_is_back() -> None:
    world = fetching(0)
    world.refuse(world.one(), NoBrokerReachable("broker0:1: connection refused"))
    away = LeaderNotAvailable("broker 0 holds t-0 and is away", hint="start broker 0")
    learn(world, away)
    world.now_ms += 2_000
    assert now(world) == []
    health = health_of(world.fetcher.slots.values(), None, 0)
    assert (health.state, health.hint) == ("waiting", "start broker 0")
    assert "broker 0 holds t-0 and is away" in health.why
    assert world.fetcher.stale_topics == {"t"}
    learn(world)
    (request,) = now(world)
    world.reply(request)
    assert world.offsets() == [0, 1, 2, 3]
    assert health_of(world.fetcher.slots.values(), None, 0).state == "ok"


def test_redirects_of_any_quality_end_at_the_leader() -> None:
    for seed in range(50):
        draw = random.Random(seed)
        world = fetching(0)
        for broker_id in (1, 2, 1):
            world.leader.move(0, broker_id)
        for _ in range(10):
            for request in world.ask():
                world.reply(request, world.leader.answer(request, draw))
            if world.fetcher.stale_topics:
                learn(world)
                world.fetcher.stale_topics.clear()
        assert world.offsets() == [0, 1, 2, 3]
