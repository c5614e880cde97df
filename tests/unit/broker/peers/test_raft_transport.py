"""Tests for routing, batching and dropping Raft messages between brokers."""

import logging
import sys
from types import FrameType

import pytest

from ringlog.broker.peers import bulk_queue
from ringlog.broker.peers.raft_transport import MESSAGE_ROWS, RETRY_MS, DropReason, RaftTransport
from ringlog.registry.model import BrokerInfo
from ringlog.replication.messages import (
    Accepted,
    Addressed,
    Append,
    Heartbeat,
    Reset,
    TimeoutNow,
    decode,
    encode,
)
from ringlog.storage.types import LeaderEpoch, Offset, Position
from tests.unit.broker.replica_bench import Clock, RecordingReplica, Side, directory, listed

T, OTHER = bytes(range(16)), bytes(16)
AT = Position(Offset(5), 1)
HEARTBEAT = Heartbeat(3, AT)
ACCEPTED = Accepted(3, AT, 1)
APPEND = Append(3, AT, LeaderEpoch(3), Position(Offset(9), 1), AT)
ME, PEER, THIRD = 1, 2, 3


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def side(clock: Clock) -> Side:
    """Return broker 1, with links to brokers 2 and 3."""
    made = Side(ME, clock)
    made.links.set_brokers(listed(ME, PEER, THIRD))
    made.up(PEER, THIRD)
    clock.advance()
    return made


@pytest.fixture
def replica(side: Side, clock: Clock) -> RecordingReplica:
    made = RecordingReplica()
    side.links.register(T, 0, made)
    clock.advance()
    return made


def arrive(side: Side, *messages: Addressed, sender: int = PEER, of: str | None = None) -> None:
    frames = encode(messages)
    side.links.on_frames(sender, directory(sender) if of is None else of, frames)


@pytest.mark.own_process
def test_cost_of_registering_a_replica_is_independent_of_their_number(
    side: Side, clock: Clock
) -> None:
    """A broker opens thousands of replicas in a row. The cost is measured in function calls."""

    def calls_to_join_after(others: int) -> int:
        while len(side.links._replicas) < others:
            side.links.register(OTHER, len(side.links._replicas), RecordingReplica())
        clock.advance()
        side.links.register(T, others, RecordingReplica())
        calls = 0

        def count(_frame: FrameType, event: str, _argument: object) -> None:
            nonlocal calls
            calls += event in {"call", "c_call"}

        sys.setprofile(count)
        try:
            clock.advance()
        finally:
            sys.setprofile(None)
        return calls

    few = calls_to_join_after(10)
    assert calls_to_join_after(1_000) == few


# -- Sending -------------------------------------------------------------------------------


def test_messages_to_one_broker_in_one_iteration_are_combined(side: Side, clock: Clock) -> None:
    for number in range(100):
        side.links.send(directory(PEER), T, number, HEARTBEAT)
        side.links.send(directory(THIRD), T, number, HEARTBEAT)
    side.links.send(directory(PEER), OTHER, 0, ACCEPTED)
    assert side.wire.attempts == 0
    clock.advance()
    assert [len(messages) for messages in side.wire.control.values()] == [1, 1]
    to_peer = decode(side.wire.control[PEER][0])
    assert to_peer == [
        *(Addressed(T, number, HEARTBEAT) for number in range(100)),
        Addressed(OTHER, 0, ACCEPTED),
    ]
    assert len(decode(side.wire.control[THIRD][0])) == 100
    assert side.links.sent == 201
    clock.advance(1000)
    assert side.wire.attempts == 2


def test_many_messages_are_split_and_stay_in_order(side: Side, clock: Clock) -> None:
    for number in range(2 * MESSAGE_ROWS + 1):
        side.links.send(directory(PEER), T, number, HEARTBEAT)
    clock.advance()
    parts = [decode(frames) for frames in side.wire.control[PEER]]
    assert [len(part) for part in parts] == [MESSAGE_ROWS, MESSAGE_ROWS, 1]
    assert [row.partition for part in parts for row in part] == list(range(2 * MESSAGE_ROWS + 1))


def test_a_probe_does_not_overtake_the_appends_that_it_asks_about(side, clock):
    probe = Append(3, APPEND.end, LeaderEpoch(3), APPEND.end, AT)
    side.links.send(directory(PEER), T, 0, APPEND, (b"batch",))
    side.links.send(directory(PEER), T, 0, probe)
    clock.advance()
    (bulk,) = side.wire.bulk[PEER]
    assert [one.message for one in decode(bulk)] == [APPEND, probe]


def test_appends_and_resets_use_the_bulk_link_and_other_messages_the_control_link(
    side: Side, clock: Clock
) -> None:
    side.links.send(directory(PEER), T, 0, APPEND, (b"batch",))
    side.links.send(directory(PEER), T, 1, Reset(3), (b"start",))
    side.links.send(directory(PEER), T, 2, APPEND)
    side.links.send(directory(PEER), T, 3, TimeoutNow(3))
    clock.advance()
    (bulk,), (control,) = side.wire.bulk[PEER], side.wire.control[PEER]
    assert decode(bulk) == [
        Addressed(T, 0, APPEND, (b"batch",)),
        Addressed(T, 1, Reset(3), (b"start",)),
        Addressed(T, 2, APPEND),
    ]
    assert decode(control) == [Addressed(T, 3, TimeoutNow(3))]


def test_messages_without_a_link_are_not_queued(side: Side, clock: Clock) -> None:
    side.links.on_bulk_down(PEER)
    side.links.send(directory(PEER), T, 0, APPEND, (b"batch",))
    side.down(THIRD)
    side.links.send(directory(THIRD), T, 0, HEARTBEAT)
    side.links.send("nobody", T, 0, HEARTBEAT)
    side.links.send(directory(ME), T, 0, HEARTBEAT)
    side.up(PEER, THIRD)
    clock.advance(1000)
    assert side.wire.attempts == 0
    assert side.links.dropped == {DropReason.NO_LINK: 4}


def test_control_link_works_alone_but_bulk_link_does_not(side: Side, clock: Clock) -> None:
    side.links.on_bulk_down(PEER)
    side.links.send(directory(PEER), T, 0, HEARTBEAT)
    side.links.on_down(THIRD)
    side.links.send(directory(THIRD), T, 0, APPEND, (b"batch",))
    clock.advance()
    assert len(side.wire.control[PEER]) == 1
    # A broker only counts as up while its control link is up.
    assert side.links.dropped == {DropReason.NO_LINK: 1}


def test_messages_for_a_full_control_link_are_dropped(side: Side, clock: Clock) -> None:
    side.wire.control_capacity = 1
    for number in range(MESSAGE_ROWS + 5):
        side.links.send(directory(PEER), T, number, HEARTBEAT)
    clock.advance(1000)
    assert len(side.wire.control[PEER]) == 1
    assert side.links.dropped == {DropReason.CONTROL_FULL: 5}
    side.wire.control_capacity = 1
    side.links.send(directory(PEER), T, 7, HEARTBEAT)
    clock.advance()
    assert decode(side.wire.control[PEER][-1]) == [Addressed(T, 7, HEARTBEAT)]


def test_dropped_message_is_counted_once_and_not_as_sent(side: Side, clock: Clock) -> None:
    side.wire.control_capacity = 1
    for number in range(2 * MESSAGE_ROWS + 5):
        side.links.send(directory(PEER), T, number, HEARTBEAT)
    clock.advance()
    assert side.links.dropped == {DropReason.CONTROL_FULL: MESSAGE_ROWS + 5}
    assert side.links.sent == MESSAGE_ROWS


def test_payload_is_queued_while_the_bulk_link_is_full(side: Side, clock: Clock) -> None:
    side.wire.bulk_capacity = 0
    side.links.send(directory(PEER), T, 0, APPEND, (b"first",))
    clock.advance()
    side.links.send(directory(PEER), T, 1, APPEND, (b"second",))
    clock.advance()
    assert side.wire.attempts == 1  # not retried in every iteration
    clock.advance(10 * RETRY_MS)
    assert side.wire.bulk == {}
    side.wire.bulk_capacity = 2
    clock.advance(RETRY_MS)
    heard = [row for frames in side.wire.bulk[PEER] for row in decode(frames)]
    assert [(row.partition, row.payload) for row in heard] == [(0, (b"first",)), (1, (b"second",))]
    assert side.links.dropped == {}
    attempts = side.wire.attempts
    clock.advance(100 * RETRY_MS)
    assert side.wire.attempts == attempts


def test_bulk_queue_is_bounded_per_broker(
    side: Side, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_queue, "MAX_QUEUED_BYTES", 1000)
    side.wire.bulk_capacity = 0
    for number in range(15):
        side.links.send(directory(PEER), T, number, APPEND, (bytes(100),))
    side.links.send(directory(THIRD), T, 0, APPEND, (bytes(100),))
    assert side.links.dropped == {DropReason.BULK_FULL: 5}
    side.wire.bulk_capacity = 1000
    clock.advance(RETRY_MS)
    heard = [row.partition for frames in side.wire.bulk[PEER] for row in decode(frames)]
    assert heard == list(range(10))
    assert len(side.wire.bulk[THIRD]) == 1


def test_queued_messages_are_dropped_when_their_link_goes_down(side: Side, clock: Clock) -> None:
    side.wire.bulk_capacity = 0
    side.links.send(directory(PEER), T, 0, APPEND, (b"batch",))
    clock.advance()
    side.links.send(directory(PEER), T, 1, APPEND, (b"batch",))
    side.links.send(directory(PEER), T, 2, HEARTBEAT)
    side.down(PEER)
    assert side.links.dropped == {DropReason.LINK_ENDED: 3}
    side.wire.bulk_capacity = 10
    side.up(PEER)
    clock.advance(1000)
    assert side.wire.bulk == side.wire.control == {}


# -- Receiving -----------------------------------------------------------------------------


def test_message_reaches_only_the_replica_of_its_partition(side: Side, clock: Clock) -> None:
    replicas = {(topic, number): RecordingReplica() for topic in (T, OTHER) for number in (0, 1)}
    for (topic, number), replica in replicas.items():
        side.links.register(topic, number, replica)
    arrive(
        side,
        Addressed(T, 0, APPEND, (b"one", b"two")),
        Addressed(OTHER, 1, HEARTBEAT),
        Addressed(T, 2, HEARTBEAT),
        Addressed(T, 1, APPEND, (b"three",)),
    )
    arrive(side, Addressed(OTHER, 1, ACCEPTED), sender=THIRD)
    assert {key: replica.received for key, replica in replicas.items()} == {
        (T, 0): [(directory(PEER), APPEND, (b"one", b"two"))],
        (T, 1): [(directory(PEER), APPEND, (b"three",))],
        (OTHER, 0): [],
        (OTHER, 1): [(directory(PEER), HEARTBEAT, ()), (directory(THIRD), ACCEPTED, ())],
    }
    assert side.links.dropped == {DropReason.NO_REPLICA: 1}
    assert side.links.received == 5


@pytest.mark.parametrize(
    ("sender", "of"),
    [(PEER, directory(THIRD)), (PEER, "wiped"), (PEER, ""), (9, directory(9)), (ME, directory(ME))],
)
def test_messages_from_an_unregistered_directory_are_dropped(
    side: Side, replica: RecordingReplica, sender: int, of: str
) -> None:
    arrive(side, Addressed(T, 0, HEARTBEAT), sender=sender, of=of)
    assert replica.received == []
    assert side.links.dropped == {DropReason.UNLISTED: 1}


def test_messages_to_and_from_a_removed_broker_are_dropped(
    side: Side, replica: RecordingReplica, clock: Clock
) -> None:
    side.links.send(directory(PEER), T, 0, HEARTBEAT)
    side.links.send(directory(PEER), T, 0, APPEND, (b"batch",))
    side.links.set_brokers(listed(ME, THIRD))
    arrive(side, Addressed(T, 0, HEARTBEAT))
    side.links.send(directory(PEER), T, 0, HEARTBEAT)
    clock.advance(1000)
    assert replica.received == []
    assert side.wire.attempts == 0
    assert side.links.dropped == {
        DropReason.LINK_ENDED: 2,
        DropReason.UNLISTED: 1,
        DropReason.NO_LINK: 1,
    }
    assert replica.peers[-1] == (directory(PEER), False)


def test_invalid_messages_are_counted_and_the_rest_delivered(
    side: Side, replica: RecordingReplica, caplog: pytest.LogCaptureFixture
) -> None:
    other = RecordingReplica()
    side.links.register(T, 1, other)
    replica.refuses = True
    with caplog.at_level(logging.WARNING):
        arrive(side, Addressed(T, 0, HEARTBEAT), Addressed(T, 1, HEARTBEAT))
        for frames in ([], [b""], [b"\x92\x01\xc1"], [b"\x92\x03\x90"], encode([]) + [b"x"]) * 4:
            side.links.on_frames(PEER, directory(PEER), frames)
    assert other.received == [(directory(PEER), HEARTBEAT, ())]
    assert side.links.dropped == {DropReason.BAD: 21}
    assert len(caplog.records) == 5
    assert "Raft message from broker 2" in caplog.text


def test_replicas_can_register_and_unregister_inside_a_callback(side: Side, clock: Clock) -> None:
    first, second = RecordingReplica(), RecordingReplica()
    side.links.register(T, 0, first)
    clock.advance()

    def swap() -> None:
        first.on_any = lambda: None
        side.links.unregister(T, 0)
        side.links.register(T, 0, second)

    first.on_any = swap
    arrive(side, Addressed(T, 0, HEARTBEAT), Addressed(T, 0, ACCEPTED))
    assert first.received == [(directory(PEER), HEARTBEAT, ())]
    assert second.received == [(directory(PEER), ACCEPTED, ())]
    side.links.unregister(T, 0)
    side.links.unregister(T, 0)
    clock.advance()
    assert second.peers == []


# -- Peer status ---------------------------------------------------------------------------


def test_new_replica_is_notified_of_all_reachable_peers_asynchronously(
    side: Side, clock: Clock
) -> None:
    side.down(THIRD)
    clock.advance()
    replica = RecordingReplica()
    side.links.register(T, 0, replica)
    assert replica.peers == []
    clock.advance()
    assert replica.peers == [(directory(PEER), True)]
    side.up(THIRD)
    side.down(PEER)
    clock.advance()
    assert replica.peers[1:] == [(directory(PEER), False), (directory(THIRD), True)]


def test_replica_registered_during_a_peer_change_is_notified_once(side: Side, clock: Clock) -> None:
    replica = RecordingReplica()
    side.down(PEER)
    side.links.register(T, 0, replica)
    side.up(PEER)
    side.down(THIRD)
    clock.advance()
    assert replica.peers == [(directory(PEER), True)]


def test_bulk_link_alone_does_not_make_a_broker_reachable(side: Side, clock: Clock) -> None:
    replica = RecordingReplica()
    side.links.on_down(PEER)
    side.links.register(T, 0, replica)
    clock.advance()
    assert replica.peers == [(directory(THIRD), True)]
    side.links.on_bulk_down(THIRD)
    clock.advance()
    assert len(replica.peers) == 1
    assert [side.links.is_up(directory(number)) for number in (ME, PEER, THIRD)] == [
        *(True, False, True)
    ]


def test_replica_closed_by_another_callback_is_not_notified(side: Side, clock: Clock) -> None:
    first, second = RecordingReplica(), RecordingReplica()
    side.links.register(T, 0, first)
    side.links.register(T, 1, second)
    first.on_any = lambda: side.links.unregister(T, 1)
    clock.advance()
    assert len(first.peers) == 2
    assert second.peers == []


def test_directory_mapping_follows_the_registry(
    side: Side, replica: RecordingReplica, clock: Clock
) -> None:
    replica.peers.clear()
    wiped = [*listed(ME, THIRD), BrokerInfo(PEER, "", directory_id="wiped")]
    side.wire.bulk_capacity = 0
    side.links.send(directory(PEER), T, 0, APPEND, (b"batch",))
    side.links.set_brokers(wiped)
    clock.advance(1000)
    assert replica.peers == [(directory(PEER), False), ("wiped", True)]
    assert side.links.broker_of("wiped") == PEER
    assert side.links.broker_of(directory(PEER)) is None
    assert side.links.broker_of(directory(ME)) == ME
    assert side.links.dropped == {DropReason.LINK_ENDED: 1}
    arrive(side, Addressed(T, 0, HEARTBEAT), of="wiped")
    assert replica.received == [("wiped", HEARTBEAT, ())]


def test_directory_registered_twice_maps_to_one_broker(side: Side, clock: Clock) -> None:
    twins = [BrokerInfo(number, "", directory_id="twin") for number in (THIRD, PEER)]
    own = BrokerInfo(9, "", directory_id=directory(ME))
    side.links.set_brokers([*listed(ME), *twins, own])
    assert side.links.broker_of("twin") == PEER
    assert side.links.broker_of(directory(ME)) == ME
    side.links.send("twin", T, 0, HEARTBEAT)
    clock.advance()
    assert list(side.wire.control) == [PEER]


def test_links_can_come_up_before_the_broker_is_registered(clock: Clock) -> None:
    side, replica = Side(ME, clock), RecordingReplica()
    side.links.register(T, 0, replica)
    side.up(PEER)
    clock.advance()
    assert replica.peers == []
    side.links.set_brokers(listed(PEER))
    clock.advance()
    assert replica.peers == [(directory(PEER), True)]
    side.links.set_brokers([])
    side.down(PEER)
    assert side.links._peers == {}


def test_standalone_broker_has_no_peers(clock: Clock) -> None:
    side, replica = Side(ME, clock), RecordingReplica()
    side.links.set_brokers(listed(ME))
    side.links.register(T, 0, replica)
    clock.advance()
    assert replica.peers == []
    assert side.links.is_up(directory(ME))
    assert not side.links.is_up(directory(PEER))
    assert isinstance(side.links, RaftTransport)
