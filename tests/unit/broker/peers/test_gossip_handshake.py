"""Tests that a Hello precedes all Raft traffic on both links to a broker."""

import pytest

from ringlog.broker.peers.gossip import RETRY_MS, PeerGreetings
from tests.unit.broker.mesh_world import Heard
from tests.unit.broker.replica_bench import Clock, Wire

HELLO = b"hello"


@pytest.fixture
def wire() -> Wire:
    return Wire()


@pytest.fixture
def heard() -> Heard:
    return Heard()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def greetings(wire: Wire, heard: Heard, clock: Clock) -> PeerGreetings:
    return PeerGreetings(2, HELLO, links=wire, replicas=heard, clock=clock)


def test_each_control_link_change_is_reported_once(greetings: PeerGreetings, heard: Heard) -> None:
    greetings.lost()
    for _ in range(2):
        greetings.greeted()
        greetings.greeted()
        greetings.lost()
        greetings.lost()
    assert heard.links == [("up", 2), ("down", 2)] * 2


def test_bulk_link_is_reported_up_after_its_hello(
    greetings: PeerGreetings, wire: Wire, heard: Heard
) -> None:
    greetings.bulk_lost()
    greetings.bulk_up()
    assert list(wire.bulk[2]) == [[HELLO]]
    greetings.bulk_lost()
    greetings.bulk_lost()
    assert heard.links == [("bulk up", 2), ("bulk down", 2)]
    assert wire.control == {}


def test_hello_is_retried_on_a_full_bulk_link(
    greetings: PeerGreetings, wire: Wire, heard: Heard, clock: Clock
) -> None:
    wire.bulk_room = 0
    greetings.bulk_up()
    clock.advance(3 * RETRY_MS)
    assert heard.links == []
    wire.bulk_room = 10
    clock.advance(RETRY_MS)
    assert heard.links == [("bulk up", 2)]
    clock.advance(10 * RETRY_MS)
    assert len(wire.bulk[2]) == 1


def test_bulk_link_lost_before_its_hello_is_not_reported(
    greetings: PeerGreetings, wire: Wire, heard: Heard, clock: Clock
) -> None:
    wire.bulk_room = 0
    greetings.bulk_up()
    greetings.bulk_lost()
    wire.bulk_room = 10
    clock.advance(10 * RETRY_MS)
    assert heard.links == []
    assert wire.bulk == {}


def test_bulk_hello_is_repeated_after_the_other_broker_sends_its_hello(
    greetings: PeerGreetings, wire: Wire, heard: Heard
) -> None:
    greetings.heard()
    assert wire.bulk == {}
    for runs in (1, 2):
        greetings.bulk_up()
        wire.bulk_room = 0
        greetings.heard()
        wire.bulk_room = 10
        for _ in range(3):
            greetings.heard()
        assert list(wire.bulk[2]) == [[HELLO]] * 2 * runs
        greetings.bulk_lost()
    assert heard.links == [("bulk up", 2), ("bulk down", 2)] * 2
