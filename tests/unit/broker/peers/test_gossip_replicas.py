"""Replicas' words through the mesh: who is told of links when, and whose words are handed on."""

import msgspec
import pytest

from ringlog.broker.peers.gossip import REPLICA_MARK
from ringlog.broker.peers.messages import Hello, Refusal, encode
from ringlog.replication.messages import encode_rows
from ringlog.storage.types import Buffer
from tests.unit.broker.mesh_world import CLUSTER_ID, Faults, Node, World, joined

WORDS = encode_rows([], [b"payload"])


def hello_of(node: Node, **changes: str) -> bytes:
    values = {"boot_id": node.boot_id, "directory_id": node.info.directory_id, **changes}
    return encode(Hello(CLUSTER_ID, node.broker_id, values["boot_id"], values["directory_id"]))


def heard(node: Node) -> list[tuple[int, str, list[Buffer]]]:
    return node.heard.frames


def test_what_replicas_say_has_a_mark_that_no_message_of_the_mesh_has() -> None:
    assert bytes(WORDS[0][:1]) == REPLICA_MARK
    assert encode(Hello("c", 1, "boot"))[:1] != REPLICA_MARK


def test_replicas_are_told_of_a_link_once_its_hello_is_under_way() -> None:
    world = World(2)
    world.list_all()
    node = world.nodes[0]
    world.connect(0, 1)
    assert node.heard.links == []
    world.settle()
    assert node.heard.links == [("up", 1)]
    world.connect_bulk(0, 1)
    assert node.heard.links == [("up", 1), ("bulk up", 1)]
    world.advance(20_000)
    world.cut_bulk(0, 1)
    world.cut(0, 1)
    assert node.heard.links[2:] == [("bulk down", 1), ("down", 1)]


def test_a_link_that_takes_nothing_is_not_up_for_replicas() -> None:
    world = World(2)
    world.list_all()
    world.faults = Faults(full=1)
    world.connect(0, 1)
    world.connect_bulk(0, 1)
    world.advance(500)
    assert world.nodes[0].heard.links == []
    world.faults = Faults()
    world.advance(500)
    assert sorted(world.nodes[0].heard.links) == [("bulk up", 1), ("up", 1)]


@pytest.mark.parametrize("moves", [True, False])
def test_a_broker_that_moves_or_goes_takes_its_links_along(moves: bool) -> None:
    world = joined(2)
    world.connect_bulk(0, 1)
    node, other = world.nodes
    node.heard.links.clear()
    moved = msgspec.structs.replace(other.info, peer_endpoint="elsewhere:1")
    node.mesh.set_peers([moved] if moves else [])
    assert sorted(node.heard.links) == [("bulk down", 1), ("down", 1)]


def test_words_on_both_links_are_handed_on_with_the_name_of_the_speaker() -> None:
    world = joined(2)
    world.connect_bulk(0, 1)
    world.settle()
    node, other = world.nodes
    assert node.send(1, WORDS)
    assert node.send_bulk(1, WORDS)
    world.settle()
    assert heard(other) == [(0, "directory-0", WORDS)] * 2
    assert other.mesh.refused == {}


def test_words_are_handed_on_in_the_order_in_which_they_came() -> None:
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
def test_whoever_is_not_proven_is_not_handed_on(
    changes: dict[str, str] | None, refusal: Refusal | None
) -> None:
    world = joined(2)
    node, other = world.nodes
    if changes is not None:
        node.mesh.on_message(b"connection", [hello_of(other, **changes)])
    assert node.mesh.on_message(b"connection", WORDS) is (refusal is None)
    assert len(heard(node)) == (refusal is None)
    if refusal is not None:
        assert node.mesh.refused[refusal] > 0


def test_an_earlier_run_does_not_speak_for_replicas() -> None:
    world = joined(2)
    old = world.nodes[1].connections[0]
    world.restart(1)
    world.list_all()
    world.connect_all()
    world.settle()
    node = world.nodes[0]
    assert not node.mesh.on_message(old, WORDS)
    assert node.mesh.on_message(world.nodes[1].connections[0], WORDS)
    assert len(heard(node)) == 1
    assert node.mesh.refused == {Refusal.OTHER_BOOT: 1}


def test_who_is_not_listed_is_heard_from_the_moment_it_is() -> None:
    world = World(2)
    node, other = world.nodes
    assert not node.mesh.on_message(b"early", [hello_of(other)])
    assert not node.mesh.on_message(b"early", WORDS)
    node.mesh.set_peers([other.info])
    assert node.mesh.on_message(b"early", WORDS)
    node.mesh.set_peers([])
    assert not node.mesh.on_message(b"early", WORDS)
    assert len(heard(node)) == 1
    assert node.mesh.refused == {Refusal.UNLISTED: 3}


def test_an_idle_bulk_link_that_greeted_before_it_was_listed_is_believed_in_the_end() -> None:
    world = World(2)
    starts, other = world.nodes
    starts.mesh.set_peers([other.info])
    world.connect(0, 1)
    world.connect_bulk(0, 1)
    world.settle()
    assert world.believed == set()
    other.mesh.set_peers([starts.info])
    world.connect(1, 0)
    world.connect_bulk(1, 0)
    world.settle()
    assert {starts.bulk[1], other.bulk[0]} <= world.believed


def test_a_message_too_large_to_be_kept_is_refused() -> None:
    world = joined(2)
    node = world.nodes[0]
    assert not node.mesh.on_message(world.nodes[1].connections[0], [])
    assert node.mesh.refused == {Refusal.TOO_LARGE: 1}


def test_after_close_replicas_are_heard_on_and_hear_of_links_that_end() -> None:
    # A broker that stops still has to commit what it has taken.
    world = joined(2)
    world.connect_bulk(0, 1)
    world.settle()
    node = world.nodes[0]
    node.mesh.close()
    assert node.mesh.on_message(world.nodes[1].connections[0], WORDS)
    assert len(heard(node)) == 1
    node.heard.links.clear()
    world.cut(0, 1)
    world.cut_bulk(0, 1)
    assert node.heard.links == [("down", 1), ("bulk down", 1)]
    world.connect(0, 1)
    world.connect_bulk(0, 1)
    world.advance(1000)
    assert len(node.heard.links) == 2
