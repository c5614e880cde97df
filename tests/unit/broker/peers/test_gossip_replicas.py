"""Tests for how gossip forwards link events and Raft messages to the Raft transport."""

import msgspec
import pytest

from ringlog.broker.peers.gossip import RAFT_FIRST_BYTE
from ringlog.broker.peers.messages import Hello, Refusal, encode
from ringlog.replication.messages import encode_rows
from ringlog.storage.types import Buffer
from tests.unit.broker.gossip_world import CLUSTER_ID, Faults, Node, World, joined

WORDS = encode_rows([], [b"payload"])


def hello_of(node: Node, **changes: str) -> bytes:
    values = {"boot_id": node.boot_id, "directory_id": node.info.directory_id, **changes}
    return encode(Hello(CLUSTER_ID, node.broker_id, values["boot_id"], values["directory_id"]))


def heard(node: Node) -> list[tuple[int, str, list[Buffer]]]:
    return node.replica_events.frames


def test_raft_and_gossip_messages_differ_in_their_first_byte() -> None:
    assert bytes(WORDS[0][:1]) == RAFT_FIRST_BYTE
    assert encode(Hello("c", 1, "boot"))[:1] != RAFT_FIRST_BYTE


def test_link_is_reported_up_after_its_hello_is_sent() -> None:
    world = World(2)
    world.list_all()
    node = world.nodes[0]
    world.connect(0, 1)
    assert node.replica_events.links == []
    world.settle()
    assert node.replica_events.links == [("up", 1)]
    world.connect_bulk(0, 1)
    assert node.replica_events.links == [("up", 1), ("bulk up", 1)]
    world.advance(20_000)
    world.cut_bulk(0, 1)
    world.cut(0, 1)
    assert node.replica_events.links[2:] == [("bulk down", 1), ("down", 1)]


def test_full_link_is_not_reported_up() -> None:
    world = World(2)
    world.list_all()
    world.faults = Faults(full=1)
    world.connect(0, 1)
    world.connect_bulk(0, 1)
    world.advance(500)
    assert world.nodes[0].replica_events.links == []
    world.faults = Faults()
    world.advance(500)
    assert sorted(world.nodes[0].replica_events.links) == [("bulk up", 1), ("up", 1)]


@pytest.mark.parametrize("moves", [True, False])
def test_links_go_down_when_a_broker_moves_or_leaves(moves: bool) -> None:
    world = joined(2)
    world.connect_bulk(0, 1)
    node, other = world.nodes
    node.replica_events.links.clear()
    moved = msgspec.structs.replace(other.info, peer_endpoint="elsewhere:1")
    node.gossip.set_peers([moved] if moves else [])
    assert sorted(node.replica_events.links) == [("bulk down", 1), ("down", 1)]


def test_raft_messages_on_both_links_are_forwarded_with_their_sender() -> None:
    world = joined(2)
    world.connect_bulk(0, 1)
    world.settle()
    node, other = world.nodes
    assert node.send(1, WORDS)
    assert node.send_bulk(1, WORDS)
    world.settle()
    assert heard(other) == [(0, "directory-0", WORDS)] * 2
    assert other.gossip.refused == {}


def test_raft_messages_are_forwarded_in_order() -> None:
    world = joined(2)
    for number in range(5):
        world.nodes[0].send(1, encode_rows([], [bytes([number])]))
    world.settle()
    assert [frames[1] for *_, frames in heard(world.nodes[1])] == [bytes([n]) for n in range(5)]


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"directory_id": "other"}, Refusal.OTHER_DIRECTORY),
        ({}, None),
        (None, Refusal.BEFORE_HELLO),
    ],
)
def test_raft_messages_from_unidentified_senders_are_rejected(
    changes: dict[str, str] | None, refusal: Refusal | None
) -> None:
    world = joined(2)
    node, other = world.nodes
    if changes is not None:
        node.gossip.on_message(b"connection", [hello_of(other, **changes)])
    assert node.gossip.on_message(b"connection", WORDS) is (refusal is None)
    assert len(heard(node)) == (refusal is None)
    if refusal is not None:
        assert node.gossip.refused[refusal] > 0


def test_raft_messages_from_an_earlier_incarnation_are_rejected() -> None:
    world = joined(2)
    old = world.nodes[1].connections[0]
    world.restart(1)
    world.list_all()
    world.connect_all()
    world.settle()
    node = world.nodes[0]
    assert not node.gossip.on_message(old, WORDS)
    assert node.gossip.on_message(world.nodes[1].connections[0], WORDS)
    assert len(heard(node)) == 1
    assert node.gossip.refused == {Refusal.OTHER_BOOT: 1}


def test_raft_messages_are_accepted_once_the_sender_is_registered() -> None:
    world = World(2)
    node, other = world.nodes
    assert not node.gossip.on_message(b"early", [hello_of(other)])
    assert not node.gossip.on_message(b"early", WORDS)
    node.gossip.set_peers([other.info])
    assert node.gossip.on_message(b"early", WORDS)
    node.gossip.set_peers([])
    assert not node.gossip.on_message(b"early", WORDS)
    assert len(heard(node)) == 1
    assert node.gossip.refused == {Refusal.UNLISTED: 3}


def test_idle_bulk_link_opened_before_registration_is_eventually_identified() -> None:
    world = World(2)
    starts, other = world.nodes
    starts.gossip.set_peers([other.info])
    world.connect(0, 1)
    world.connect_bulk(0, 1)
    world.settle()
    assert world.identified_connections == set()
    other.gossip.set_peers([starts.info])
    world.connect(1, 0)
    world.connect_bulk(1, 0)
    world.settle()
    assert {starts.bulk[1], other.bulk[0]} <= world.identified_connections


def test_oversized_message_is_rejected() -> None:
    world = joined(2)
    node = world.nodes[0]
    assert not node.gossip.on_message(world.nodes[1].connections[0], [])
    assert node.gossip.refused == {Refusal.TOO_LARGE: 1}


def test_raft_messages_and_link_losses_are_still_forwarded_after_close() -> None:
    # A broker that is shutting down still has to commit the batches it has accepted.
    world = joined(2)
    world.connect_bulk(0, 1)
    world.settle()
    node = world.nodes[0]
    node.gossip.close()
    assert node.gossip.on_message(world.nodes[1].connections[0], WORDS)
    assert len(heard(node)) == 1
    node.replica_events.links.clear()
    world.cut(0, 1)
    world.cut_bulk(0, 1)
    assert node.replica_events.links == [("down", 1), ("bulk down", 1)]
    world.connect(0, 1)
    world.connect_bulk(0, 1)
    world.advance(1000)
    assert len(node.replica_events.links) == 2
