"""Tests that a Hello precedes all Raft traffic on both links to a broker."""

import pytest

from ringlog.broker.peers.gossip import RETRY_MS, PeerHandshake
from tests.unit.broker.gossip_world import RecordingReplicaEvents
from tests.unit.broker.replica_bench import Clock, FakePeerLinks

HELLO = b"hello"


@pytest.fixture
def wire() -> FakePeerLinks:
    return FakePeerLinks()


@pytest.fixture
def heard() -> RecordingReplicaEvents:
    return RecordingReplicaEvents()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def greetings(wire: FakePeerLinks, heard: RecordingReplicaEvents, clock: Clock) -> PeerHandshake:
    return PeerHandshake(2, HELLO, links=wire, replicas=heard, clock=clock)


def test_each_control_link_change_is_reported_once(
    greetings: PeerHandshake, heard: RecordingReplicaEvents
) -> None:
    greetings.on_down()
    for _ in range(2):
        greetings.on_hello_sent()
        greetings.on_hello_sent()
        greetings.on_down()
        greetings.on_down()
    assert heard.links == [("up", 2), ("down", 2)] * 2


def test_bulk_link_is_reported_up_after_its_hello(
    greetings: PeerHandshake, wire: FakePeerLinks, heard: RecordingReplicaEvents
) -> None:
    greetings.on_bulk_down()
    greetings.on_bulk_up()
    assert list(wire.bulk[2]) == [[HELLO]]
    greetings.on_bulk_down()
    greetings.on_bulk_down()
    assert heard.links == [("bulk up", 2), ("bulk down", 2)]
    assert wire.control == {}


def test_hello_is_retried_on_a_full_bulk_link(
    greetings: PeerHandshake, wire: FakePeerLinks, heard: RecordingReplicaEvents, clock: Clock
) -> None:
    wire.bulk_capacity = 0
    greetings.on_bulk_up()
    clock.advance(3 * RETRY_MS)
    assert heard.links == []
    wire.bulk_capacity = 10
    clock.advance(RETRY_MS)
    assert heard.links == [("bulk up", 2)]
    clock.advance(10 * RETRY_MS)
    assert len(wire.bulk[2]) == 1


def test_bulk_link_lost_before_its_hello_is_not_reported(
    greetings: PeerHandshake, wire: FakePeerLinks, heard: RecordingReplicaEvents, clock: Clock
) -> None:
    wire.bulk_capacity = 0
    greetings.on_bulk_up()
    greetings.on_bulk_down()
    wire.bulk_capacity = 10
    clock.advance(10 * RETRY_MS)
    assert heard.links == []
    assert wire.bulk == {}


def test_bulk_hello_is_repeated_after_the_other_broker_sends_its_hello(
    greetings: PeerHandshake, wire: FakePeerLinks, heard: RecordingReplicaEvents
) -> None:
    greetings.on_hello_received()
    assert wire.bulk == {}
    for runs in (1, 2):
        greetings.on_bulk_up()
        wire.bulk_capacity = 0
        greetings.on_hello_received()
        wire.bulk_capacity = 10
        for _ in range(3):
            greetings.on_hello_received()
        assert list(wire.bulk[2]) == [[HELLO]] * 2 * runs
        greetings.on_bulk_down()
    assert heard.links == [("bulk up", 2), ("bulk down", 2)] * 2
