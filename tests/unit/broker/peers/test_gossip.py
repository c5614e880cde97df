"""Tests for gossip between brokers: propagation, resynchronization and sender checks."""

import logging

import pytest

from ringlog.broker.peers.gossip import ROUND_PAUSE_MS, Gossip, PeerIdentity
from ringlog.broker.peers.messages import (
    FORMAT,
    Announce,
    Digest,
    Hello,
    Refusal,
    Resend,
    Wish,
    encode,
)
from ringlog.broker.peers.replica_states import WHOLE_TOPIC, Leader, ReplicaState, ReplicaStatus
from ringlog.broker.runtime.links import NoPeers
from ringlog.client.errors import ErrorInfo
from ringlog.registry.model import BrokerInfo
from tests.unit.broker.gossip_world import (
    CLUSTER_ID,
    INTERVAL_MS,
    Faults,
    Node,
    RecordingReplicaEvents,
    World,
    joined,
    topic,
)


def row(
    partition: int, epoch: int = 1, state: ReplicaStatus = ReplicaStatus.LEADING
) -> ReplicaState:
    return ReplicaState(topic(1), partition, state, epoch)


@pytest.fixture
def world() -> World:
    """Return three brokers whose states are in sync."""
    return joined()


def sent(node: Node, kind: type) -> list[object]:
    return [message for _, message in node.sent if isinstance(message, kind)]


# -- Replica states and versions ---------------------------------------------------------


def test_every_broker_sees_the_states_of_all_brokers(world: World) -> None:
    for node in world.nodes:
        node.set_state(row(0, node.broker_id))
    world.settle()
    for node in world.nodes:
        shown = node.gossip.states_of(topic(1))
        assert {who: found.leader_epoch for who, found in shown[0].items()} == {0: 0, 1: 1, 2: 2}
        assert node.gossip.leader_of(topic(1), 0) == Leader(2, 2)
    world.nodes[2].remove_state((topic(1), 0))
    world.settle()
    assert world.nodes[0].gossip.leader_of(topic(1), 0) == Leader(1, 1)
    assert world.nodes[0].gossip.leader_of(topic(1), 7) is None
    assert world.nodes[0].gossip.states_of(topic(9)) == {}


def test_changes_of_one_iteration_cause_one_message_and_one_callback(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    before = other.changes
    one.sent.clear()
    for number in range(20):
        one.set_state(row(number))
    one.set_state(ReplicaState(topic(2), WHOLE_TOPIC, ReplicaStatus.GONE))
    world.settle()
    assert len(one.sent) == 2
    assert other.changes == before + 1
    one.set_state(row(3))
    world.settle()
    assert len(one.sent) == 2


def test_local_changes_notify_the_core_asynchronously(world: World) -> None:
    node = world.nodes[0]
    before = node.changes
    node.set_state(row(1))
    assert node.changes == before
    world.settle()
    assert node.changes == before + 1
    node.set_state(row(1))
    node.gossip.remove_state(topic(5), 1)
    world.settle()
    assert node.changes == before + 1


def test_errors_are_sent_truncated_and_without_redirects(world: World) -> None:
    error = ErrorInfo(9, "no space \udcff" + "x" * 999, "free some", 3, "host:1", 4)
    world.nodes[0].gossip.set_state(ReplicaState(topic(1), 0, ReplicaStatus.FAILED, -1, error))
    world.settle()
    own = world.nodes[0].gossip.states_of(topic(1))[0][0]
    assert world.nodes[1].gossip.states_of(topic(1))[0][0] == own
    assert own.error is not None
    assert own.error.endpoint == ""


def test_registry_version_is_announced_immediately(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    assert other.gossip.version_seen(0) == -1
    before = other.changes
    one.set_registry_version(7)
    assert one.gossip.version_seen(0) == 7
    world.settle()
    assert other.gossip.version_seen(0) == 7
    assert other.changes == before + 1
    one.set_registry_version(7)
    assert other.gossip.version_seen(99) == -1


def test_local_registry_version_notifies_the_core_once(world: World) -> None:
    """The controller waits for all brokers to apply a version, and may itself be the last."""
    one = world.nodes[0]
    before = one.changes
    for _ in range(2):
        one.set_registry_version(7)
        world.settle()
        assert one.changes == before + 1


# -- Links -------------------------------------------------------------------------------


def test_connected_requires_a_link_and_a_full_announcement(world: World) -> None:
    one = world.nodes[0]
    assert one.gossip.is_connected(0)
    assert one.gossip.is_connected(1)
    assert not one.gossip.is_connected(9)
    world.cut(0, 1)
    assert not one.gossip.is_connected(1)
    world.connect(0, 1)
    assert not one.gossip.is_connected(1)
    world.settle()
    # The other broker's link stayed up, so it responds to our Hello with a digest.
    assert one.gossip.is_connected(1)


def test_not_connected_until_the_other_broker_announces() -> None:
    world = World(2)
    world.list_all()
    world.connect(0, 1)
    world.settle()
    assert not world.nodes[0].gossip.is_connected(1)
    assert not world.nodes[1].gossip.is_connected(0)
    world.connect(1, 0)
    world.settle()
    assert world.nodes[0].gossip.is_connected(1)
    assert world.nodes[1].gossip.is_connected(0)


def test_lost_link_keeps_the_states_and_notifies_the_core(world: World) -> None:
    one = world.nodes[0]
    world.nodes[1].set_state(row(0))
    world.settle()
    before = one.changes
    world.cut(0, 1)
    world.settle()
    assert one.changes == before + 1
    assert one.gossip.leader_of(topic(1), 0) == Leader(1, 1)


def test_silent_broker_is_disconnected_although_the_link_is_up(world: World) -> None:
    one = world.nodes[0]
    world.cut(1, 0)
    world.advance(3 * INTERVAL_MS)
    assert one.gossip.is_connected(1)
    before = one.changes
    world.advance(2 * INTERVAL_MS)
    assert not one.gossip.is_connected(1)
    assert one.changes == before + 1
    world.connect(1, 0)
    world.settle()
    assert one.gossip.is_connected(1)


def test_changes_during_an_outage_are_sent_after_reconnecting(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    one.set_state(row(0))
    one.set_state(row(1))
    world.settle()
    world.cut(0, 1)
    one.remove_state((topic(1), 0))
    one.set_state(row(2))
    world.connect(0, 1)
    world.settle()
    assert other.known_states(0) == one.actual_states


def test_unregistered_brokers_are_forgotten(world: World) -> None:
    one = world.nodes[0]
    world.nodes[1].set_state(row(0))
    world.settle()
    before = one.changes
    one.gossip.set_peers([one.info, world.nodes[2].info])
    assert one.dialled.keys() == {2}
    assert one.gossip.states_of(topic(1)) == {}
    assert not one.gossip.is_connected(1)
    world.settle()
    assert one.changes == before + 1
    # The other broker's link stayed up, so it does not start a round by itself.
    world.list_all()
    world.connect_all()
    world.advance(ROUND_PAUSE_MS)
    assert one.gossip.leader_of(topic(1), 0) == Leader(1, 1)


def test_moved_broker_is_reconnected_at_its_new_address(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    moved = BrokerInfo(1, "", peer_endpoint="elsewhere:1", boot_id=other.boot_id)
    one.gossip.set_peers([moved, world.nodes[2].info])
    assert one.dialled == {1: "elsewhere:1", 2: "host-2:1"}
    assert not one.gossip.is_connected(1)
    one.gossip.set_peers([moved, world.nodes[2].info])  # must not connect twice
    world.connect(0, 1)
    world.settle()
    assert one.gossip.is_connected(1)


def test_no_link_to_self_or_to_brokers_without_an_address() -> None:
    world = World(1)
    world.nodes[0].gossip.set_peers([world.nodes[0].info, BrokerInfo(5, "host:1")])
    assert world.nodes[0].dialled == {}


def test_single_broker_sees_its_own_states() -> None:
    world = World(0)
    requested: list[str] = []
    gossip = Gossip(
        PeerIdentity("cluster", 3, "boot", "directory"),
        links=NoPeers(),
        replicas=RecordingReplicaEvents(),
        shell=world,
        digest_interval_ms=INTERVAL_MS,
        on_change=lambda: None,
        on_topics_requested=requested.extend,
    )
    gossip.set_peers([BrokerInfo(3, "host:1")])
    gossip.set_state(row(0))
    world.advance(3 * INTERVAL_MS)
    assert gossip.leader_of(topic(1), 0) == Leader(3, 1)
    assert gossip.request_topics(3, ["orders"])
    assert requested == []
    world.settle()
    assert requested == ["orders"]


# -- Resynchronization -------------------------------------------------------------------


def test_lost_message_is_detected_by_the_next_message(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    world.faults = Faults(loss=1)
    one.set_state(row(0))
    world.settle()
    world.faults = Faults()
    one.set_state(row(1))
    world.advance(ROUND_PAUSE_MS)
    assert other.known_states(0) == one.actual_states


def test_lost_message_is_detected_by_the_next_digest(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    world.faults = Faults(loss=1)
    one.remove_state((topic(1), 0))
    one.set_state(row(5))
    world.settle()
    world.faults = Faults()
    world.advance(INTERVAL_MS + ROUND_PAUSE_MS)
    assert other.known_states(0) == one.actual_states


def test_resend_request_is_repeated_if_the_round_is_lost(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    world.faults = Faults(loss=1)
    one.set_state(row(0))
    world.settle()
    world.faults = Faults()
    one.set_state(row(1))
    world.settle()
    world.faults = Faults(loss=1)  # lose the requested round, which starts after a pause
    world.advance(ROUND_PAUSE_MS)
    world.faults = Faults()
    world.advance(INTERVAL_MS + ROUND_PAUSE_MS)
    assert other.known_states(0) == one.actual_states


def test_brokers_that_missed_each_others_hello_recover(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    world.cut_all()
    world.faults = Faults(loss=1)
    one.set_state(row(0))
    other.set_state(row(1))
    world.connect_all()
    world.settle()
    world.faults = Faults()
    world.advance(3 * INTERVAL_MS + ROUND_PAUSE_MS)
    assert other.known_states(0) == one.actual_states
    assert one.known_states(1) == other.actual_states
    assert one.gossip.is_connected(1)
    assert other.gossip.is_connected(0)


def test_restarted_broker_keeps_its_old_states_until_its_snapshot_is_complete(
    world: World,
) -> None:
    other = world.nodes[1]
    world.nodes[0].set_state(row(0))
    world.settle()
    one = world.restart(0)
    one.set_state(row(1))
    world.settle()
    assert other.known_states(0).keys() == {(topic(1), 0)}
    world.connect_all()
    world.settle()
    assert other.known_states(0) == one.actual_states
    assert other.gossip.is_connected(0)


def test_rounds_are_rate_limited(world: World) -> None:
    one = world.nodes[0]
    world.advance(ROUND_PAUSE_MS)
    one.sent.clear()
    connection = world.nodes[1].connections[0]
    for _ in range(50):
        one.gossip.on_message(connection, [encode(Resend(1 << 40))])
        world.advance(10)
    assert 2 <= len(sent(one, Hello)) <= 500 // ROUND_PAUSE_MS + 1


def test_round_in_progress_satisfies_earlier_resend_requests(world: World) -> None:
    one = world.nodes[0]
    world.cut(0, 1)
    world.connect(0, 1)
    one.gossip.on_message(world.nodes[1].connections[0], [encode(Resend(1))])
    one.sent.clear()
    world.advance(INTERVAL_MS // 2)
    assert len([1 for who, message in one.sent if who == 1 and isinstance(message, Hello)]) == 1


def test_full_link_is_retried_without_delaying_others(world: World) -> None:
    one = world.nodes[0]
    world.faults = Faults(full=1)
    one.set_state(row(0))
    world.advance(100)
    assert world.nodes[1].known_states(0) == {}
    world.faults = Faults()
    world.advance(100)
    assert world.nodes[1].known_states(0) == one.actual_states


def test_idle_brokers_send_only_digests(world: World) -> None:
    world.advance(ROUND_PAUSE_MS)
    for node in world.nodes:
        node.sent.clear()
    world.advance(10 * INTERVAL_MS)
    for node in world.nodes:
        assert len(node.sent) == 20
        assert len(sent(node, Digest)) == 20


# -- Topic creation requests -------------------------------------------------------------


def test_topic_request_is_delivered_or_refused_immediately(world: World) -> None:
    one, other = world.nodes[0], world.nodes[1]
    assert one.gossip.request_topics(1, ["a", "b"])
    world.settle()
    assert other.requested_topics == ["a", "b"]
    assert not one.gossip.request_topics(9, ["c"])
    world.cut(0, 1)
    assert not one.gossip.request_topics(1, ["c"])


# -- Invalid senders ---------------------------------------------------------------------


def refused(node: Node) -> dict[Refusal, int]:
    return dict(node.gossip.refused)


def hello(broker_id: int = 1, **fields: str) -> Hello:
    values = {
        "cluster_id": CLUSTER_ID,
        "boot_id": "boot-2",
        "directory_id": f"directory-{broker_id}",
        **fields,
    }
    return Hello(values["cluster_id"], broker_id, values["boot_id"], values["directory_id"])


ROW_OF_A_STRANGER = encode(Announce(1 << 40, 0, 9, True, [row(66)], []))


@pytest.mark.parametrize(
    ("message", "refusal", "count"),
    [
        (b"\xc1", Refusal.MALFORMED, 1),
        (encode(Wish(["x"])), Refusal.BEFORE_HELLO, 2),
        (encode(hello(cluster_id="other")), Refusal.OTHER_CLUSTER, 1),
        (encode(hello(broker_id=0)), Refusal.OWN_ID, 1),
        (encode(hello(broker_id=8)), Refusal.UNLISTED, 2),
        (encode(hello(directory_id="other")), Refusal.OTHER_DIRECTORY, 2),
    ],
)
def test_invalid_senders_are_rejected_and_counted(
    world: World, message: bytes, refusal: Refusal, count: int
) -> None:
    node = world.nodes[0]
    assert not node.gossip.on_message(b"stranger", [message])
    assert not node.gossip.on_message(b"stranger", [ROW_OF_A_STRANGER])
    assert refused(node)[refusal] == count
    assert sum(refused(node).values()) == 2
    world.advance(2 * INTERVAL_MS)
    assert node.gossip.states_of(topic(1)) == {}
    assert node.requested_topics == []
    assert all(node.gossip.is_connected(other) for other in (1, 2))


def test_earlier_incarnation_of_a_broker_is_rejected(world: World) -> None:
    old = world.nodes[1].connections[0]
    new = world.restart(1)
    world.list_all()
    world.connect_all()
    world.settle()
    node = world.nodes[0]
    assert not node.gossip.on_message(old, [ROW_OF_A_STRANGER])
    assert refused(node) == {Refusal.OTHER_BOOT: 1}
    assert node.known_states(1) == new.actual_states


def test_broker_is_accepted_as_soon_as_it_is_registered() -> None:
    world = World(2)
    one, other = world.nodes
    other.gossip.set_peers([one.info])
    other.set_state(row(0))
    world.connect(1, 0)
    world.settle()
    assert refused(one)[Refusal.UNLISTED] >= 2
    one.gossip.set_peers([other.info])
    world.connect(0, 1)
    world.advance(INTERVAL_MS + ROUND_PAUSE_MS)
    assert one.known_states(1) == other.actual_states
    assert one.gossip.is_connected(1)


def test_rejection_logs_are_rate_limited_and_do_not_quote_the_sender(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    node = world.nodes[0]
    for number in range(100):
        node.gossip.on_message(b"stranger", [encode(hello(cluster_id=f"\x1b[31m{number}"))])
        node.gossip.on_message(b"stranger", [b"\xa5evil\n"])
        node.gossip.on_message(b"stranger", [b"\x93" + bytes([FORMAT + 1, 0, 0])])
    assert len(caplog.records) == 15
    assert "evil" not in caplog.text
    assert "\x1b" not in caplog.text
    assert "from an unknown sender (of a newer format): the message has format 2" in caplog.text


# -- Closing -----------------------------------------------------------------------------


def test_closed_gossip_does_nothing(world: World) -> None:
    node = world.nodes[0]
    connection = world.nodes[1].connections[0]
    node.gossip.set_state(row(1))
    node.gossip.request_topics(0, ["x"])
    node.gossip.close()
    before = (node.changes, len(node.sent))
    node.gossip.on_down(1, "cut")
    node.gossip.on_up(1)
    node.gossip.set_state(row(2))
    node.gossip.set_registry_version(99)
    node.gossip.set_peers([])
    assert not node.gossip.request_topics(0, ["y"])
    assert not node.gossip.on_message(connection, [encode(Resend(1))])
    world.advance(5 * INTERVAL_MS)
    assert (node.changes, len(node.sent)) == before
    assert node.requested_topics == []
