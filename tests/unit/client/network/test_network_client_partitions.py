"""Requests for partitions that are unknown, leaderless or damaged."""

import itertools

import pytest

from ringlog.client.errors import (
    BrokerStopping,
    DeadlineExceeded,
    NotLeader,
    PartitionDamaged,
    UnknownPartition,
    UnknownTopic,
)
from ringlog.client.network.partition_read import partition_read
from ringlog.client.network.requests import AtLeader
from ringlog.client.network.routing.metadata_refresh import ELECTION_POLLS
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.messages import ApiKey, InitProducerIdRequest, InitProducerIdResponse
from tests.unit.client.session_world import SessionWorld, ready

ID = InitProducerIdRequest()
GIVEN = InitProducerIdResponse(1, 0)


def test_unknown_topic_fails_with_the_broker_error() -> None:
    world = SessionWorld()
    world.topic_errors["x"] = UnknownTopic("topic 'x' does not exist", hint="create it")
    request = world.ask(AtLeader("x", 0), ID)
    world.open("a:1")
    world.reply_metadata()
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, UnknownTopic)
    assert not response.sent


def test_unknown_partition_fails_only_after_a_metadata_refresh() -> None:
    world = ready()
    request = world.ask(AtLeader("t", 7), ID)
    assert world.answer_of(request) is None
    world.reply_metadata()
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, UnknownPartition)


def test_newly_added_partition_is_found() -> None:
    world = ready()
    world.ask(AtLeader("t", 2), ID)
    world.leaders["t"] = [1, 1, 1]
    world.reply_metadata()
    world.take(ApiKey.INIT_PRODUCER_ID)


def test_leaderless_partition_is_polled_with_backoff() -> None:
    world = SessionWorld(retry_backoff_ms=50)
    world.leaders["t"] = [-1]
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=10_000)
    world.open("a:1")
    asked_ms = []
    for _ in range(700):
        if any(sent.api is ApiKey.METADATA for sent in world.inbox):
            asked_ms.append(world.now_ms)
            world.reply_metadata()
        world.wait(10)
    assert len(asked_ms) <= ELECTION_POLLS + 16
    assert max(b - a for a, b in itertools.pairwise(asked_ms[:20])) <= 120
    assert asked_ms[-1] - asked_ms[-2] >= 500
    world.leaders["t"] = [1]
    while not any(sent.api is ApiKey.METADATA for sent in world.inbox):
        world.wait(10)
    world.reply_metadata()
    world.reply(world.take(ApiKey.INIT_PRODUCER_ID), GIVEN)
    assert world.answer_of(request) is not None


def test_damaged_partition_fails_only_after_a_metadata_refresh() -> None:
    world = ready()
    world.leaders["t"] = [-1, 2]
    world.partition_error = PartitionDamaged("flipped")
    world.session.refresh(["t"], 0)
    world.apply_effects()
    world.reply_metadata()
    world.wait(100)
    request = world.ask(AtLeader("t", 0), ID)
    assert world.answer_of(request) is None, "the cached error may be stale"
    world.reply_metadata()
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, PartitionDamaged)
    assert not response.sent


def test_request_waits_for_a_moving_partition_and_reports_its_error() -> None:
    world = ready()
    world.leaders["t"] = [-1, 2]
    world.partition_error = BrokerStopping("moving")
    world.session.refresh(["t"], 0)
    world.apply_effects()
    world.reply_metadata()
    request = world.ask(AtLeader("t", 0), ID, timeout_ms=200)
    world.wait(100)
    world.reply_metadata()
    assert world.answer_of(request) is None
    world.wait(200)
    response = world.answer_of(request)
    assert response is not None
    assert isinstance(response.error, DeadlineExceeded)
    assert "moving" in response.error.cause


@pytest.mark.parametrize("error", [NotLeader("moved"), UnknownPartition("no longer here")])
def test_partition_error_is_returned_and_the_next_request_goes_to_the_new_leader(error):
    world = ready()
    read = partition_read(m.FetchPartition("t", b"", 0, 0, 1))
    first = world.ask(*read)
    refusal = m.FetchResponse([m.FetchResult(-1, -1, -1, error.info())])
    world.reply(world.take(ApiKey.FETCH), refusal)
    assert world.answer_of(first).body == refusal
    world.leaders["t"] = [2, 2]
    world.wait(200)
    world.reply_metadata()
    second = world.ask(*read)
    assert (first.tried[0], second.tried[0]) == (1, 2)
