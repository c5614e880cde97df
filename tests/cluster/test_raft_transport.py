"""Raft messages over real sockets: large appends, ordering, network faults and invalid senders."""

import contextlib
import random
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from ringlog.broker.peers import bulk_queue
from ringlog.broker.peers.messages import Refusal
from ringlog.broker.peers.raft_transport import DropReason
from ringlog.registry.model import BrokerInfo
from ringlog.replication.messages import (
    Accepted,
    Addressed,
    Append,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Payload,
    Reset,
    encode,
)
from ringlog.storage.types import Buffer, Offset, Position
from tests.cluster.gossip_node import TOPIC, EchoReplica, GossipNode, running
from tests.cluster.gossip_peers import hello, process
from tests.fixtures.cutting_proxy import CuttingProxy
from tests.fixtures.raw_sockets import PING, RESET, dealer, zmtp, zmtp_connection
from tests.fixtures.waiting import until
from tests.unit.broker.replica_bench import RecordingReplica, directory

MIB = 1 << 20
LARGEST_BATCH = 10 * MIB
ATTEMPTS = 5
QUEUED = 50
"""The most heartbeats that a test keeps in flight. The transport drops them if many more queue up.
"""
ORIGIN = Position(Offset(0), 0)


def beat(number: int) -> Heartbeat:
    return Heartbeat(number, ORIGIN)


def append(number: int) -> Append:
    return Append(number, ORIGIN, 0, ORIGIN, ORIGIN)


def reaches(node: GossipNode, *brokers: int) -> bool:
    listed = node.replica_links._peers
    return node.call(
        lambda: all(
            number in listed and listed[number].up and listed[number].bulk_up for number in brokers
        )
    )


class ReplicaNode:
    """A node with one replica, which sends Raft messages and records those that it receives."""

    def __init__(self, node: GossipNode) -> None:
        self.node = node
        self.replica = RecordingReplica()
        node.replica_links.register(TOPIC, 0, self.replica)

    def send(self, to: int, message: Message, payload: Payload = ()) -> None:
        links = self.node.replica_links
        self.node.call(lambda: links.send(directory(to), TOPIC, 0, message, payload))

    def reaches(self, *brokers: int) -> bool:
        """Return True if the control and bulk connections to all of these brokers are up."""
        return reaches(self.node, *brokers)

    def saw_disconnect(self, broker_id: int) -> bool:
        return (directory(broker_id), False) in self.replica.peers

    def has_received(self, message: Message) -> bool:
        return any(
            received_message == message for _, received_message, _ in list(self.replica.received)
        )

    def send_in_condition(self, to: int, message: Message, payload: Payload = ()) -> bool:
        """Send a message and return True, for use inside an `until` condition."""
        self.send(to, message, payload)
        return True

    def heartbeat_answered(self, to: int, number: int) -> bool:
        """Send a heartbeat, and return True if a response to it has already arrived."""
        self.send(to, beat(number))
        return self.has_received(HeartbeatAnswer(number, ORIGIN, 0))


@contextlib.contextmanager
def pair(*, handshake_timeout_ms: int = 3000) -> Iterator[tuple[ReplicaNode, ReplicaNode]]:
    # Use a long heartbeat interval, so that a stall of this process does not disconnect the nodes.
    one, other = (
        ReplicaNode(
            GossipNode(
                number, handshake_timeout_ms=handshake_timeout_ms, peer_heartbeat_interval_ms=60_000
            )
        )
        for number in (1, 2)
    )
    with running(one.node, other.node):
        until(lambda: one.reaches(2) and other.reaches(1))
        yield one, other
        assert one.node.gossip.refused.total() == 0


# -- Healthy brokers -----------------------------------------------------------------------


def test_largest_batches_arrive_intact_alongside_heartbeats(tmp_path: Path) -> None:
    del tmp_path
    batch = random.Random(1).randbytes(LARGEST_BATCH)
    with pair() as (one, other):
        for number in range(1, 4):
            one.send(2, append(number), (batch,))
            one.send(2, beat(number))
        one.send(2, Reset(9), (b"start",))
        until(lambda: other.has_received(Reset(9)) and other.has_received(beat(3)))
        appends = [heard for heard in other.replica.received if heard[2]]
        assert [message for _, message, _ in appends] == [*map(append, (1, 2, 3)), Reset(9)]
        assert all(payload == (batch,) for _, _, payload in appends[:3])
        assert {sender for sender, *_ in other.replica.received} == {directory(1)}
        assert one.node.replica_links.dropped.total() == 0


def test_heartbeats_and_small_appends_keep_their_order() -> None:
    with pair() as (one, other):
        for number in range(1, 301):
            one.send(2, beat(number))
            one.send(2, append(number), (b"%d" % number, bytes(1000)))
            if number % QUEUED == 0:
                until(partial(other.has_received, beat(number)))
        until(lambda: other.has_received(append(300)) and other.has_received(beat(300)))
        heard = other.replica.received
        assert [m for _, m, p in heard if p] == [append(number) for number in range(1, 301)]
        assert [m for _, m, p in heard if not p] == [beat(number) for number in range(1, 301)]
        assert all(b"".join(p).startswith(b"%d" % m.term) for _, m, p in heard if p)


def test_replica_is_notified_when_peer_connects_and_disconnects() -> None:
    with pair() as (one, other):
        until(lambda: one.replica.peers == [(directory(2), True)])
        other.node.reactor.post(other.node.peers.close)
        until(lambda: one.replica.peers == [(directory(2), True), (directory(2), False)])
        assert not one.node.replica_links.is_up(directory(2))


# -- Crashes, pauses and network faults ----------------------------------------------------


@contextlib.contextmanager
def with_peer_process(tmp_path: Path) -> Iterator[tuple[ReplicaNode, subprocess.Popen[bytes]]]:
    """Run broker 1 in this process, connected to an echoing broker 2 in a child process."""
    local = ReplicaNode(GossipNode(1))
    (tmp_path / "1").write_text(str(local.node.endpoint), encoding="utf-8")
    with process(2, tmp_path) as other, running(local.node):
        endpoint = (tmp_path / "2").read_text(encoding="utf-8")
        info = BrokerInfo(2, "", peer_endpoint=endpoint, directory_id=directory(2))
        local.node.call(lambda: local.node.set_brokers([info]))
        until(lambda: local.reaches(2) and local.heartbeat_answered(2, 1))
        yield local, other


@pytest.mark.parametrize(
    ("how", "within_ms"), [(signal.SIGKILL, 1000), (signal.SIGSTOP, 2500)], ids=["killed", "hangs"]
)
def test_dead_peer_is_detected_in_time_for_failover(
    tmp_path: Path, how: signal.Signals, within_ms: int
) -> None:
    # Heartbeats detect a paused peer within 1.5 s, and the rest of the limit is a margin. Retry,
    # because a machine stall can spoil an attempt.
    took_ms: list[int] = []
    for attempt in range(ATTEMPTS):
        (tmp_path / str(attempt)).mkdir()
        with with_peer_process(tmp_path / str(attempt)) as (local, other):
            before_ms = local.node.reactor.monotonic_ms()
            other.send_signal(how)
            until(partial(local.saw_disconnect, 2))
            took_ms.append(local.node.reactor.monotonic_ms() - before_ms)
        if took_ms[-1] < within_ms:
            return
    raise AssertionError(f"{took_ms} ms, within {within_ms}")


def test_queue_for_paused_peer_is_bounded_and_cleared_on_disconnect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_queue, "MAX_QUEUED_BYTES", 8 * MIB)
    with with_peer_process(tmp_path) as (local, other):
        batch = bytes(MIB)
        links = local.node.replica_links

        def fill_queue():
            for _ in range(9):
                links.send(directory(2), TOPIC, 0, append(7), (batch,))

        other.send_signal(signal.SIGSTOP)
        # Fill the socket's buffers and the queue without pauses, before the link times out.
        for _ in range(12):
            local.node.call(fill_queue)
        assert links.dropped[DropReason.BULK_FULL] > 0
        # ZeroMQ's thread may lag, and the socket's buffers can then still take the whole queue.
        until(lambda: local.node.call(fill_queue) or local.saw_disconnect(2))
        assert links._peers[2].bulk.size_bytes <= 8 * MIB
        until(lambda: links._peers[2].bulk.size_bytes == 0)
        until(lambda: links.dropped[DropReason.LINK_ENDED] > 0)
        other.send_signal(signal.SIGCONT)
        until(lambda: local.reaches(2) and local.heartbeat_answered(2, 2))
        local.send(2, append(8), (batch,))
        until(lambda: local.has_received(Accepted(8, Position(Offset(MIB), 0), 0)))


def cut_and_check_recovery(proxy: CuttingProxy, one: ReplicaNode, number: int) -> None:
    gone = one.replica.peers.count((directory(2), False))
    proxy.cut()
    until(lambda: one.replica.peers.count((directory(2), False)) > gone)
    until(lambda: one.reaches(2) and one.heartbeat_answered(2, number))
    one.send(2, append(number), (bytes(number),))
    until(lambda: one.has_received(Accepted(number, Position(Offset(number), 0), 0)))


def test_reset_connections_are_reestablished(tmp_path: Path) -> None:
    del tmp_path
    one, other = ReplicaNode(GossipNode(1)), GossipNode(2)
    other.replica_links.register(TOPIC, 0, EchoReplica(other.replica_links))
    with (
        CuttingProxy(str(other.endpoint)) as proxy,
        running(one.node, other, list_each_other=False),
    ):
        proxied = BrokerInfo(2, "", peer_endpoint=proxy.address, directory_id=directory(2))
        other.call(lambda: other.set_brokers([one.node.info]))
        one.node.call(lambda: one.node.set_brokers([proxied]))
        # A response that is due before the link back is up would be counted as dropped.
        until(lambda: one.reaches(2) and reaches(other, 1))
        until(lambda: one.heartbeat_answered(2, 1))
        for number in range(2, 6):
            cut_and_check_recovery(proxy, one, number)
        assert other.replica_links.dropped.total() == other.gossip.refused.total() == 0


def test_black_hole_is_detected_and_old_messages_are_not_resent() -> None:
    one, other = ReplicaNode(GossipNode(1)), ReplicaNode(GossipNode(2))
    with (
        CuttingProxy(str(other.node.endpoint)) as proxy,
        running(one.node, other.node, list_each_other=False),
    ):
        proxied = BrokerInfo(2, "", peer_endpoint=proxy.address, directory_id=directory(2))
        other.node.call(lambda: other.node.set_brokers([one.node.info]))
        one.node.call(lambda: one.node.set_brokers([proxied]))
        until(
            lambda: (
                one.reaches(2) and one.send_in_condition(2, beat(1)) and other.has_received(beat(1))
            )
        )
        proxy.pause()
        one.send(2, append(2), (bytes(4 * MIB),))
        until(lambda: (directory(2), False) in one.replica.peers)
        proxy.cut()
        proxy.restore()
        until(lambda: one.reaches(2))
        one.send(2, append(3), (b"x",))
        until(lambda: other.has_received(append(3)))
        assert not other.has_received(append(2))


def test_append_slower_than_three_heartbeats_still_arrives() -> None:
    one, other = (
        ReplicaNode(GossipNode(1)),
        ReplicaNode(GossipNode(2, peer_heartbeat_interval_ms=200)),
    )
    with (
        CuttingProxy(str(other.node.endpoint)) as proxy,
        running(one.node, other.node, list_each_other=False),
    ):
        proxy.bytes_per_s = MIB
        proxied = BrokerInfo(2, "", peer_endpoint=proxy.address, directory_id=directory(2))
        other.node.call(lambda: other.node.set_brokers([one.node.info]))
        one.node.call(lambda: one.node.set_brokers([proxied]))
        until(lambda: one.reaches(2))
        one.send(2, append(1), (bytes(3 * MIB // 2),))
        until(lambda: other.has_received(append(1)))


# -- Unidentified senders and invalid messages ---------------------------------------------


def send_until_disconnected(node: GossipNode, frames: list[bytes], *, ends: bool) -> int:
    """Send `frames` repeatedly until the node disconnects, and return the number of bytes sent.

    This uses a raw socket, because ZeroMQ does not send any part of an unfinished message.
    """
    last = len(frames) - 1
    text = b"".join(
        zmtp(frame, more=not ends or place < last) for place, frame in enumerate(frames)
    )
    taken_bytes = 0
    with (
        zmtp_connection(str(node.endpoint)) as raw_socket,
        # A send that is blocked when the peer closes may block forever, hence the timeout.
        contextlib.suppress(ConnectionError, TimeoutError),
    ):
        raw_socket.settimeout(2)
        while taken_bytes < 1 << 30:
            taken_bytes += raw_socket.send(text[taken_bytes % len(text) :])
    return taken_bytes


STREAM = encode([Addressed(TOPIC, 0, append(1), (bytes(MIB),))])


@pytest.mark.parametrize(
    ("frames", "ends"),
    [(STREAM, True), ([bytes(MIB)], True), ([bytes(MIB)], False), ([b"x" * 1000] * 2000, True)],
    ids=["Raft messages", "large frames", "endless message", "many frames"],
)
def test_unidentified_sender_of_bulk_data_is_disconnected(frames: list[bytes], ends: bool) -> None:
    # Use a long handshake timeout, so that only the byte limit can close the connection.
    with pair(handshake_timeout_ms=60_000) as (one, other):
        listener = one.node.peers.connections
        taken_bytes = send_until_disconnected(one.node, frames, ends=ends)
        # The bound is loose, because loopback can carry a lot of data between two checks.
        assert taken_bytes < 1 << 30
        until(lambda: listener.silent_or_unidentified >= 1)
        other.send(1, append(5), (bytes(MIB),))
        until(lambda: one.has_received(append(5)))
        assert {message for _, message, _ in one.replica.received} == {append(5)}
        one.node.gossip.refused.clear()


def test_messages_from_impersonated_broker_are_not_delivered() -> None:
    with pair() as (one, other), dealer(one.node.endpoint) as raw_socket:
        words = encode([Addressed(TOPIC, 0, beat(66))])
        raw_socket.send_multipart(words)
        raw_socket.send(hello(2))
        raw_socket.send_multipart(words)
        until(lambda: one.node.gossip.refused.total() >= 3)
        assert one.node.gossip.refused == {Refusal.BEFORE_HELLO: 1, Refusal.OTHER_DIRECTORY: 2}
        other.send(1, beat(5))
        until(lambda: one.has_received(beat(5)))
        assert not one.has_received(beat(66))
        one.node.gossip.refused.clear()


def test_malformed_messages_from_a_broker_are_ignored_without_disconnect() -> None:
    with pair() as (one, other):

        def has_ignored(count: int) -> bool:
            return one.node.replica_links.dropped[DropReason.BAD] == count

        def try_send(frames):
            # ZeroMQ reports free space in the short send queue late, so retry as a broker does.
            assert other.reaches(1)
            return other.node.call(partial(other.node.peers.send_bulk, 1, frames))

        words: list[list[Buffer]] = [[b"\x92\x01\xc1"], [b"\x92"], [*encode([]), b"x"]]
        for count, frames in enumerate(words, 1):
            until(partial(try_send, frames))
            until(partial(has_ignored, count))
        other.send(1, append(5), (b"x",))
        until(lambda: one.has_received(append(5)))
        assert one.node.replica_links.dropped == {DropReason.BAD: 3}
        assert not other.saw_disconnect(1)


def test_connection_reset_after_burst_and_ping_does_not_crash_process(tmp_path: Path) -> None:
    # libzmq 4.3.5 aborts on this sequence if its receive queue is full.
    with with_peer_process(tmp_path) as (local, other):
        tick = threading.Event()
        for number in range(40):
            with zmtp_connection((tmp_path / "2").read_text(encoding="utf-8")) as raw_socket:
                raw_socket.sendall(b"\x00\x01x" * 20 + PING + b"\x00\x01x" * 5)
                # libzmq must read the data before the reset, but the reactor must not have consumed
                # it yet. That is a race, so try a range of delays.
                tick.wait(number / 20_000)
                raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        until(lambda: local.heartbeat_answered(2, 9))
        assert other.poll() is None
