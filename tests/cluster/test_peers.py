"""Broker-to-broker connections over real sockets: gossip, failure detection and invalid input."""

import contextlib
import random
import signal
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest
import zmq

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint, ListenFailed
from ringlog.broker.network.reactor import Reactor
from ringlog.broker.peers.messages import MAX_MESSAGE_BYTES, Announce, Refusal, Wish, encode
from ringlog.broker.peers.replica_states import Leader
from ringlog.broker.peers.transport import SEND_QUEUE, SKIPPED_FRAMES_PER_ITERATION, PeerTransport
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.registry.model import BrokerInfo
from ringlog.storage.types import Buffer
from tests.cluster.gossip_node import LOOPBACK, TOPIC, GossipNode, leading, running
from tests.cluster.gossip_peers import hello, process
from tests.fixtures.raw_sockets import dealer, is_closed_by_peer, zmtp_connection
from tests.fixtures.waiting import until

NEVER_MS = 600_000


def all_see_all(nodes: Sequence[GossipNode]) -> bool:
    return all(one.sees(other) for one in nodes for other in nodes)


def leader_at(node: GossipNode, partition: int) -> Leader | None:
    return node.call(lambda: node.gossip.leader_of(TOPIC, partition))


# -- Gossip between healthy brokers ------------------------------------------------------


def test_three_brokers_exchange_full_state_and_push_changes() -> None:
    # Digests are effectively disabled, so every update must have been pushed.
    nodes = [GossipNode(number, digest_interval_ms=NEVER_MS) for number in range(3)]
    for node in nodes:
        for partition in range(1000):
            node.gossip.set_state(leading(partition, epoch=node.broker_id))
    first, _, third = nodes
    with running(*nodes):
        until(lambda: all_see_all(nodes))
        for node in nodes:
            assert len(node.replica_states()) == 1000
            assert leader_at(node, 999) == Leader(2, 2)
        first.call(lambda: first.gossip.set_state(leading(999, epoch=7)))
        first.call(lambda: first.gossip.set_registry_version(3))
        first.call(lambda: first.gossip.request_topics(2, ["orders"]))
        until(lambda: third.call(lambda: third.gossip.version_seen(0)) == 3)
        until(lambda: third.requested_topics == ["orders"])
        assert leader_at(third, 999) == Leader(0, 7)
        assert all(node.gossip.refused == {} for node in nodes)


def test_stopped_broker_is_detected_and_reconnected_after_restart() -> None:
    stays, stops = GossipNode(1), GossipNode(2, boot_id="first")
    stops.gossip.set_state(leading(1))
    stops.gossip.set_state(leading(2))
    with running(stays):
        stays.call(lambda: stays.gossip.set_peers([stops.info]))
        stops.gossip.set_peers([stays.info])
        with running(stops, list_each_other=False):
            until(lambda: stays.sees(stops) and len(stays.replica_states()) == 2)
        until(lambda: not stays.sees(stops))
        assert stays.replica_states().keys() == {1, 2}
        again = GossipNode(2, boot_id="second", listen=stops.endpoint)
        again.gossip.set_state(leading(2, epoch=5))
        again.gossip.set_peers([stays.info])
        with running(again, list_each_other=False):
            until(lambda: stays.sees(again))
            assert stays.replica_states() == {2: {2: leading(2, epoch=5)}}


# -- Connections without gossip ----------------------------------------------------------


class PeerRecorder:
    """Runs the peer sockets on a thread, and records their events and messages."""

    def __init__(self, **settings: int) -> None:
        config = BrokerConfig(**settings)  # type: ignore[arg-type]  # checked by BrokerConfig
        self.reactor = Reactor(config)
        self.peers = PeerTransport(self.reactor, config)
        self.endpoint = self.peers.bind(LOOPBACK)
        self.events: list[tuple[int, str]] = []
        self.bulk_events: list[tuple[int, str]] = []
        self.received: list[list[Buffer]] = []
        self.accepts_messages = False
        self.peers.attach(self)
        self._thread = threading.Thread(target=self.reactor.run, daemon=True)

    def __enter__(self) -> PeerRecorder:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.reactor.post(self.reactor.end)
        self._thread.join(20)
        self.peers.close()
        self.peers.close()
        self.reactor.close()

    def call(self, call: Callable[[], object]) -> None:
        done = threading.Event()

        def run() -> None:
            call()
            done.set()

        self.reactor.post(run)
        assert done.wait(20)

    def on_up(self, broker_id: int) -> None:
        self.events.append((broker_id, "up"))

    def on_down(self, broker_id: int, reason: str) -> None:
        self.events.append((broker_id, reason))

    def on_bulk_up(self, broker_id: int) -> None:
        self.bulk_events.append((broker_id, "up"))

    def on_bulk_down(self, broker_id: int) -> None:
        self.bulk_events.append((broker_id, "down"))

    def on_message(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        del connection
        self.received.append(list(frames))
        return self.accepts_messages


def test_silent_listener_is_not_reported_up() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as mute,
        PeerRecorder(handshake_timeout_ms=100) as recorder,
    ):
        recorder.call(lambda: recorder.peers.connect(5, f"127.0.0.1:{mute.getsockname()[1]}"))
        until(lambda: len(recorder.events) >= 2)
        assert not recorder.peers.send(5, [b"x"])
        (reason,) = {reason for _, reason in recorder.events}
        assert reason.startswith("something listens there, but no ringlog broker answers")


def test_refused_connection_is_retried_until_peer_listens() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    with PeerRecorder() as recorder:
        recorder.call(lambda: recorder.peers.connect(5, f"127.0.0.1:{port}"))
        until(lambda: len(recorder.events) >= 2)
        assert {reason for _, reason in recorder.events} == {
            "the connection was refused or the host is unreachable"
        }
        with running(GossipNode(5, listen=Endpoint("127.0.0.1", port))):
            until(lambda: recorder.events[-1] == (5, "up"))
        until(lambda: recorder.events[-1] != (5, "up"))


def test_host_name_is_resolved_in_background_on_every_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    look_up, asked, answer = socket.getaddrinfo, threading.Event(), threading.Event()
    unknown = [True]

    def slow(host: object, port: int, **options: int) -> object:
        asked.set()
        assert answer.wait(20)
        if unknown[0]:
            raise socket.gaierror(-2, "Name or service not known")
        return look_up("127.0.0.1", port, **options)

    monkeypatch.setattr("socket.getaddrinfo", slow)
    with PeerRecorder() as recorder, PeerRecorder() as other:
        recorder.call(lambda: recorder.peers.connect(5, f"broker5.example:{other.endpoint.port}"))
        assert asked.wait(20)
        recorder.call(lambda: None)  # the reactor is not blocked by the lookup
        answer.set()
        until(lambda: len(recorder.events) >= 1)
        assert "'broker5.example' does not resolve" in recorder.events[0][1]
        unknown[0] = False
        until(lambda: recorder.events[-1] == (5, "up"))


def test_numeric_address_needs_no_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []

    def unknown(host: object, _port: int, **_options: int) -> object:
        asked.append(host)
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr("socket.getaddrinfo", unknown)
    with PeerRecorder() as recorder, PeerRecorder() as other:
        recorder.call(lambda: recorder.peers.connect(5, str(other.endpoint)))
        until(lambda: all("resolve-5" not in thread.name for thread in threading.enumerate()))
        assert asked == []
        until(lambda: (5, "up") in recorder.events)


def test_invalid_address_is_reported_and_closed_connection_emits_no_events() -> None:
    with PeerRecorder() as recorder, PeerRecorder() as other:
        inside: list[tuple[int, str]] = []

        def dial() -> None:
            recorder.peers.connect(5, "nonsense")
            inside.extend(recorder.events)

        recorder.call(dial)
        until(lambda: recorder.events != [])
        assert inside == []  # the event is not delivered re-entrantly
        assert recorder.events[0] == (5, "'nonsense' is not HOST:PORT")
        recorder.call(lambda: recorder.peers.disconnect(5))
        recorder.call(lambda: recorder.peers.disconnect(5))
        recorder.call(lambda: recorder.peers.connect(5, str(other.endpoint)))
        until(lambda: recorder.events[-1] == (5, "up"))
        recorder.call(lambda: recorder.peers.disconnect(5))
        until(lambda: len(other.peers.connections) == 0)
        assert recorder.events[-1] == (5, "up")


def test_connection_cancelled_during_lookup_is_not_opened(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    look_up, answer = socket.getaddrinfo, threading.Event()

    def slow(host: object, port: int, **options: int) -> object:
        assert answer.wait(20)
        return look_up("127.0.0.1", port, **options)

    monkeypatch.setattr("socket.getaddrinfo", slow)
    with PeerRecorder() as recorder, PeerRecorder() as other:
        recorder.call(lambda: recorder.peers.connect(5, f"broker5.example:{other.endpoint.port}"))
        recorder.call(lambda: recorder.peers.disconnect(5))
        answer.set()
        until(lambda: all("resolve-5" not in thread.name for thread in threading.enumerate()))
        recorder.call(lambda: recorder.peers.connect(6, str(other.endpoint)))
        until(lambda: recorder.events == [(6, "up")])
        until(lambda: recorder.bulk_events == [(6, "up")])
        until(lambda: len(other.peers.connections) >= 2)  # the listener counts them a moment later
        assert len(other.peers.connections) == 2


def test_reactor_keeps_running_after_peer_sockets_close() -> None:
    with PeerRecorder() as recorder, PeerRecorder() as other:
        recorder.call(lambda: recorder.peers.connect(5, str(other.endpoint)))
        until(lambda: recorder.events == [(5, "up")])
        recorder.call(recorder.peers.close)
        recorder.call(lambda: None)
        watched = [
            made for made, _ in recorder.reactor._poller.sockets if isinstance(made, zmq.Socket)
        ]
        assert not any(made.closed for made in watched)
        until(lambda: len(other.peers.connections) == 0)


def test_send_to_stalled_peer_fails_instead_of_blocking() -> None:
    context = zmq.Context()
    stuck: zmq.Socket[bytes] = context.socket(zmq.ROUTER)  # never read
    stuck.setsockopt(zmq.RCVHWM, 4)
    port = stuck.bind_to_random_port("tcp://127.0.0.1")
    message = [bytes(MAX_MESSAGE_BYTES)]
    sent: list[bool] = []
    with PeerRecorder() as recorder:
        recorder.call(lambda: recorder.peers.connect(5, f"127.0.0.1:{port}"))
        until(lambda: recorder.events == [(5, "up")])

        def send_some() -> bool:
            recorder.call(lambda: sent.extend(recorder.peers.send(5, message) for _ in range(10)))
            return not any(sent[-10:])

        until(send_some)
        # The bound covers the send queue, the receive queue and the kernel's socket buffers.
        assert sent.count(True) < 4 * SEND_QUEUE
        assert recorder.events == [(5, "up")]
        recorder.call(lambda: recorder.peers.disconnect(5))
    context.destroy(linger=0)


def test_bind_failure_includes_a_hint() -> None:
    with PeerRecorder() as recorder:
        reactor = Reactor(BrokerConfig())
        second = PeerTransport(reactor, BrokerConfig())
        with pytest.raises(ListenFailed) as caught:
            second.bind(recorder.endpoint)
        assert str(recorder.endpoint) in caught.value.cause
        assert "--peer-listen" in caught.value.hint
        second.close()
        reactor.close()


# -- Failure detection -------------------------------------------------------------------


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hanging"])
def test_heartbeats_detect_killed_or_paused_peer(tmp_path: Path, how: signal.Signals) -> None:
    # Digests are effectively disabled, so only heartbeats can detect a pause. They need 1.5 s.
    node = GossipNode(1, digest_interval_ms=NEVER_MS)
    (tmp_path / "1").write_text(str(node.endpoint), encoding="utf-8")
    with process(2, tmp_path) as other, running(node):
        endpoint = (tmp_path / "2").read_text(encoding="utf-8")
        listed = [BrokerInfo(2, "", peer_endpoint=endpoint)]
        node.call(lambda: node.gossip.set_peers(listed))
        until(lambda: node.call(lambda: node.gossip.is_connected(2)))
        assert leader_at(node, 2) == Leader(2, 1)
        other.send_signal(how)
        until(lambda: not node.call(lambda: node.gossip.is_connected(2)))


def test_message_before_accept_event_still_identifies_the_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock_ms = [1000]
    monkeypatch.setattr(Reactor, "monotonic_ms", staticmethod(lambda: clock_ms[0]))
    recorder = PeerRecorder()
    recorder.accepts_messages = True
    with dealer(recorder.endpoint) as speaker:
        speaker.send(b"hello")
        # Both the message and the accept event are queued before the reactor first runs.
        assert recorder.peers._router.poll(20_000)
        with recorder:
            until(lambda: recorder.received == [[b"hello"]])
            clock_ms[0] += NEVER_MS
            recorder.call(lambda: None)
            recorder.call(lambda: None)  # all timers that were due have now fired
            assert len(recorder.peers.connections) == 1
            assert recorder.peers.connections.silent_or_unidentified == 0


# -- Unidentified connections ------------------------------------------------------------


@contextlib.contextmanager
def pair(*, handshake_timeout_ms: int = 3000) -> Iterator[GossipNode]:
    """Connect two nodes and yield the first. Afterwards, check that gossip still works."""
    # Use a long heartbeat interval, so that a stall of this process does not disconnect the nodes.
    one, other = (
        GossipNode(
            number, handshake_timeout_ms=handshake_timeout_ms, peer_heartbeat_interval_ms=60_000
        )
        for number in (1, 2)
    )
    with running(one, other):
        until(lambda: all_see_all([one, other]))
        yield one
        other.call(lambda: other.gossip.set_state(leading(77, epoch=7)))
        until(lambda: leader_at(one, 77) == Leader(2, 7))
        until(lambda: all_see_all([one, other]))


GARBAGE = [
    [b""],
    [b"\xc1" * 100],
    [hello(9), b"frames"],
    [encode(Wish(["x"]))],
    [hello(9, "other")],
    [hello(1)],
    [hello(2)],
    [encode(Announce(1 << 40, 0, 1, True, [leading(1, epoch=99)], []))],
    [b"x"] * 100,
    [b""] * (SKIPPED_FRAMES_PER_ITERATION * 3 // 2),
]


def has_rejected(node: GossipNode, messages: int) -> bool:
    return node.gossip.refused.total() >= messages


def test_garbage_is_rejected_and_counted() -> None:
    # Use a long handshake timeout, so that every message is read before the connection is closed.
    with pair(handshake_timeout_ms=60_000) as node:
        for times in (1, 2):
            with dealer(node.endpoint) as raw_socket:
                for message in GARBAGE:
                    raw_socket.send_multipart(message)
                until(partial(has_rejected, node, len(GARBAGE) * times))
            assert node.gossip.refused == {
                Refusal.MALFORMED: 4 * times,
                Refusal.TOO_LARGE: times,
                Refusal.BEFORE_HELLO: times,
                Refusal.OTHER_CLUSTER: times,
                Refusal.OWN_ID: times,
                Refusal.OTHER_DIRECTORY: 2 * times,
            }
        assert node.peers.connections.silent_or_unidentified == 0
        assert node.replica_states() == {}


def test_sender_of_only_garbage_is_disconnected() -> None:
    with pair(handshake_timeout_ms=100) as node:
        before = node.peers.connections.silent_or_unidentified
        for _ in range(2):
            with dealer(node.endpoint, RECONNECT_IVL=-1) as raw_socket:
                monitor: zmq.Socket[bytes] = raw_socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
                for message in GARBAGE:
                    raw_socket.send_multipart(message)
                assert monitor.poll(20_000)
                monitor.close(linger=0)
        # The real peer's connection is older than the second garbage connection, and stayed open.
        until(lambda: node.peers.connections.silent_or_unidentified >= before + 2)
        assert node.peers.connections.silent_or_unidentified == before + 2
        assert node.replica_states() == {}


@pytest.mark.parametrize(
    "text",
    [b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(200), b"", b"GET / HTTP/1.1\r\n"],
    ids=["a TLS hello", "nothing", "HTTP"],
)
def test_non_zeromq_connection_is_closed(text: bytes) -> None:
    with pair(handshake_timeout_ms=100) as node:
        place = (node.endpoint.host, node.endpoint.port)
        with socket.create_connection(place, timeout=20) as raw_socket:
            raw_socket.sendall(text)
            assert is_closed_by_peer(raw_socket)


@pytest.mark.parametrize(
    "text",
    [
        b"\x01\x00" + b"\x02\x00a" * 3,
        b"\xff" + bytes(8) + b"\x7f\x01\x05" + bytes(2) + b"\x00\x01a" * 3,
        random.Random(5).randbytes(5000),
    ],
    ids=["ZMTP 1.0", "ZMTP 2.0", "noise"],
)
def test_old_zmtp_versions_are_disconnected_without_affecting_brokers(text: bytes) -> None:
    """ZMTP 1.0 and 2.0 messages do not identify the connection on which they arrived."""
    with pair(handshake_timeout_ms=100) as node:
        place = (node.endpoint.host, node.endpoint.port)
        for _ in range(2):
            with socket.create_connection(place, timeout=20) as raw_socket:
                raw_socket.sendall(text)
                assert is_closed_by_peer(raw_socket)


def test_oversized_frame_closes_only_its_connection() -> None:
    with pair() as node, zmtp_connection(str(node.endpoint)) as raw_socket:
        raw_socket.sendall(struct.pack(">BQ", 2, MAX_FRAME_BYTES + 1))  # only the frame header
        assert is_closed_by_peer(raw_socket)
        assert node.call(lambda: node.peers.connections.silent_or_unidentified) == 0, (
            "not for its silence"
        )
        assert node.gossip.refused == {}


def test_connections_over_limit_are_closed_and_brokers_stay_connected() -> None:
    with pair() as node:
        node.peers.connections.max_connections = 3
        place = (node.endpoint.host, node.endpoint.port)
        with contextlib.ExitStack() as stack:
            flood = [
                stack.enter_context(socket.create_connection(place, timeout=20)) for _ in range(20)
            ]
            assert all(is_closed_by_peer(raw_socket) for raw_socket in flood[2:])
        # Some may have been closed as unidentified before they were counted against the limit.
        assert node.peers.connections.refused >= 10
