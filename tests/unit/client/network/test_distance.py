"""A client that is far from its brokers wastes no round trips."""

import pytest

from ringlog.client.network.connections.pool import DISTANT_MS
from ringlog.client.network.requests import ANY_BROKER
from ringlog.client.protocol.messages import MetadataRequest
from tests.unit.client.session_world import SessionWorld


def test_first_answers_are_awaited():
    world = SessionWorld()
    first = world.ask(ANY_BROKER, MetadataRequest(["t"]), timeout_ms=30_000)
    world.wait(2_000)
    world.open("a:1")
    world.wait(500)
    world.reply_metadata()
    second = world.ask(ANY_BROKER, MetadataRequest(["t"]))
    world.wait(500)
    world.reply_metadata()
    assert (first.attempts, second.attempts, world.session.round_trip_ms) == (1, 1, 500)
    assert world.answer_of(second).error is None


@pytest.mark.parametrize(("is_near", "connections"), [(True, 1), (False, 3)])
def test_slow_connect_opens_a_few_connections_at_once(is_near, connections):
    world = SessionWorld("a:1", "b:2", "c:3", "d:4", "e:5")
    world.ask(ANY_BROKER, MetadataRequest(["t"]))
    world.session.on_probing(world.opening[0], lambda: False)
    if is_near:
        world.session.on_opened(world.opening[0])
    world.wait(DISTANT_MS)
    assert len(world.opening) == connections
