"""Tests for the peer listener and the outgoing links, run one iteration at a time."""

from collections.abc import Iterator, Sequence
from unittest import mock

import pytest
import zmq

from ringlog.broker.config.endpoint import ListenFailed
from ringlog.broker.peers import transport
from ringlog.broker.peers.bulk_queue import MESSAGE_BYTES
from ringlog.broker.runtime.links import PeerEvents
from ringlog.storage.types import Buffer
from tests.unit.broker.setting_limits import max_value_of
from tests.unit.broker.socket_bench import ANY_PORT, SocketBench, is_closed_by_peer, socket_bench


class Node:
    """A transport that accepts any connection that sends `hello` as a broker."""

    def __init__(self, bench: SocketBench) -> None:
        self.bench = bench
        self.peers = transport.PeerTransport(bench.reactor, bench.config)
        bench.stack.callback(self.peers.close)
        self.connections = self.peers.connections
        self.endpoint = self.peers.bind(ANY_PORT)
        self.events = mock.Mock(PeerEvents, on_message=self._on_message)
        self.heard: list[list[bytes]] = []
        self.speakers: set[bytes] = set()
        self.peers.attach(self.events)

    def _on_message(self, connection: bytes, frames: Sequence[Buffer]) -> bool:
        self.speakers.add(connection)
        self.heard.append([bytes(frame) for frame in frames])
        return self.heard[-1] == [b"hello"]

    def hear(self, count: int) -> list[list[bytes]]:
        self.bench.until(lambda: len(self.heard) >= count)
        heard, self.heard = self.heard, []
        return heard


@pytest.fixture
def node() -> Iterator[Node]:
    with socket_bench(max_message_bytes=2 << 20) as bench:
        yield Node(bench)


def test_connect_opens_two_links_and_disconnect_reports_no_event(node: Node) -> None:
    node.peers.connect(7, str(node.endpoint))
    node.bench.until(lambda: len(node.events.mock_calls) == 2)
    node.events.assert_has_calls([mock.call.on_up(7), mock.call.on_bulk_up(7)], any_order=True)
    assert node.peers.send(7, [b"a", b"b"])
    assert node.peers.send_bulk(7, [b"c"])
    assert sorted(node.hear(2)) == [[b"a", b"b"], [b"c"]]
    assert len(node.speakers) == len(node.connections) == 2
    for _ in range(2):
        node.peers.disconnect(7)
    assert (node.peers.send(7, [b"a"]), node.peers.send_bulk(7, [b"a"])) == (False, False)
    node.bench.until(lambda: not node.connections)
    assert len(node.events.mock_calls) == 2


def test_both_links_report_down_and_close_leaves_no_timers(node: Node) -> None:
    node.peers.connect(7, str(node.bench.refusing_endpoint()))
    node.bench.raw_connection(node.endpoint)
    node.bench.until(lambda: len(node.events.mock_calls) == 2 and node.connections)
    node.events.on_down.assert_called_once_with(7, mock.ANY)
    node.events.on_bulk_down.assert_called_once_with(7)
    node.peers.close()
    node.bench.run_iteration()
    assert node.bench.reactor._timers.next_deadline_ms() is None


def test_port_in_use_error_names_the_peer_listen_option(node: Node) -> None:
    with pytest.raises(ListenFailed) as caught:
        node.peers.bind(node.endpoint)
    assert "--peer-listen" in caught.value.hint


@pytest.mark.parametrize("beyond", [1, 2 * transport.SKIPPED_FRAMES_PER_ITERATION + 1])
def test_message_with_too_many_frames_is_discarded_and_the_next_is_read(
    node: Node, beyond: int
) -> None:
    dealer, most = node.bench.dealer(node.endpoint), [b"x"] * transport.MAX_FRAMES
    for frames in (most, most + [b"y"] * beyond, [b"next"]):
        dealer.send_multipart(frames)
    assert node.hear(3) == [most, [], [b"next"]]


def test_oversized_message_is_discarded(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "LARGEST_MESSAGE_BYTES", 10)
    dealer = node.bench.dealer(node.endpoint)
    for last in (b"", b"x"):
        dealer.send_multipart([bytes(6), bytes(4), last])
    assert [len(frames) for frames in node.hear(2)] == [3, 0]


def test_largest_batch_is_accepted_regardless_of_max_message_bytes(node: Node) -> None:
    largest_bytes = max_value_of("max_message_bytes")
    assert node.bench.config.max_message_bytes < largest_bytes
    assert node.peers._router.getsockopt(zmq.MAXMSGSIZE) == largest_bytes
    assert largest_bytes + 2 * MESSAGE_BYTES <= transport.LARGEST_MESSAGE_BYTES


def test_iteration_stops_reading_at_its_byte_limit(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "BYTES_PER_ITERATION", 10)
    node.bench.sockets[0].bind("inproc://at-once")
    with node.bench.reactor.make_socket(zmq.DEALER) as dealer:
        dealer.connect("inproc://at-once")
        for _ in range(3):
            dealer.send(bytes(5))
        assert [len(node.hear(1)) for _ in range(2)] == [2, 1]


def test_unidentified_connection_times_out_but_a_broker_does_not(node: Node) -> None:
    stranger = node.bench.raw_connection(node.endpoint)
    node.bench.dealer(node.endpoint).send(b"hello")
    node.bench.until(lambda: node.heard and len(node.connections) == 2)
    with mock.patch.object(node.connections, "close_silent") as end_silent:
        for _ in range(transport.UNIDENTIFIED_HANDSHAKES):
            assert not node.connections.silent_or_unidentified
            node.bench.run_iteration(node.bench.config.handshake_timeout_ms)
            end_silent.assert_called_with(node.bench.now_ms)
    node.bench.until(lambda: is_closed_by_peer(stranger))
    assert node.connections.silent_or_unidentified == 1


@pytest.mark.parametrize(("greeting", "ended"), [(b"hello", 0), (b"nonsense", 1)])
def test_only_identified_brokers_may_send_large_amounts(
    node: Node, greeting: bytes, ended: int
) -> None:
    node.bench.dealer(node.endpoint).send(b"hello")
    node.hear(1)
    node.bench.run_iteration(
        transport.UNIDENTIFIED_CHECK_MS
    )  # no unidentified connection is left to check
    dealer = node.bench.dealer(node.endpoint)
    dealer.send(greeting)
    node.hear(1)
    dealer.send_multipart([bytes(transport.UNIDENTIFIED_MAX_BYTES // 2)] * 2)
    node.hear(1)
    node.bench.run_iteration(transport.UNIDENTIFIED_CHECK_MS)
    assert node.connections.silent_or_unidentified == ended


def test_listener_has_heartbeats_and_an_unbounded_receive_queue(node: Node) -> None:
    (router,) = node.bench.sockets
    assert (router.heartbeat_ivl, router.rcvhwm) == (
        node.bench.config.peer_heartbeat_interval_ms,
        0,
    )
